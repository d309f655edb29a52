"""Verifies the symmetric (v1) signatures of https://www.standardwebhooks.com."""

import base64
import hmac
import re
import time
from collections.abc import Iterable
from typing import Protocol

TOLERANCE_SECONDS = 5 * 60


class WebhookVerificationError(Exception):
    """A signature is missing or wrong, or its time is more than five minutes off."""


class Headers(Protocol):
    """A request's headers. In Flask and http.server, they are not a Mapping."""

    def items(self) -> Iterable[tuple[str, str]]: ...


def verify(secret: str, body: bytes, headers: Headers) -> None:
    key = base64.b64decode(secret.strip().removeprefix("whsec_"))
    if not key:
        raise ValueError("pass secret or set FOREBAY_SECRET to verify callbacks")

    fields = {name.lower(): value for name, value in headers.items()}
    webhook_id, timestamp, signatures = (
        fields.get(f"webhook-{name}", "").encode(errors="replace")
        for name in ("id", "timestamp", "signature")
    )
    if not webhook_id or not re.fullmatch(rb"\d{1,18}", timestamp):
        raise WebhookVerificationError("webhook-id or webhook-timestamp is missing or malformed")
    if abs(time.time() - int(timestamp)) > TOLERANCE_SECONDS:
        raise WebhookVerificationError("webhook-timestamp is more than five minutes off")

    digest = hmac.digest(key, b".".join((webhook_id, timestamp, body)), "sha256")
    expected = b"v1," + base64.b64encode(digest)
    if not any(hmac.compare_digest(expected, given) for given in signatures.split()):
        raise WebhookVerificationError("no signature matches")
