"""An application's tests. FOREBAY_URL is a node, with a certificate from SSL_CERT_FILE."""

import importlib.metadata
import os
import ssl
import unittest
from datetime import date, datetime, timezone
from decimal import Decimal
from unittest import mock
from uuid import UUID, uuid4

import forebay
from forebay import Forebay, ForebayError

ID = "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"


def client(**config):
    return Forebay(**config).account(UUID(ID), plan="development")


class ApplicationTest(unittest.TestCase):
    def assert_same_message(self, message, expected):
        """The node replays a message only if it equals the first one with the same key."""
        key = uuid4()
        client().send(expected, idempotency_key=key)
        self.assertIn("replayed", client().send(message, idempotency_key=key))
        self.assertIn("replayed", client().send_batch([{**message, "idempotency_key": key}])[0])

    def test_values_become_strings(self):
        at = datetime(2026, 11, 23, tzinfo=timezone.utc)
        values = [UUID(ID), Decimal("12.50"), Decimal("1E+3"), at.date(), at]
        strings = [ID, "12.50", "1000", "2026-11-23", "2026-11-23T00:00:00.000Z"]
        self.assert_same_message(
            *(forebay.event_message("a.b", data, timestamp=at) for data in (values, strings))
        )

    def test_ambiguous_values_are_errors(self):
        self.assertRaises(ValueError, client().publish, "a.b", datetime.now())
        self.assertRaises(TypeError, client().publish, "a.b", 1, timestamp=date.today())
        self.assertRaises(TypeError, client().send, {"channel": "archive", "body": b"text"})
        self.assertRaises(ValueError, Forebay().account, None)

    def test_attachment_can_be_bytes(self):
        email = {"channel": "email", "to": "ann@example.org", "subject": "a", "body": "a"}
        self.assert_same_message(
            *({**email, "attachments": [{"filename": "a", "content": c}]} for c in (b"\xff", "/w=="))
        )

    def test_ids_can_be_uuids(self):
        ref, send_at = uuid4(), datetime.fromtimestamp(datetime.now().timestamp() + 3600, timezone.utc)
        email = {"channel": "email", "to": "ann@example.org", "subject": "a", "body": "a"}
        receipt = client().send({**email, "client_ref": ref, "send_at": send_at})
        self.assertEqual(client().messages.cancel_by_reference(ref)["canceled"], 1)
        self.assertEqual(client().messages.get(UUID(receipt["id"]))["status"], "canceled")

    def test_clients_share_one_tls_context(self):
        wrap_socket = ssl.SSLContext.wrap_socket
        with mock.patch.object(ssl.SSLContext, "wrap_socket", autospec=True, side_effect=wrap_socket) as spy:
            for _ in range(5):
                client().request("GET", "/v1/limits")
        self.assertEqual(len({call.args[0] for call in spy.call_args_list}), 1)

    def test_certificate_is_verified(self):
        url = os.environ["FOREBAY_URL"].replace("127.0.0.1", "localhost")
        with self.assertRaisesRegex(ForebayError, "CERTIFICATE_VERIFY_FAILED"):
            client(url=url, max_attempts=1).request("GET", "/v1/limits")

    def test_package_has_the_clients_version(self):
        self.assertEqual(importlib.metadata.version("forebay"), forebay.__version__.replace("-dev", ".dev0"))
