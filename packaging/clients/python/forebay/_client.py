"""The operations of the API."""

from __future__ import annotations

import base64
import copy
import dataclasses
import json
import os
import re
import uuid
from collections.abc import Iterable, Iterator
from datetime import datetime, timezone
from functools import partial
from itertools import accumulate
from typing import Any
from urllib.parse import quote

from ._signature import Headers, verify
from ._throttle import SendCall, Throttle
from ._transport import (
    ForebayError,
    JSONObject,
    Transport,
    encode,
    format_time,
    json_request,
    new_uuid7,
    problem_error,
    with_query,
)
from .types import Callback

MAX_BATCH_LINES = 500
MAX_BATCH_BYTES = 1 << 20  # the default of client_max_body_size in nginx


def event_message(
    type: str, data: Any, *, timestamp: datetime | None = None, **fields: Any
) -> JSONObject:
    """Return the message that `publish` sends, for a batch or the outbox table.

    Its payload is {type, timestamp, data}, so the signature covers the event's type and time.
    `timestamp` is when the event occurred. It is required with an `idempotency_key`, and otherwise
    defaults to now. `fields` are further fields of the message, such as `priority`.
    """
    if fields.get("idempotency_key") and not timestamp:
        raise TypeError(
            "an event with an idempotency key needs a timestamp that is the same in every call; "
            "pass the time at which the event occurred"
        )
    occurred_at = format_time(timestamp or datetime.now(timezone.utc))
    payload = {"type": type, "timestamp": occurred_at, "data": data}
    return {**fields, "channel": "webhook", "type": type, "payload": payload}


class Forebay:
    """A thread-safe client for the Forebay API. Every call retries temporary failures.

    `url`, `key` and `secret` default to FOREBAY_URL, FOREBAY_KEY and FOREBAY_SECRET. Only
    `verify_callback` needs the secret. An attempt fails if the server is silent for `timeout`
    seconds.

    `max_attempts=1` disables retries. The default is 6, not counting a submission's 429s while
    other messages of its account get through. `max_in_flight` limits the concurrent requests of
    `send`, `send_batch` and `publish`, for all accounts together.
    """

    def __init__(
        self,
        *,
        url: str | None = None,
        key: str | None = None,
        secret: str | None = None,
        max_attempts: int | None = None,
        max_in_flight: int = 64,
        timeout: float = 40,
    ) -> None:
        url = (url or os.environ.get("FOREBAY_URL", "")).rstrip("/")
        key = (key or os.environ.get("FOREBAY_KEY", "")).strip()
        if not re.fullmatch(r"https?://[^@\s]+", url):
            raise ValueError("pass url or set FOREBAY_URL to a URL such as https://forebay.example")
        if not re.fullmatch(r"[!-~]+", key):
            raise ValueError("pass key or set FOREBAY_KEY to one API key")
        if max_in_flight < 1:
            raise ValueError("max_in_flight must be at least 1")

        self._throttle = Throttle(max_in_flight)
        self._secret = secret or os.environ.get("FOREBAY_SECRET", "")
        self._transport = Transport(url, key, max_attempts, timeout)

    def account(self, id: str | int | uuid.UUID, *, plan: str | None = None) -> Forebay:
        """Return a client that acts for one account of a platform key.

        With `plan`, its requests create the account with that plan or move the account to it.
        """
        if id is None or id == "":
            raise ValueError("the account ID is missing")
        headers = {"Forebay-Account": str(id), **({"Forebay-Plan": plan} if plan else {})}
        client = copy.copy(self)
        client._transport = dataclasses.replace(self._transport, account_headers=headers)
        return client

    def send(
        self, message: JSONObject, *, idempotency_key: str | uuid.UUID | None = None
    ) -> JSONObject:
        """Submit a message, and return its receipt when the message is durable.

        `idempotency_key` makes the call safe to repeat. The default is a new UUIDv7, which covers
        only this call's own retries.
        """
        body = encode_attachments(message)
        key_in_message = body.pop("idempotency_key", None)
        request = json_request("POST", body, idempotency_key or key_in_message)
        post = partial(self._transport.attempt, "POST", "/v1/messages", *request, parse_result)

        with self._throttle.begin_send(self._transport) as call:
            while True:
                try:
                    receipt, response = call.attempt(body.get("priority"), is_single(body), post)
                    break
                except ForebayError as error:
                    call.wait_or_raise(error)
            call.record_progress()

        if "Idempotent-Replayed" in response.headers:
            receipt["replayed"] = True
        if response.headers.get("Forebay-Replicas") == "1":
            receipt["replicas"] = 1
        return receipt

    def send_batch(self, messages: Iterable[JSONObject]) -> list[JSONObject]:
        """Submit messages in order, waiting for rate limits, and return one result for each.

        A result has an `id`, or the `error` for which the message was permanently rejected. If the
        batch cannot be completed, the ForebayError has the `results` so far.
        """
        with self._throttle.begin_send(self._transport) as call:
            return self._send_batch(call, messages)

    def _send_batch(self, call: SendCall, messages: Iterable[JSONObject]) -> list[JSONObject]:
        lines, priorities = [], []
        for m in map(encode_attachments, messages):
            key = str(m.get("idempotency_key") or new_uuid7())
            lines.append(encode({**m, "idempotency_key": key}) + b"\n")
            priorities.append(m.get("priority"))

        results: list[JSONObject] = []
        # The lines after a temporary rejection have to be uploaded again. To keep them few, a
        # request then has only a quarter of the lines that got through between two waits.
        window, since_wait = MAX_BATCH_LINES, 0
        max_bytes = MAX_BATCH_BYTES
        while len(results) < len(lines):
            next_lines = lines[len(results) : len(results) + min(window, MAX_BATCH_LINES)]
            count = max(1, sum(size <= max_bytes for size in accumulate(map(len, next_lines))))
            post = partial(self._send_lines, next_lines[:count])

            try:
                for result in call.attempt(priorities[len(results)], False, post):
                    if "error" in result and problem_error(result["error"]).temporary:
                        raise problem_error(result["error"])
                    results.append({**result, "index": len(results)})
                    since_wait += 1
                    call.record_progress()
                window = max(window, since_wait // 4 + 1)
            except ForebayError as error:
                # A proxy has a lower limit. For a single line, _send_lines returns a result instead.
                if error.status == 413 and count > 1:
                    max_bytes = sum(map(len, next_lines[:count])) // 2
                    continue

                error.results = results
                window, since_wait = since_wait // 4 + 1, 0
                call.wait_or_raise(error)

        return results

    def _send_lines(self, lines: list[bytes]) -> list[JSONObject]:
        headers, body = {"Content-Type": "application/x-ndjson"}, b"".join(lines)
        try:
            results, _ = self._transport.attempt(
                "POST", "/v1/messages/batch?ordered=true", headers, body, parse_batch_results
            )
            return results
        except ForebayError as error:
            if len(lines) > 1 or error.status != 413:
                raise
            # A proxy rejects the whole request where Forebay would reject only the line.
            problem = {"type": "/problems/too_large", "title": "The message is too large"}
            details = {"status": 413, "code": "too_large", "detail": str(error)}
            return [{"error": {**problem, **details}}]

    def publish(
        self, type: str, data: Any, *, timestamp: datetime | None = None, **fields: Any
    ) -> JSONObject:
        """Send an event to every endpoint that subscribes to the type. See `event_message`."""
        return self.send(event_message(type, data, timestamp=timestamp, **fields))

    @property
    def messages(self) -> Messages:
        return Messages(self._transport)

    @property
    def suppressions(self) -> Suppressions:
        return Suppressions(self._transport)

    @property
    def providers(self) -> Providers:
        return Providers(self._transport)

    @property
    def endpoints(self) -> Endpoints:
        return Endpoints(self._transport)

    def portal_link(self, **fields: Any) -> JSONObject:
        """Create a link to the portal in which a customer manages the account's endpoints."""
        return self.request("POST", "/v1/portal", fields)

    def verify_callback(self, raw_body: bytes | str, headers: Headers) -> Callback:
        """Return the event in a callback's unparsed body, or raise WebhookVerificationError."""
        verify(self._secret, raw_body.encode() if isinstance(raw_body, str) else raw_body, headers)
        return json.loads(raw_body)

    def request(self, method: str, path: str, body: JSONObject | None = None) -> Any:
        """Call any JSON operation of the API, such as `request("GET", "/v1/limits")`."""
        return self._transport.request(method, path, body)


def encode_attachments(message: JSONObject) -> JSONObject:
    """Return a copy of the message in which attachments that are given as bytes are in base64."""
    message = dict(message)
    if fallback := message.get("fallback"):
        message["fallback"] = encode_attachments(fallback)
    if attachments := message.get("attachments"):
        message["attachments"] = [
            {**a, "content": base64.b64encode(a["content"]).decode()}
            if isinstance(a.get("content"), bytes | bytearray | memoryview)
            else a
            for a in attachments
        ]
    return message


def is_single(message: JSONObject) -> bool:
    """Report whether the message has at most one recipient."""
    fields = [message.get(name) or [] for name in ("to", "cc", "bcc")]
    return sum(len(f) if isinstance(f, list | tuple) else 1 for f in fields) <= 1


def parse_result(text: bytes) -> JSONObject:
    """Parse a receipt or a batch line. Another server's success response must not count as one."""
    match json.loads(text):
        case {"id": str(), "status": str()} | {"index": int(), "error": dict()} as result:
            return result
    raise ValueError("not the result of a submission")


def parse_batch_results(text: bytes) -> list[JSONObject]:
    return [parse_result(line) for line in text.strip().split(b"\n")]


@dataclasses.dataclass
class Messages:
    _transport: Transport

    def get(self, id: str | uuid.UUID) -> JSONObject:
        return self._transport.request("GET", message_path(id))

    def list(self, **filters: Any) -> Iterator[JSONObject]:
        """Iterate over all matching messages, newest first. `limit` is the page size."""
        return self._transport.paginate("/v1/messages", filters)

    def cancel(self, id: str | uuid.UUID) -> JSONObject:
        """Stop a pending message: no further attempt starts.

        The message is canceled unless the result has `outcome_open`, as when an attempt is in
        flight. Such a result may have no other field than `id`. If the message has finished, the
        error has the code "not_cancelable".
        """
        message, status = self._transport.request_with_status("POST", f"{message_path(id)}/cancel")
        return {**message, "outcome_open": True} if status == 202 else message

    def count_by_reference(self, client_ref: str | uuid.UUID) -> JSONObject:
        """Count the stored messages that have the `client_ref`, by channel and status."""
        path = with_query("/v1/messages/counts", {"client_ref": client_ref})
        return self._transport.request("GET", path)

    def cancel_by_reference(self, client_ref: str | uuid.UUID) -> JSONObject:
        """Stop all pending messages that have the `client_ref`. There need not be any.

        The result can include messages that were canceled earlier. If it has `outcome_open`,
        further messages are stopped but not counted, and those in flight may still arrive.
        """
        path = with_query("/v1/messages/cancel", {"client_ref": client_ref})
        messages: dict[str, JSONObject] = {}
        result: JSONObject = {"canceled": 0, "has_more": False}
        maybe_sent = failures = 0

        while True:
            try:
                page, status = self._transport.request_with_status("POST", path)
            except ForebayError as error:
                if error.code in ("not_found", "not_cancelable"):
                    break
                raise

            # An earlier response has counted these messages.
            repeated = [m for m in page["data"] if m["id"] in messages]
            result["canceled"] += page["canceled"] - len(repeated)
            maybe_sent += page.get("maybe_sent", 0) - sum("maybe_sent" in m for m in repeated)
            messages.update((m["id"], m) for m in page["data"])

            # After a 202, another request is only worth making while it adds to the count.
            has_progressed = len(repeated) < len(page["data"])
            if status == 202 and not (page["has_more"] and has_progressed):
                result["outcome_open"] = True
                break
            if not page["has_more"] and not page.get("incomplete"):
                break
            failures = 0 if has_progressed else failures + 1
            if failures:
                text = "the cancellation is incomplete; some messages may be pending"
                self._transport.wait_or_raise(ForebayError(text), failures)

        result["data"] = [*messages.values()]
        return {**result, "maybe_sent": maybe_sent} if maybe_sent else result


@dataclasses.dataclass
class Suppressions:
    _transport: Transport

    def list(self) -> Iterator[JSONObject]:
        """Iterate over the suppression list, sorted by address."""
        return self._transport.paginate("/v1/suppressions", {"limit": 100})

    def add(self, address: str, **fields: Any) -> None:
        """Add an address to the suppression list. The fields are `reason` and `scope`."""
        self._transport.request("PUT", suppression_path(address), fields)

    def remove(self, address: str, *, scope: str | None = None) -> None:
        """Remove the address's entries, or those with the `scope`. There need not be any."""
        self._transport.request("DELETE", with_query(suppression_path(address), {"scope": scope}))


@dataclasses.dataclass
class Providers:
    """The providers at which the account has its own number or credentials."""

    _transport: Transport

    def list(self) -> list[JSONObject]:
        """Return the providers, including those whose settings the account has yet to set."""
        return self._transport.request("GET", "/v1/providers")["data"]

    def get(self, name: str) -> JSONObject:
        return self._transport.request("GET", provider_path(name))

    def set(self, name: str, settings: JSONObject) -> JSONObject:
        """Replace all of the account's settings. They are a dict, because `from` is a keyword."""
        return self._transport.request("PUT", provider_path(name), settings)

    def delete(self, name: str) -> None:
        """Remove the account's settings for the provider. Waiting messages fail."""
        self._transport.request("DELETE", provider_path(name))


@dataclasses.dataclass
class Endpoints:
    _transport: Transport

    def create(self, *, url: str, **fields: Any) -> JSONObject:
        return self._transport.request("POST", "/v1/endpoints", {"url": url, **fields})

    def list(self) -> list[JSONObject]:
        return self._transport.request("GET", "/v1/endpoints")["data"]

    def get(self, id: str) -> JSONObject:
        return self._transport.request("GET", endpoint_path(id))

    def update(self, id: str, **changes: Any) -> JSONObject:
        """Change the given fields and keep the others."""
        return self._transport.request("PATCH", endpoint_path(id), changes)

    def delete(self, id: str) -> None:
        """Delete the endpoint and cancel its pending messages."""
        self._transport.request("DELETE", endpoint_path(id))

    def enable(self, id: str) -> JSONObject:
        return self._transport.request("POST", f"{endpoint_path(id)}/enable")

    def disable(self, id: str) -> JSONObject:
        return self._transport.request("POST", f"{endpoint_path(id)}/disable")

    def secret(self, id: str) -> JSONObject:
        return self._transport.request("GET", f"{endpoint_path(id)}/secret")

    def rotate_secret(self, id: str) -> JSONObject:
        """Create a new signing secret. For one day, requests are signed with both secrets."""
        return self._transport.request("POST", f"{endpoint_path(id)}/secret/rotate")

    def test(self, id: str, **event: Any) -> JSONObject:
        """Send a test event and return the receiver's response. A retry sends another one."""
        return self._transport.request("POST", f"{endpoint_path(id)}/test", event)


def message_path(id: str | uuid.UUID) -> str:
    return f"/v1/messages/{quote(str(id), safe='')}"


def provider_path(name: str) -> str:
    return f"/v1/providers/{quote(name, safe='')}"


def suppression_path(address: str) -> str:
    return f"/v1/suppressions/{quote(address, safe='')}"


def endpoint_path(id: str) -> str:
    return f"/v1/endpoints/{quote(id, safe='')}"
