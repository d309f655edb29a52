// An application's tests, in a CommonJS project without a Jest configuration. FOREBAY_URL is a node.
const { Forebay, ForebayError } = require("forebay");
const { Webhook } = require("standardwebhooks");

const client = (config) => new Forebay(config).account("jest", { plan: "development" });
const email = { channel: "email", to: "ann@example.org", subject: "Invoice", body: "Attached" };

/** The node replays a message only if it equals the first one with the same key. */
async function expectSameMessage(fields, expected) {
  const idempotency_key = crypto.randomUUID();
  const { id } = await client().send({ ...email, ...expected, idempotency_key });
  const message = { ...email, ...fields, idempotency_key };
  expect(await client().send(message)).toMatchObject({ id, replayed: true });
  expect(await client().sendBatch([message])).toMatchObject([{ id, replayed: true }]);
}

const file = Uint8Array.from({ length: 300_000 }, (_, i) => i);
test.each([
  ["a Buffer", Buffer.from(file)],
  ["part of a Buffer", Buffer.from(file).subarray(7, 14)],
  ["a Uint8Array", file],
  ["an ArrayBuffer", file.buffer],
])("an attachment can be %s", (_, content) => {
  const attach = (content) => ({ attachments: [{ filename: "a.pdf", content }] });
  return expectSameMessage(attach(content), attach(Buffer.from(content).toString("base64")));
}, 60_000);

test("a time can be a Date", async () => {
  const now = new Date();
  await expectSameMessage({ send_at: now }, { send_at: now.toISOString() });
  expect((await client().messages.list({ accepted_before: new Date(0) }).next()).done).toBe(true);
}, 60_000);

test("a custom fetch makes the requests, and can add headers", async () => {
  const addHeader = (url, init) =>
    fetch(url, { ...init, headers: { ...init.headers, "X-Request-Id": "mine" } });
  const error = await client({ fetch: addHeader }).send({ channel: "archive" }).catch((e) => e);
  expect(error).toBeInstanceOf(ForebayError);
  expect(error.problem).toMatchObject({ code: "invalid", instance: "mine" });
}, 60_000);

test("a misplaced field is an error", async () => {
  await expect(client().send(email, { idempotency_key: "a" })).rejects.toThrow("idempotency_key");
  await expect(client().sendBatch([email], { idempotencyKey: "a" })).rejects.toThrow("idempotencyKey");
});

test("a callback is verified", () => {
  const secret = "whsec_c2VjcmV0";
  const body = Buffer.from('{"type":"reply.received"}');
  const now = new Date();
  const event = client({ secret }).verifyCallback(body, new Headers({
    "webhook-id": "a",
    "webhook-timestamp": Math.floor(now / 1000),
    "webhook-signature": new Webhook(secret).sign("a", now, body),
  }));
  expect(event.type).toBe("reply.received");
});

describe("with fake timers and a mock of the global fetch", () => {
  const hang = (_, { signal }) => new Promise((_, reject) => (signal.onabort = () => reject(signal.reason)));
  beforeEach(() => jest.useFakeTimers());
  afterEach(() => jest.useRealTimers().restoreAllMocks());

  test("an attempt times out", async () => {
    const forebay = client({ maxAttempts: 1 });
    jest.spyOn(globalThis, "fetch").mockImplementation(hang);
    const error = forebay.send(email).catch((e) => e);
    await jest.advanceTimersByTimeAsync(40_000);
    expect((await error).message).toMatch("timed out");
  });

  test.each([["an attempt", 100], ["the wait for a retry", 40_100]])("a signal ends %s", async (_, ms) => {
    const mock = jest.spyOn(globalThis, "fetch").mockImplementation(hang);
    const controller = new AbortController();
    const send = () => client().send(email, { signal: controller.signal }).catch((e) => e);
    const error = send();
    await jest.advanceTimersByTimeAsync(ms);
    controller.abort("stop");
    expect([await error, await send()]).toEqual(["stop", "stop"]);
    expect([mock.mock.calls.length, jest.getTimerCount()]).toEqual([1, 0]);
  });
});
