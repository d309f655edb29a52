// An edge function, which has neither process nor Buffer nor Node's modules. edge.cjs runs it.
import { Forebay } from "forebay";
import { Webhook } from "standardwebhooks";

globalThis.handle = async (url, key) => {
  const secret = "whsec_c2VjcmV0";
  const client = new Forebay({ url, key, secret }).account("edge", { plan: "development" });
  const attachments = [{ filename: "a.txt", content: await new Response("a").arrayBuffer() }];
  const email = { channel: "email", to: "ann@example.org", subject: "a", body: "a", attachments };
  const [line] = await client.sendBatch([email]);
  const now = new Date();
  const body = '{"type":"reply.received"}';
  const event = client.verifyCallback(body, new Headers({
    "webhook-id": "a",
    "webhook-timestamp": Math.floor(now / 1000),
    "webhook-signature": new Webhook(secret).sign("a", now, body),
  }));
  return `${(await client.send(email)).status} ${line.status} ${event.type}`;
};
