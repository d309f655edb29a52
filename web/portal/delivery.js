// @ts-check
// The dialog with one delivery's details, from which the customer can resend the event.
import { $, confirmAction, setText, setVisible, showToast } from "../static/dom.js";
import { formatDuration } from "../static/format.js";
import { Latest } from "../static/latest.js";
import { renderTimeline, scheduleEntries } from "../static/timeline.js";
import { request } from "./api.js";
import { highlightSyntax, indentJSON, onClick, renderIfChanged, renderTag } from "./components.js";
import {
  actualAttempts,
  deliveryStatus,
  describeAttempt,
  eventName,
  formatToSecond,
  ownStatus,
} from "./status.js";

/** @import { Message, Endpoint, EndpointDelivery, Attempt } from "../api" */

const dialog = /** @type {HTMLDialogElement} */ ($("delivery-dialog"));
const loads = new Latest();

/** @type {Endpoint} */
let endpoint;
/** @type {Message} The delivery in the dialog. */
let shown;
/** @type {() => void} */
let onResent;

/**
 * openDeliveryDialog shows one of the listed deliveries at once, and then loads its request.
 *
 * @param {string} id
 * @param {Message[]} listed
 * @param {() => void} afterResend
 */
export function openDeliveryDialog(id, listed, afterResend) {
  onResent = afterResend;
  renderDelivery(listed.find((delivery) => delivery.id === id));
  setVisible("request-headers", false);
  renderIfChanged($("request-body"), "", () => ["Loading…"]);
  setText($("delivery-error"), "");
  dialog.showModal();
  load(id);
}

/**
 * refreshDeliveryDialog must be called whenever the endpoint on screen has been loaded.
 *
 * @param {Endpoint} current
 */
export async function refreshDeliveryDialog(current) {
  endpoint = current;
  if (dialog.open && !loads.isBusy) await load(shown.id);
}

/**
 * @param {string} id
 * @returns {Promise<EndpointDelivery>}
 */
const fetchDelivery = (id) => request("GET", `/endpoints/${endpoint.id}/deliveries/${id}`);

/** @param {string} id */
const load = (id) =>
  loads.run(
    () => fetchDelivery(id),
    renderWithRequest,
    (error) => setText($("delivery-error"), error.message),
  );

/** @param {EndpointDelivery} response */
function renderWithRequest({ message: delivery, webhook_id: webhookID, body }) {
  renderDelivery(delivery);
  setText(
    $("request-headers"),
    "webhook-id: " + webhookID + (delivery.type ? "\nforebay-event-type: " + delivery.type : ""),
  );
  setVisible("request-headers", true);

  // The server withholds the body until it is due.
  const missingBody =
    delivery.status === "scheduled"
      ? "The request body is hidden until the scheduled time."
      : "The request body is not available.";
  renderIfChanged($("request-body"), [delivery.id, Boolean(body)], () =>
    body ? highlightSyntax(indentJSON(body)) : [missingBody],
  );
  if (!body) setVisible("delivery-resend", false);
}

/** @param {Message} delivery */
function renderDelivery(delivery) {
  shown = delivery;
  const status = deliveryStatus(delivery),
    canResend = delivery.final && delivery.status !== "canceled" && !delivery.test_event,
    isDisabled = endpoint.state === "disabled";

  setText($("delivery-id"), delivery.id);
  setText($("delivery-title"), eventName(delivery) + (delivery.test_event ? " (test)" : ""));
  renderTag($("delivery-state"), status);
  setText(
    $("delivery-summary"),
    status.summary + (canResend && isDisabled ? " To resend it, enable the endpoint." : ""),
  );
  setVisible("delivery-resend", canResend && !isDisabled);
  setVisible("delivery-show-resend", delivery.resend);
  renderTimeline($("timeline"), timelineEntries(delivery), formatToSecond);
}

/** @param {Message} delivery */
function timelineEntries(delivery) {
  const isRetryDue = !delivery.final && delivery.status !== "scheduled";
  return [
    { at: delivery.accepted_at, title: delivery.resend_of ? "Resend requested" : "Event created" },
    ...scheduleEntries(/** @type {Required<Message>} */ (delivery)),
    ...actualAttempts(delivery).map((/** @type {Attempt} */ attempt) => ({
      at: attempt.at,
      title: describeAttempt(attempt, delivery.error),
      quote: attempt.response,
      kind: attempt.outcome === "sent" ? "ok" : "bad",
      detail: `Attempt ${attempt.n}, ${formatDuration(attempt.duration_ms / 1000)}`,
    })),
    {
      at: delivery.failed_at,
      title: ownStatus(delivery).label === "Missed" ? "Not sent" : "No more retries",
    },
    { at: isRetryDue && delivery.next_attempt_at, title: "Next attempt", kind: "upcoming" },
  ].filter((entry) => entry.at);
}

/**
 * describeDuplicateRisk returns why a resend would be a duplicate, or "".
 *
 * @param {Message} delivery
 */
function describeDuplicateRisk(delivery) {
  if (deliveryStatus(delivery).kind === "ok" || delivery.original_arrived)
    return "Your server has already received this event.";
  return delivery.resend?.outcome === "pending" ? "A resend of this event is on its way." : "";
}

async function resend() {
  const { id } = shown,
    risk = describeDuplicateRisk((await fetchDelivery(id)).message), // another tab may have resent it
    question = `${risk} It gets the event once more, with the same webhook-id header.`;
  if (!dialog.open || shown.id !== id) return;
  if (risk && !(await confirmAction("Send this event again?", question, "Send again"))) return;

  await request("POST", `/messages/${id}/resend`);
  if (shown.id === id) dialog.close();
  showToast("The event is being resent as a new delivery.");
  onResent();
}

onClick("delivery-resend", resend, "delivery-error");
onClick("delivery-show-resend", async () => {
  await load(shown.resend.id);
  $("delivery-title").focus();
});
dialog.addEventListener("close", () => dialog.open || loads.cancel());
