"""Must pass Pyright, which also reports the `ignore` comments if they are not needed."""
# pyright: reportUnnecessaryTypeIgnoreComment=true

from forebay import Forebay
from forebay.types import Reply


def read_reply(body: bytes, headers: dict[str, str]) -> Reply | None:
    event = Forebay().verify_callback(body, headers)
    print(event["data"]["from"])  # type: ignore  # only a reply has a sender
    if event["type"] == "reply.received":
        print(event["data"]["text"])  # type: ignore  # not every reply has a text
        print(event["data"]["from"].upper(), event["data"].get("text", "").upper())
        return event["data"]
