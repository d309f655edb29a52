// Concurrent submissions on virtual time. httpapi/client/throttle_test.go has the same tests.
const { Forebay } = require("forebay");

let server;
beforeEach(() => {
  jest.useFakeTimers();
  // retryAfter returns the seconds with which a request is rejected, or 0 to accept it.
  server = { latencyMs: 0, retryAfter: () => 0, requests: 0, inFlight: 0, maxInFlight: 0 };
});
afterEach(() => jest.useRealTimers());

async function fetch(_, { signal }) {
  server.requests++;
  server.maxInFlight = Math.max(server.maxInFlight, ++server.inFlight);
  const seconds = server.retryAfter();
  await new Promise((resolve, reject) => {
    if (!server.latencyMs) return resolve();
    const timer = setTimeout(resolve, server.latencyMs);
    signal.onabort = () => {
      clearTimeout(timer);
      reject(signal.reason);
    };
  }).finally(() => server.inFlight--);
  const problem = { status: 429, code: "rate_limited", title: "Too many", retry_after_seconds: seconds };
  const text = JSON.stringify(seconds ? problem : { id: "a", status: "accepted" });
  return { status: seconds ? 429 : 202, ok: !seconds, headers: new Headers(), text: async () => text };
}

const client = (config) => new Forebay({ url: "http://forebay", key: "k", fetch, ...config });
const rejectFirst = (seconds) => (server.retryAfter = () => (server.requests === 1 ? seconds : 0));

function limitRate(burst, perSecond) {
  let [tokens, last] = [burst, 0];
  server.retryAfter = () => {
    [tokens, last] = [Math.min(burst, tokens + ((performance.now() - last) / 1000) * perSecond), performance.now()];
    if (tokens < 1) return 1;
    tokens--;
    return 0;
  };
}

/** Returns each call's error, and when the call ended, in seconds and without the jitter. */
async function finish(calls) {
  const end = (error) => ({ error, at: Math.floor(performance.now() / 250) / 4 });
  const outcomes = Promise.all(calls.map((call) => call.then(() => end(), end)));
  await jest.runAllTimersAsync();
  return outcomes;
}

const expectSuccess = async (calls, times) => expect(await finish(calls)).toEqual(times.map((at) => ({ at })));

async function sendAll(forebay, length) {
  const outcomes = await finish(Array.from({ length }, () => forebay.send({})));
  return outcomes.flatMap(({ error }) => error ?? []);
}

test("a surge is sent at the plan's rate", async () => {
  server.latencyMs = 5;
  limitRate(200, 1000 / 60);
  expect((await sendAll(client(), 500)).length).toBe(0);
  expect(performance.now()).toBeLessThanOrEqual(21_000);
  expect(server.requests).toBeLessThanOrEqual(750);
  expect(server.maxInFlight).toBe(64);
}, 600_000);

test("a call waits for two minutes", async () => {
  rejectFirst(120);
  await expectSuccess([client().send({})], [120]);
});

test.each([
  { name: "no progress", retryAfter: 1, withinMs: 7000 },
  { name: "explicit attempts", maxAttempts: 2, retryAfter: 1, withinMs: 1250 },
  { name: "a long Retry-After", retryAfter: 121, withinMs: 0 },
  { name: "a silent server", latencyMs: 3_600_000, withinMs: 6 * 40_000 + 17_000 },
  { name: "a silent server and no retries", maxAttempts: 1, latencyMs: 3_600_000, withinMs: 40_000 },
])("a surge fails in bounded time with $name", async ({ maxAttempts, retryAfter, latencyMs, withinMs }) => {
  Object.assign(server, { latencyMs, retryAfter: () => retryAfter });
  const errors = await sendAll(client({ maxAttempts, maxInFlight: 4 }), 100);
  expect(errors.filter((error) => error.temporary).length).toBe(100);
  expect(performance.now()).toBeLessThanOrEqual(withinMs);
}, 600_000);

test("an explicit maxAttempts holds despite progress", async () => {
  limitRate(5, 5);
  expect((await sendAll(client({ maxAttempts: 6 }), 100)).length).toBeGreaterThanOrEqual(50);
}, 600_000);

test("a wait holds up only the account's same and lower priorities", async () => {
  rejectFirst(10);
  const forebay = client({ maxInFlight: 1 });
  const a = forebay.account("a");
  const rejected = a.send({});
  await jest.advanceTimersByTimeAsync(4000);
  const held = [rejected, forebay.account("a").send({}), a.sendBatch([{}]), a.send({ priority: "low" })];
  const high = { priority: "high" };
  const free = [forebay.account("b").send({}), a.send(high), a.sendBatch([high]), a.messages.cancel("id")];
  await expectSuccess([...held, ...free], [10, 10, 10, 11, 4, 4, 4, 4]);
});

test("a late rejection does not extend the wait", async () => {
  Object.assign(server, { latencyMs: 1000, retryAfter: () => (server.requests <= 2 ? 5 : 0) });
  const forebay = client({ maxAttempts: 2 });
  const first = forebay.send({});
  await jest.advanceTimersByTimeAsync(500);
  await expectSuccess([first, forebay.send({})], [7, 7.5]);
});

test.each([
  { name: "of a batch", retryAfter: 10, send: (c) => c.sendBatch([{}]) },
  { name: "for many recipients", retryAfter: 10, send: (c) => c.send({ to: "a", cc: ["b"] }) },
  { name: "with a long Retry-After", retryAfter: 61, send: (c) => c.send({}) },
  { name: "without retries", retryAfter: 10, maxAttempts: 1, send: (c) => c.send({}) },
])("a rejection $name holds up no other call", async ({ retryAfter, maxAttempts, send }) => {
  server.latencyMs = 1000;
  rejectFirst(retryAfter);
  const forebay = client({ maxAttempts, maxInFlight: 1 });
  expect((await finish([send(forebay), forebay.send({})]))[1]).toEqual({ at: 2 });
});

test("slots go by priority, and count toward no timeout", async () => {
  server.latencyMs = 1000;
  const c = client({ maxInFlight: 1, maxAttempts: 1, timeoutMs: 1500 });
  const low = [c.send({ priority: "low" }), c.account("other").send({ priority: "low" })];
  const others = [c.sendBatch([{}]), c.send({}), c.send({ priority: "critical" }), c.messages.get("id")];
  await expectSuccess([...low, ...others], [1, 5, 3, 4, 2, 1]);
});

test("an aborted call frees its place", async () => {
  server.latencyMs = 2000;
  const [forebay, controller] = [client({ maxInFlight: 1 }), new AbortController()];
  setTimeout(() => controller.abort("stop"), 1000);
  const calls = [forebay.send({}), forebay.send({}, { signal: controller.signal }), forebay.send({})];
  expect(await finish(calls)).toEqual([{ at: 2 }, { error: "stop", at: 1 }, { at: 4 }]);
});

test("aborted calls leave no timer and no state behind", async () => {
  rejectFirst(10);
  const [forebay, controller] = [client(), new AbortController()];
  const send = () => forebay.send({}, { signal: controller.signal }).catch((e) => e);
  const rejected = send();
  await jest.advanceTimersByTimeAsync(1000);
  const held = send();
  await jest.advanceTimersByTimeAsync(1000);
  controller.abort("stop");
  expect([await rejected, await held, jest.getTimerCount()]).toEqual(["stop", "stop", 0]);
  await expectSuccess([forebay.send({})], [2]);
});
