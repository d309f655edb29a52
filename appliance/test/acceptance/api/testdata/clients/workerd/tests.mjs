// A Cloudflare Worker whose requests share a client. The runtime drops whatever a request has left
// unfinished, without running its finally blocks or its timers.
import { Forebay } from "forebay";

const message = { channel: "archive", body: "a" };

let handle;
export default { fetch: async () => Response.json((await handle()) ?? null) };

/** Runs the handler in a request of its own, and returns its result. */
async function inRequest(env, handler) {
  handle = handler;
  return (await env.SELF.fetch("http://shop/")).json();
}

function client(env, config) {
  const forebay = new Forebay({ url: env.FOREBAY_URL, key: env.FOREBAY_KEY, ...config });
  return forebay.account("workerd", { plan: "development" });
}

async function expectAccepted(env, send) {
  const { status } = await inRequest(env, send);
  if (status !== "accepted") throw new Error(`got the status ${status}, want accepted`);
}

export const droppedCallsHoldUpNoLaterCall = {
  async test(_, env) {
    const shared = client(env);
    for (let i = 0; i < 64; i++) {
      await inRequest(env, () => void shared.send(message));
      await inRequest(env, () => void shared.sendBatch([message]));
    }

    await expectAccepted(env, () => shared.send(message));
    await expectAccepted(env, async () => (await shared.sendBatch([message]))[0]);
  },
};

export const sharedWaitEndsWithoutTheCallThatBeganIt = {
  async test(_, env) {
    // The rejection needs no I/O, so the client has handled it before any timer fires.
    const problem = { status: 429, code: "rate_limited", title: "Too many", retry_after_seconds: 1 };
    const rejection = { status: 429, ok: false, text: async () => JSON.stringify(problem) };
    const times = [];
    const shared = client(env, {
      fetch: async (url, init) => (times.push(Date.now()) === 1 ? rejection : fetch(url, init)),
    });
    await inRequest(env, () => {
      shared.send(message);
      return scheduler.wait(1);
    });

    await expectAccepted(env, () => shared.send(message));
    // The client allows for a timer that fires 2 ms early.
    if (times.length !== 2 || times[1] - times[0] < 998) {
      throw new Error(`got requests at ${times}, want two that are a second apart`);
    }
  },
};
