// Sends two messages whose text ends inside an emoji, and cancels them by that text.
import { Forebay } from "forebay";

const client = new Forebay().account("cut-emoji", { plan: "development" });
const text = "Hi \ud83d";
const email = { channel: "email", to: "ann@example.org", subject: "a", body: text, client_ref: text };
email.send_at = new Date(Date.now() + 3_600_000);

await client.send(email);
await client.sendBatch([email]);
await client.messages.cancelByReference(text);
