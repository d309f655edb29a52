"""A WSGI application that `gunicorn --preload` imports before gevent patches the standard library."""

import gevent.pool
from forebay import Forebay

MESSAGE = {"channel": "archive", "body": "a"}

# With one slot, the greenlets below also have to wait for each other.
client = Forebay(max_in_flight=1).account("gunicorn", plan="development")
client.send(MESSAGE)


def application(environ, start_response):
    receipts = gevent.pool.Group().map(client.send, [MESSAGE] * 3)
    start_response("200 OK", [])
    return [" ".join(receipt["status"] for receipt in receipts).encode()]
