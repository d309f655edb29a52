"""Concurrent submissions on virtual time. httpapi/client/throttle_test.go has the same tests."""

import heapq
import itertools
import queue
import threading
import unittest
from time import sleep as real_sleep
from types import SimpleNamespace
from unittest import mock

from forebay import Forebay, ForebayError
from forebay._transport import Transport, problem_error


class SurgeTest(unittest.TestCase):
    def setUp(self):
        mock.patch("time.monotonic", lambda: self.now).start()
        mock.patch("time.sleep", self.sleep).start()
        mock.patch.object(Transport, "attempt", self.respond).start()
        self.addCleanup(mock.patch.stopall)

    def start(self, *, latency=0.0, retry_after=lambda: 0, **config):
        """`retry_after` returns the seconds with which a request is rejected, or 0 to accept it."""
        self.latency, self.retry_after = latency, retry_after
        self.lock, self.order = threading.Lock(), itertools.count()
        self.now, self.sleepers, self.outcomes = 0.0, [], []
        self.running = self.requests = self.in_flight = self.max_in_flight = 0
        self.client = Forebay(url="http://forebay", key="k", **config)
        return self.client

    def sleep(self, seconds):
        due = threading.Event()
        with self.lock:
            heapq.heappush(self.sleepers, (self.now + seconds, next(self.order), due))
        due.wait()

    def respond(self, method, path, headers, data, parse):
        with self.lock:
            self.requests += 1
            self.in_flight += 1
            self.max_in_flight = max(self.max_in_flight, self.in_flight)
            seconds = self.retry_after()
        self.sleep(min(self.latency, 40))
        with self.lock:
            self.in_flight -= 1
        if self.latency > 40:
            raise ForebayError("timed out")
        if seconds:
            raise problem_error({"status": 429, "code": "rate_limited", "retry_after_seconds": seconds})
        return parse(b'{"id":"a","status":"accepted"}'), SimpleNamespace(status=202, headers={})

    def reject_first(self, seconds):
        return lambda: seconds if self.requests == 1 else 0

    def limit_rate(self, burst, per_second):
        tokens, last = burst, 0

        def retry_after():
            nonlocal tokens, last
            tokens, last = min(burst, tokens + (self.now - last) * per_second), self.now
            if tokens < 1:
                return 1
            tokens -= 1
            return 0

        return retry_after

    def settle(self):
        """Wait until every call has ended, sleeps or is queued."""
        slots = self.client._throttle.slots
        while True:
            with self.lock, slots._lock:
                if self.running == len(self.sleepers) + sum(map(len, slots._queues)):
                    return
            real_sleep(0.0001)

    def begin(self, method, *args, after=0):
        """Start a call in a thread. Its outcome is its error, or else its end without the jitter."""
        index = len(self.outcomes)
        self.outcomes.append(None)

        def run():
            if after:
                self.sleep(after)
            try:
                method(*args)
                self.outcomes[index] = self.now // 0.25 / 4
            except BaseException as error:
                self.outcomes[index] = error
            with self.lock:
                self.running -= 1

        self.running += 1
        threading.Thread(target=run, daemon=True).start()
        self.settle()

    def finish(self):
        while self.sleepers:
            self.now, _, due = heapq.heappop(self.sleepers)
            due.set()
            self.settle()
        self.assertEqual((self.running, self.client._throttle.accounts), (0, {}))
        return self.outcomes

    def send_all(self, count):
        for _ in range(count):
            self.begin(self.client.send, {})
        return [outcome for outcome in self.finish() if not isinstance(outcome, float)]

    def test_surge_is_sent_at_the_plans_rate(self):
        self.start(latency=0.005, retry_after=self.limit_rate(200, 1000 / 60))
        self.assertEqual((len(self.send_all(500)), self.max_in_flight), (0, 64))
        self.assertLessEqual(self.now, 21)
        self.assertLessEqual(self.requests, 750)

    def test_call_waits_for_two_minutes(self):
        client = self.start(retry_after=self.reject_first(120))
        self.begin(client.send, {})
        self.assertEqual(self.finish(), [120])

    def test_surge_fails_in_bounded_time(self):
        for name, within, settings in [
            ("no progress", 7, {"retry_after": lambda: 1}),
            ("explicit attempts", 1.25, {"retry_after": lambda: 1, "max_attempts": 2}),
            ("long Retry-After", 0, {"retry_after": lambda: 121}),
            ("silent server", 6 * 40 + 17, {"latency": 3600}),
            ("silent server and no retries", 40, {"latency": 3600, "max_attempts": 1}),
        ]:
            with self.subTest(name):
                self.start(max_in_flight=4, **settings)
                self.assertEqual(sum(error.temporary for error in self.send_all(100)), 100)
                self.assertLessEqual(self.now, within)

    def test_explicit_max_attempts_holds_despite_progress(self):
        self.start(max_attempts=6, retry_after=self.limit_rate(5, 5))
        self.assertGreaterEqual(len(self.send_all(100)), 50)

    def test_wait_holds_up_only_the_accounts_same_and_lower_priorities(self):
        client = self.start(max_in_flight=1, retry_after=self.reject_first(10))
        a, high = client.account("a"), {"priority": "high"}
        self.begin(a.send, {})
        held = [(client.account("a").send, {}), (a.send_batch, [{}]), (a.send, {"priority": "low"})]
        free = [(client.account("b").send, {}), (a.send, high), (a.send_batch, [high]), (a.messages.cancel, "id")]
        for call in held + free:
            self.begin(*call, after=4)
        self.assertEqual(self.finish(), [10, 10, 10, 11, 4, 4, 4, 4])

    def test_late_rejection_does_not_extend_wait(self):
        client = self.start(max_attempts=2, latency=1, retry_after=lambda: 5 if self.requests <= 2 else 0)
        self.begin(client.send, {})
        self.begin(client.send, {}, after=0.5)
        self.assertEqual(self.finish(), [7, 7.5])

    def test_some_rejections_hold_up_no_other_call(self):
        for name, seconds, max_attempts, method, argument in [
            ("batch", 10, None, Forebay.send_batch, [{}]),
            ("many recipients", 10, None, Forebay.send, {"to": "a", "cc": ["b"]}),
            ("long Retry-After", 61, None, Forebay.send, {}),
            ("no retries", 10, 1, Forebay.send, {}),
        ]:
            with self.subTest(name):
                retry_after = self.reject_first(seconds)
                client = self.start(max_in_flight=1, max_attempts=max_attempts, latency=1, retry_after=retry_after)
                self.begin(method, client, argument)
                self.begin(client.send, {})
                self.assertEqual(self.finish()[1], 2)

    def test_slots_go_by_priority(self):
        client = self.start(max_in_flight=1, max_attempts=1, latency=1)
        self.begin(client.send, {"priority": "low"})
        self.begin(client.account("other").send, {"priority": "low"})
        self.begin(client.send_batch, [{}])
        self.begin(client.send, {})
        self.begin(client.send, {"priority": "critical"})
        self.begin(client.messages.get, "id")
        self.assertEqual(self.finish(), [1, 5, 3, 4, 2, 1])

    def test_interrupted_call_frees_its_place(self):
        class InterruptedQueue(queue.SimpleQueue):
            def get(self):
                raise KeyboardInterrupt

        client = self.start(max_in_flight=1, latency=2)
        self.begin(client.send, {})
        with mock.patch("queue.SimpleQueue", InterruptedQueue):
            self.assertRaises(KeyboardInterrupt, client.send, {})
        self.begin(client.send, {})
        self.assertEqual(self.finish(), [2, 4])
