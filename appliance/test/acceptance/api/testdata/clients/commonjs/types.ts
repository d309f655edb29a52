// Must compile in a CommonJS project.
import { Forebay, type Reply, type Submission } from "forebay";

export const messages: Submission[] = [
  { channel: "email", send_at: new Date(), attachments: [{ filename: "a", content: Buffer.from("a") }] },
  { channel: "whatsapp", template: { name: "a", language: "en", components: [{ type: "carousel", cards: [] }] } },
];

export function readReply(body: Buffer): Reply | undefined {
  const event = new Forebay({ fetch }).verifyCallback(body, {});
  // @ts-expect-error: only a reply has a sender
  event.data.from;
  return event.type === "reply.received" ? event.data : undefined;
}
