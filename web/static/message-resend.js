// @ts-check
// Decides to whom the page resends a message, and what it says before it does.
import { formatNames } from "./format.js";
import { hasFailed, hasWorkingFallback, missedRecipients, outcomeOf } from "./outcome.js";
import { describeChannel, recipientOf } from "./table.js";

/** @import { AdminMessage, MessageContext } from "../api" */

/**
 * describeResend returns the texts of the confirmation, and the query of the request. An email that
 * has reached some of its recipients goes only to the others, unless toEveryone is set.
 *
 * @param {AdminMessage} message
 * @param {MessageContext} context
 * @param {boolean} toEveryone
 */
export function describeResend(message, context, toEveryone) {
  /** @type {AdminMessage["left_out"]} */
  const missed = missedRecipients(message),
    isToMissed = missed.length > 0 && !toEveryone,
    addresses = missed
      .filter(({ resend }) => (resend?.outcome ?? "failed") === "failed")
      .map(({ address }) => address);

  const risks = [
    describeDuplicateRisk(message, isToMissed),
    ...context.suppressions
      .filter(({ blocks, address }) => blocks && (!isToMissed || addresses.includes(address)))
      .map(
        ({ address, reason }) =>
          `The copy will not be sent to ${address}, which is on the suppression list (${reason}).`,
      ),
    hasWorkingFallback(message) &&
      `Its fallback is ${message.fallback_message.status}. The copy has no fallback.`,
    describeReplacement(message, context.related),
  ].filter(Boolean);

  const effect = isToMissed
    ? `Each of those who missed it gets a copy of their own: ${formatNames(addresses)}.`
    : !risks.length && `A copy is sent as a new message with ${message.priority} priority.`;
  return {
    title: isToMissed ? "Resend to those who missed it?" : "Resend this message?",
    text: [effect, ...risks].filter(Boolean).join("\n\n"),
    label: risks.length ? "Resend anyway" : "Resend",
    query: isToMissed ? { recipients: "missed" } : undefined,
  };
}

/**
 * @param {AdminMessage} message
 * @param {boolean} isToMissed
 */
function describeDuplicateRisk(message, isToMissed) {
  if (missedRecipients(message).length === 0) {
    const hasSucceeded = ["sent", "delivered", "read"].includes(message.status);
    if (hasSucceeded) return `It was already ${message.status}, so the recipient gets it twice.`;
    return outcomeOf(message).isResent ? "Another copy has arrived, or is on its way." : "";
  }
  return isToMissed ? "" : "Those who already have it get it twice.";
}

/**
 * @param {AdminMessage} message
 * @param {AdminMessage[]} related
 */
function describeReplacement(message, related) {
  // On the same channel, other recipients are probably other people, as with a newsletter.
  const replacement = related.find(
    (other) =>
      (other.sent_at ?? other.scheduled_at ?? other.accepted_at) >= message.accepted_at &&
      (other.channel !== message.channel || other.to === message.to) &&
      !hasFailed(other) &&
      other.status !== "canceled",
  );
  if (!replacement) return "";

  const route = [describeChannel(replacement), recipientOf(replacement)].filter(Boolean);
  return `A later message with the same reference may have replaced this one: ${route.join(" to ")}, ${replacement.status}.`;
}
