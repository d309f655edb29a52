// Makes one call with the TypeScript client. See clientCall in client_drivers_system_test.go.
import { json } from "node:stream/consumers";
import { Forebay, ForebayError, WebhookVerificationError } from "forebay";

const call = await json(process.stdin);
try {
  const client = new Forebay({ url: call.url, key: call.key, secret: call.secret, maxAttempts: call.max_attempts });
  const account = client.account(call.account, { plan: call.plan });
  account.sendAtOnce = () => Promise.all(call.args.map((message) => account.send(message)));
  const [method, group] = call.method.replace(/_(.)/g, (_, letter) => letter.toUpperCase()).split(".").reverse();
  const { idempotency_key: idempotencyKey, ...options } = call.options;
  let value = await (group ? account[group] : account)[method](...call.args, { idempotencyKey, ...options });
  if (value?.[Symbol.asyncIterator]) {
    const items = [];
    for await (const item of value) items.push(item);
    value = items;
  }
  console.log(JSON.stringify({ value }));
} catch (error) {
  const { message, status, code, retryAfter: retry_after, temporary, results: value } = error;
  let kind = "usage";
  if (error instanceof ForebayError) kind = "request";
  if (error instanceof WebhookVerificationError) kind = "signature";
  console.log(JSON.stringify({ value, error: { kind, message, status, code, retry_after, temporary } }));
}
