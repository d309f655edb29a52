"""HTTP requests, retries and paging."""

import contextlib
import functools
import http.client
import json
import random
import ssl
import time
import urllib.parse
import urllib.request
import uuid
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import Any

from ._version import __version__

JSONObject = dict[str, Any]

# A longer Retry-After, as for an exhausted daily quota, is reported instead of awaited. A rate
# limit can ask for somewhat more than its window of one minute.
MAX_RETRY_AFTER_SECONDS = 120
MAX_JITTER_SECONDS = 0.25
DEFAULT_MAX_ATTEMPTS = 6
# Proxies have their own statuses for an outage, such as Cloudflare's 520 to 530. 501 and 507 need
# an operator.
TEMPORARY_STATUSES = {408, 429, *range(500, 600)} - {501, 507}


class ForebayError(Exception):
    """A request was rejected, or got no usable response."""

    #: The HTTP status. None if no response arrived; the request may then have taken effect.
    status: int | None = None
    #: The problem code, such as "rate_limited". None if the response is not from Forebay.
    code: str | None = None
    problem: JSONObject | None = None
    #: The number of seconds after which the request may succeed.
    retry_after: int | None = None
    #: Set by send_batch: the results of the leading messages that were completed before the error.
    results: list[JSONObject] | None = None

    @property
    def temporary(self) -> bool:
        """Whether the call may succeed if it is repeated later."""
        return self.status is None or self.status in TEMPORARY_STATUSES or bool(self.retry_after)


def problem_error(problem: JSONObject) -> ForebayError:
    text = problem.get("detail") or problem.get("title", "")
    fields = [
        f"{e.get('pointer', '')[2:]}{e.get('parameter', '')} {e['detail']}"
        for e in problem.get("errors", [])
    ]
    if fields:
        text = f"{text.removesuffix('.')}: {'; '.join(fields)}"
    error = ForebayError(f"{text} ({problem['code']})")
    error.status, error.code, error.problem = problem["status"], problem["code"], problem
    error.retry_after = problem.get("retry_after_seconds")
    return error


def format_time(value: datetime) -> str:
    if not isinstance(value, datetime):
        raise TypeError(f"expected a datetime, not a value of type {type(value).__name__}")
    if value.utcoffset() is None:
        raise ValueError("a datetime needs a time zone, as in datetime.now(timezone.utc)")
    return value.astimezone(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def format_value(value: object) -> str:
    """Return the string that stands for a value that JSON has no type for."""
    match value:
        case datetime():
            return format_time(value)
        case date() | uuid.UUID():
            return str(value)
        case Decimal():
            return f"{value:f}"  # most receivers would round a JSON number
    raise TypeError(f"cannot encode a value of type {type(value).__name__}")


def new_uuid7() -> uuid.UUID:
    """Return a UUIDv7 (RFC 9562), which is cheaper for the server to index than a UUIDv4."""
    millis = time.time_ns() // 1_000_000
    return uuid.UUID(f"{millis:012x}7{uuid.uuid4().hex[13:]}")


def encode(value: JSONObject) -> bytes:
    text = json.dumps(
        value, separators=(",", ":"), ensure_ascii=False, allow_nan=False, default=format_value
    )
    # UTF-8 cannot encode a surrogate, as in text that was cut inside an emoji. Python's escape for
    # one is also JSON's.
    return text.encode(errors="backslashreplace")


def format_parameter(value: object) -> str:
    """Unpaired surrogates become U+FFFD, as in the stored fields that a parameter has to match."""
    text = format_time(value) if isinstance(value, datetime) else str(value)
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def with_query(path: str, parameters: JSONObject) -> str:
    query = {
        name: format_parameter(value) for name, value in parameters.items() if value is not None
    }
    # Forebay first reads + as a plus sign, so spaces are percent-encoded.
    return f"{path}?{urllib.parse.urlencode(query, quote_via=urllib.parse.quote)}"


def json_request(
    method: str, body: JSONObject | None, idempotency_key: str | uuid.UUID | None = None
) -> tuple[dict[str, str], bytes | None]:
    """Return the headers and the body that all attempts of a request have."""
    headers, data = {}, None
    if method != "GET":
        # The key is quoted, because a bare header value cannot carry every character.
        headers["Idempotency-Key"] = json.dumps(str(idempotency_key or new_uuid7()))
    if body is not None:
        headers["Content-Type"], data = "application/json", encode(body)
    return headers, data


class ReturnEveryResponse(urllib.request.HTTPErrorProcessor):
    """Keeps urllib from following redirects, which would send the API key to another URL."""

    def http_response(self, request, response):
        return response

    https_response = http_response


def shared_opener() -> urllib.request.OpenerDirector:
    """By default, urllib creates a TLS context, and so reads all CA certificates, per request."""
    # gevent replaces the class, after which older contexts no longer work. `gunicorn --preload`
    # lets it do so after the application has created its client.
    return opener_for(ssl.SSLContext)


@functools.cache
def opener_for(_context_class: type) -> urllib.request.OpenerDirector:
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context())
    return urllib.request.build_opener(https, ReturnEveryResponse)


@dataclass(frozen=True)
class Transport:
    url: str
    key: str = field(repr=False)
    max_attempts: int | None
    timeout: float
    account_headers: dict[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        shared_opener()  # or each thread of a first surge would read the certificates

    def request(self, method: str, path: str, body: JSONObject | None = None) -> Any:
        result, _ = self.request_with_status(method, path, body)
        return result

    def request_with_status(
        self, method: str, path: str, body: JSONObject | None = None
    ) -> tuple[Any, int]:
        headers, data = json_request(method, body)
        failures = 0
        while True:
            try:
                result, response = self.attempt(method, path, headers, data, json.loads)
                return result, response.status
            except ForebayError as error:
                failures += 1
                self.wait_or_raise(error, failures)

    def paginate(self, path: str, filters: JSONObject) -> Iterator[JSONObject]:
        query, has_more = dict(filters), True
        while has_more:
            page = self.request("GET", with_query(path, query))
            yield from page["data"]
            has_more, query["cursor"] = page["has_more"], page.get("next_cursor")

    def attempt(
        self,
        method: str,
        path: str,
        headers: dict[str, str],
        data: bytes | None,
        parse: Callable[[bytes], Any],
    ) -> tuple[Any, http.client.HTTPResponse]:
        """Send a request once, and return the parsed body and the closed response."""
        headers = {**headers, **self.account_headers, "Authorization": f"Bearer {self.key}"}
        # Some firewalls block urllib's own User-Agent.
        headers["User-Agent"] = f"forebay-python/{__version__}"
        request = urllib.request.Request(self.url + path, data, headers, method=method)

        try:
            with shared_opener().open(request, timeout=self.timeout) as response:
                status, text = response.status, response.read()
        except (OSError, http.client.HTTPException) as cause:
            raise ForebayError(f"no response from {self.url}: {cause}") from cause

        if status == 204 and method != "POST":
            return None, response
        # A body of another form comes from a proxy or another server, and is reported below.
        with contextlib.suppress(ValueError, KeyError, TypeError):
            if status // 100 == 2:
                return parse(text), response
            problem = json.loads(text)
            if problem["code"] and problem["status"] == status:
                raise problem_error(problem)

        error = ForebayError(f"{self.url} responded with {status}, which is not from Forebay")
        retry_after = response.headers.get("Retry-After", "")
        error.status = status
        error.retry_after = int(retry_after) if retry_after.isdecimal() else None
        raise error

    def wait_or_raise(self, error: ForebayError, failures: int) -> None:
        """Wait until the next attempt is due, or raise the error if there is to be none."""
        seconds = error.retry_after or 0.5 * 2 ** min(failures - 1, 4)
        max_attempts = DEFAULT_MAX_ATTEMPTS if self.max_attempts is None else self.max_attempts
        give_up = failures >= max_attempts or seconds > MAX_RETRY_AFTER_SECONDS
        if give_up or not error.temporary:
            raise error
        time.sleep(seconds + random.uniform(0, MAX_JITTER_SECONDS))
