"""What the submissions of a client share: slots, pauses and progress."""

import contextlib
import copy
import math
import queue
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TypeVar

from ._transport import MAX_JITTER_SECONDS, ForebayError, Transport

T = TypeVar("T")

PRIORITIES = ("critical", "high", "normal", "low")  # indexed by rank
# How long the submissions in flight may go without any response before their failures also count
# for the queued ones. Those would otherwise take turns at timing out.
MAX_SILENCE_SECONDS = 5
# The longest Retry-After that other calls share. A message with a fallback can be told to wait
# longer, for a whole rate limit window, while messages without one would fit.
MAX_PAUSE_SECONDS = 60


class Slots:
    """Bounds the submissions in flight. A free slot goes to the highest priority."""

    def __init__(self, count: int) -> None:
        self._lock = threading.Lock()
        self._free = count
        # Each waiter is told whether it is granted a slot.
        self._queues: list[list[queue.SimpleQueue[bool]]] = [[] for _ in PRIORITIES]
        self._silent_since = -math.inf

    def acquire(self, rank: int) -> None:
        with self._lock:
            if self._free > 0:
                self._free -= 1
                self._silent_since = time.monotonic()  # nothing is queued yet
                return
            waiter: queue.SimpleQueue[bool] = queue.SimpleQueue()
            self._queues[rank].append(waiter)

        try:
            granted = waiter.get()
        except BaseException:  # such as KeyboardInterrupt, or a task's time limit
            with self._lock, contextlib.suppress(ValueError):
                self._queues[rank].remove(waiter)
            if not waiter.empty() and waiter.get():
                self.release()
            raise
        if not granted:
            raise ForebayError("no response to the submissions ahead of this one")

    def release(self) -> None:
        with self._lock:
            if not self._wake_next(True):
                self._free += 1

    def record_outcome(self, responded: bool) -> None:
        """Fail the queued submissions if the server has fallen silent."""
        with self._lock:
            if responded:
                self._silent_since = time.monotonic()
            elif time.monotonic() - self._silent_since > MAX_SILENCE_SECONDS:
                while self._wake_next(False):
                    pass

    def _wake_next(self, granted: bool) -> bool:
        for waiters in self._queues:
            if waiters:
                waiters.pop(0).put(granted)
                return True
        return False


@dataclass
class AccountState:
    calls: int = 0
    progress: int = 0  # counts the messages that got through
    # For each rank, the end of the latest pause, and the 429 that began it.
    pauses: dict[int, tuple[float, ForebayError]] = field(default_factory=dict)

    def paused_until(self, rank: int) -> float:
        return self.pauses[rank][0] if rank in self.pauses else -math.inf


class Throttle:
    """Coordinates the submissions of a client and of the clients derived from it.

    A 429 pauses its account, at its priority and below. An attempt during the pause makes no
    request, and fails with that 429. Every call thus keeps its own retries, jitter and limit on
    attempts, and holds no slot while it waits.
    """

    def __init__(self, max_in_flight: int) -> None:
        self.slots = Slots(max_in_flight)
        self.lock = threading.Lock()  # also guards each AccountState
        self.accounts: dict[str, AccountState] = {}  # only those that have a call in progress

    @contextlib.contextmanager
    def begin_send(self, transport: Transport) -> Iterator["SendCall"]:
        name = transport.account_headers.get("Forebay-Account", "")
        with self.lock:
            account = self.accounts.setdefault(name, AccountState())
            account.calls += 1
        try:
            yield SendCall(self, transport, account, seen_progress=account.progress)
        finally:
            with self.lock:
                account.calls -= 1
                if account.calls == 0:
                    del self.accounts[name]


@dataclass
class SendCall:
    """One call that submits messages."""

    throttle: Throttle
    transport: Transport
    account: AccountState
    seen_progress: int  # account.progress at the previous failure
    failures: int = 0

    def attempt(self, priority: object, is_single: bool, send: Callable[[], T]) -> T:
        """Call `send` in a slot, unless the account is paused.

        Only the 429 of a single message to a single recipient starts a pause, because a larger
        request can be rejected while others would fit.
        """
        rank = PRIORITIES.index(priority if priority in PRIORITIES else "normal")
        slots = self.throttle.slots
        slots.acquire(rank)
        try:
            self._check_pause(rank)
            try:
                result = send()
            except ForebayError as error:
                slots.record_outcome(responded=error.status is not None)
                # Without retries, a pause would cost other calls their only attempt.
                if error.status == 429 and is_single and self.transport.max_attempts != 1:
                    self._start_pause(rank, error)
                raise
            slots.record_outcome(responded=True)
            return result
        finally:
            slots.release()

    def _check_pause(self, rank: int) -> None:
        with self.throttle.lock:
            remaining = self.account.paused_until(rank) - time.monotonic()
            if remaining > 0:
                error = copy.copy(self.account.pauses[rank][1])
                error.retry_after = min(math.ceil(remaining), MAX_PAUSE_SECONDS)
                raise error

    def _start_pause(self, rank: int, error: ForebayError) -> None:
        seconds, now = error.retry_after, time.monotonic()
        with self.throttle.lock:
            # If the requests in flight extended a pause, the first retries would fall into it.
            is_paused = self.account.paused_until(rank) > now
            if is_paused or not seconds or seconds > MAX_PAUSE_SECONDS:
                return
            self.account.pauses[rank] = (now + seconds, error)
            # Lower priorities resume after the jitter, so that this one gets the first tokens.
            later = now + seconds + MAX_JITTER_SECONDS
            for lower in range(rank + 1, len(PRIORITIES)):
                if later > self.account.paused_until(lower):
                    self.account.pauses[lower] = (later, error)

    def record_progress(self) -> None:
        with self.throttle.lock:
            self.account.progress += 1
        self.failures = 0

    def wait_or_raise(self, error: ForebayError) -> None:
        """By default, a 429 starts the count of failures anew if the account has made progress."""
        progress = self.account.progress
        is_default = self.transport.max_attempts is None
        if progress != self.seen_progress and is_default and error.status == 429:
            self.failures = 0
        self.seen_progress = progress
        self.failures += 1
        self.transport.wait_or_raise(error, self.failures)
