// @ts-check
// Renders the page of a single message.
import { renderIfChanged, renderTag } from "../portal/components.js";
import { formatToMinute, formatToSecond } from "../portal/status.js";
import { $, el, setAttr, setText, setVisible } from "./dom.js";
import {
  hasFailed,
  isErased,
  isEvent,
  isPending,
  missedRecipients,
  outcomeOf,
  suppressedAddressOf,
  suppressionReasonLabels,
  timelineEntries,
} from "./outcome.js";
import { accountLink, messageLink, searchURL, viewLink } from "./router.js";
import { describeChannel, recipientOf, renderMessages, titleOf } from "./table.js";
import { renderTimeline } from "./timeline.js";

/** @import { Admin, AdminMessage, MessageContext, MessageSuppression } from "../api" */

const maxRelatedShown = 5;

/** @type {Record<string, string>} */
export const scopeLabels = { all: "all channels", bulk_email: "bulk email", sms: "SMS" };

/** @param {AdminMessage} message */
const referenceURL = ({ account, client_ref }) => searchURL({ account, client_ref });

/**
 * partsOf returns a message, and its deliveries or its fallback.
 *
 * @param {AdminMessage} message
 */
export const partsOf = (message) =>
  [message, message.deliveries ?? message.fallback_message ?? []].flat();

/**
 * @param {Admin} admin
 * @param {{message: AdminMessage, callbacks: AdminMessage[], resends: AdminMessage[]}} shown
 * @param {MessageContext} [context]
 */
export function renderMessage(admin, { message, callbacks, resends }, context) {
  const outcome = outcomeOf({ ...message, lifted: context && liftedAddresses(message, context) });
  setVisible("message", true);
  renderHeading(message, outcome);
  renderButtons(admin, message, outcome.isResent);

  setAttr($("message-status"), "class", "banner " + outcome.kind);
  for (const part of ["answer", "reason", "quote", "next"])
    setText($("message-" + part), outcome[part]);

  renderTimeline($("timeline"), timelineEntries(message), formatToSecond);
  setVisible("event-deliveries-card", message.deliveries);
  renderMessages("event-deliveries", deliveriesOf(message));
  renderCard("fallback", [message.fallback_message ?? []].flat());
  renderCard("resends", resends);
  renderCard("callbacks", callbacks);

  const details = isErased(message)
    ? [["ID", message.id]]
    : detailsOf(message).filter(([, value]) => value);
  renderIfChanged($("message-details"), details, () =>
    details.map(([term, value]) => el("div", {}, el("dt", {}, term), el("dd", {}, value))),
  );
}

/**
 * liftedAddresses returns the addresses that were suppressed for a message, and no longer are.
 *
 * @param {AdminMessage} message
 * @param {MessageContext} context
 */
const liftedAddresses = (message, { suppressions }) =>
  [message, ...(message.left_out ?? [])]
    .flatMap(({ error }) => suppressedAddressOf(error) ?? [])
    .filter((address) => !suppressions.some((entry) => entry.blocks && entry.address === address));

/**
 * @param {string} id
 * @param {AdminMessage[]} messages
 */
function renderCard(id, messages) {
  setVisible(id + "-card", messages.length);
  renderMessages(id, messages);
}

/**
 * @param {AdminMessage} message
 * @param {{kind: string, label: string}} outcome
 */
function renderHeading(message, outcome) {
  const recipient = recipientOf(message);
  renderIfChanged($("message-title"), [titleOf(message), recipient], () => [
    titleOf(message),
    el("span", {}, recipient && " to " + recipient),
  ]);
  renderTag($("message-state"), outcome);
  renderIfChanged($("message-origin"), [message.id, message.account], () => [
    describeChannel(message),
    ...(message.account ? [" from ", accountLink(message.account)] : []),
    message.test ? " (test key)" : "",
    message.test_event ? " (test event)" : "",
    ", " + formatToMinute(message.accepted_at),
  ]);
}

/**
 * @param {Admin} admin
 * @param {AdminMessage} message
 * @param {boolean} isResent
 */
function renderButtons(admin, message, isResent) {
  // The copy of an event would also go to the endpoints that already have it.
  const canResend = !isPending(message) && !isEvent(message) && !message.resend_refusal,
    isPartlySent = missedRecipients(message).length > 0,
    resendRoute = "POST /messages/:message/resend",
    contentRoute = "GET /messages/:message/content";

  for (const [id, route, applies] of /** @type {[string, string, boolean][]} */ ([
    ["message-resend", resendRoute, canResend && !isResent],
    ["message-resend-all", resendRoute, canResend && isPartlySent],
    ["message-cancel", "POST /messages/:message/cancel", partsOf(message).some(isPending)],
    ["message-curl", contentRoute, true],
    ["content-card", contentRoute, true],
  ]))
    setVisible(id, applies && !isErased(message) && admin.isAllowed(route));
  setText($("message-resend"), isPartlySent ? "Resend to those who missed it" : "Resend");
}

/**
 * renderContext shows the suppressions of a message's recipients, and its related messages.
 *
 * @param {AdminMessage} message
 * @param {MessageContext} context undefined if it could not be loaded
 * @param {(entry: MessageSuppression) => void} onRemove
 */
export function renderContext(message, context, onRemove) {
  const { suppressions = [], related = [] } = context ?? {};
  setVisible("suppressions-card", suppressions.length);
  $("suppressions").replaceChildren(
    ...suppressions.map((entry) => createSuppressionRow(entry, () => onRemove(entry))),
  );

  renderCard("related", related.slice(0, maxRelatedShown));
  setVisible("related-all", related.length > maxRelatedShown);
  setAttr($("related-all"), "href", referenceURL(message));
}

/**
 * @param {MessageSuppression} entry
 * @param {() => void} onclick
 */
const createSuppressionRow = (entry, onclick) =>
  el(
    "li",
    {},
    el(
      "span",
      { class: "grow" },
      entry.address,
      el(
        "small",
        {},
        `${suppressionReasonLabels[entry.reason] ?? entry.reason} (${formatToMinute(entry.created_at)}). `,
        `Applies to ${scopeLabels[entry.scope] ?? entry.scope}`,
        entry.blocks ? "." : ", but not to this message.",
        entry.removable ? "" : " Your role cannot remove this entry.",
      ),
    ),
    entry.removable
      ? el("button", { class: "button small", type: "button", onclick }, "Remove")
      : null,
  );

/**
 * deliveriesOf returns an event's deliveries as messages, those that have arrived last.
 *
 * @param {AdminMessage} event
 */
function deliveriesOf({ deliveries = [], channel, accepted_at, account, type, test, scheduled_at }) {
  const unlessErased = { account, type, test, scheduled_at },
    rank = (/** @type {{status: string}} */ d) => (hasFailed(d) ? 0 : isPending(d) ? 1 : 2);
  return deliveries
    .map((d) => ({ channel, accepted_at, to: d.endpoint, ...(d.endpoint && unlessErased), ...d }))
    .sort((a, b) => rank(a) - rank(b));
}

/** @param {AdminMessage} message */
const detailsOf = (message) => [
  ["ID", message.id],
  ["To", message.endpoint_url ?? message.to],
  ["Endpoint", message.endpoint_url && viewLink(searchURL({ endpoint: message.to }), message.to)],
  ["Event", messageLink(message.event)],
  message.callback
    ? ["Callback for", messageLink(message.client_ref)]
    : ["Reference", message.client_ref && viewLink(referenceURL(message), message.client_ref)],
  ["Fallback of", messageLink(message.fallback_of)],
  ["Resend of", messageLink(message.resend_of)],
  ["Duplicate of", messageLink(message.duplicate_of)],
  ["API status", [message.status, message.hold_reason].filter(Boolean).join(", ")],
  ["Error code", message.error?.code],
  ["Waiting", isPending(message) && message.hold_cause],
  ["Priority", message.priority],
  [
    "Provider",
    message.provider?.concat(message.provider_assumed ? " (the account’s current default)" : ""),
  ],
  ["Provider’s ID", message.provider_id],
  ["Trace ID", message.trace_id],
  ["Accepted by", "node " + message.node],
  ["Scheduled for", message.scheduled_at && formatToSecond(message.scheduled_at)],
  ["Expires", message.expires_at ? formatToSecond(message.expires_at) : "never"],
  ...Object.entries(message.metadata ?? {}),
];
