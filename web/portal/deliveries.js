// The paginated table of an endpoint's deliveries, and the dialog with one delivery's details.
import { $, el, syncList, setAttr, setText, setVisible, showToast } from "../static/dom.js";
import { renderTimeline } from "../static/timeline.js";
import { formatCount, formatDuration } from "../static/format.js";
import { request, notifyChanged, fetchDeliveries } from "./api.js";
import { highlightSyntax, renderTag, indentJSON, onClick, renderIfChanged } from "./components.js";
import { describeAttempt, actualAttempts, formatToSecond, deliveryStatus } from "./status.js";

const pageSize = 15;

let endpointID;
let cursors = []; // the cursors of pages 2, 3, … up to the requested page; empty for page 1
let renderedPage; // {cursors, deliveries, nextCursor}
let endpointDisabled;
let dialogDeliveryID;

/** reset clears the table and switches it to another endpoint. */
export function reset(id) {
  [endpointID, cursors, renderedPage] = [id, [], undefined];
  $("deliveries").replaceChildren();
  setText($("no-deliveries"), "Loading…");
  setVisible("no-deliveries", true);
  setVisible("deliveries-table", false);
  setVisible("pagination", false);
}

/** load renders the requested page. It always returns the deliveries of the first page. */
export async function load(view, endpoint) {
  endpointDisabled = endpoint.state === "disabled";
  const requestedCursors = cursors;
  const firstPage = await fetchPage("", view);
  const page = requestedCursors.length ? await fetchPage(requestedCursors.at(-1), view) : firstPage;
  if (!view.isCurrent()) return [];
  renderedPage = { cursors: requestedCursors, deliveries: page.data, nextCursor: page.next_cursor };
  renderPage();
  if ($("delivery-dialog").open) await loadDeliveryDetails();
  return firstPage.data;
}

/**
 * fetchPage follows the cursor past empty pages. A page can be empty although older deliveries
 * exist, because the server limits how long one request may search.
 */
async function fetchPage(cursor, view) {
  let page = await fetchDeliveries(endpointID, pageSize, cursor);
  while (page.has_more && page.data.length === 0 && view.isCurrent()) {
    page = await fetchDeliveries(endpointID, pageSize, page.next_cursor);
  }
  return page;
}

function renderPage() {
  const { deliveries, nextCursor } = renderedPage,
    pageIndex = renderedPage.cursors.length;
  setText(
    $("no-deliveries"),
    pageIndex
      ? "There are no older deliveries."
      : "No events yet. Each event will appear here with your server’s response.",
  );
  setVisible("no-deliveries", deliveries.length === 0);
  setVisible("deliveries-table", deliveries.length > 0);
  setVisible("pagination", pageIndex > 0 || nextCursor);
  setText($("page-number"), "Page " + formatCount(pageIndex + 1));
  setAttr($("newer"), "aria-disabled", String(pageIndex === 0));
  setAttr($("older"), "aria-disabled", String(!nextCursor));
  setAttr($("deliveries-table"), "aria-busy", false);
  const resentIDs = new Set(deliveries.map((delivery) => delivery.resend_of));
  syncList(
    $("deliveries"),
    deliveries,
    (delivery) => delivery.id,
    createRow,
    (row, delivery) => {
      const status = deliveryStatus(delivery);
      const resentNote =
        status.kind !== "ok" && resentIDs.has(delivery.event ?? delivery.id) ? "resent later" : "";
      renderTag(row.querySelector(".tag"), status);
      setText(row.querySelector(".response"), status.response);
      // Capitalize resentNote if it comes first.
      setText(
        row.querySelector(".delivery-detail"),
        [status.detail, resentNote].filter(Boolean).join(", ").replace(/^r/, "R"),
      );
    },
  );
}

const eventName = (delivery) => delivery.type ?? "Webhook";

const createRow = (delivery) =>
  el(
    "tr",
    { onclick: () => openDeliveryDialog(delivery.id) },
    el(
      "td",
      {},
      el("button", { class: "event", "aria-haspopup": "dialog" }, eventName(delivery)),
      delivery.resend_of ? el("small", {}, "resent") : null,
    ),
    el("td", {}, el("span", { class: "tag" })),
    el("td", {}, el("span", { class: "response" }), el("small", { class: "delivery-detail" })),
    el(
      "td",
      {},
      el("time", { datetime: delivery.accepted_at }, formatToSecond(delivery.accepted_at)),
    ),
  );

function goToPage(pageCursors) {
  cursors = pageCursors;
  setAttr($("deliveries-table"), "aria-busy", "true");
  notifyChanged();
}
$("older").addEventListener(
  "click",
  () => renderedPage.nextCursor && goToPage([...renderedPage.cursors, renderedPage.nextCursor]),
);
$("newer").addEventListener(
  "click",
  () => renderedPage.cursors.length && goToPage(renderedPage.cursors.slice(0, -1)),
);

/** goToFirstPage shows the newest deliveries, which include any that were just resent. */
export const goToFirstPage = () => goToPage([]);

function openDeliveryDialog(id) {
  dialogDeliveryID = id;
  renderDeliveryDetails(renderedPage.deliveries.find((delivery) => delivery.id === id));
  setText($("delivery-error"), "");
  setVisible("request-headers", false);
  renderIfChanged($("request-body"), "", () => ["Loading…"]);
  $("delivery-dialog").showModal();
  loadDeliveryDetails().catch((error) => setText($("delivery-error"), error.message));
}

async function loadDeliveryDetails() {
  const id = dialogDeliveryID;
  const {
    message: delivery,
    webhook_id: webhookID,
    body,
  } = await request("GET", `/endpoints/${endpointID}/deliveries/${id}`);
  if (id !== dialogDeliveryID) return;
  renderDeliveryDetails(delivery);
  setText(
    $("request-headers"),
    "webhook-id: " + webhookID + (delivery.type ? "\nforebay-event-type: " + delivery.type : ""),
  );
  setVisible("request-headers", true);
  renderIfChanged($("request-body"), id, () =>
    body ? highlightSyntax(indentJSON(body)) : ["The request body is not available."],
  );
}

function renderDeliveryDetails(delivery) {
  const canResend = delivery.final && delivery.status !== "canceled";
  const status = deliveryStatus(delivery);
  setText($("delivery-title"), eventName(delivery));
  renderTag($("delivery-state"), status);
  setText(
    $("delivery-summary"),
    status.summary +
      (canResend && endpointDisabled ? " To resend it, enable the endpoint." : ""),
  );
  setVisible("delivery-resend", canResend && !endpointDisabled);
  renderTimeline($("timeline"), timelineEntries(delivery, status), formatToSecond);
}

function timelineEntries(delivery, status) {
  const entries = [
    { at: delivery.accepted_at, title: delivery.resend_of ? "Resend requested" : "Event created" },
  ];
  for (const attempt of actualAttempts(delivery)) {
    entries.push({
      at: attempt.at,
      title: describeAttempt(attempt, delivery.error),
      quote: attempt.response,
      kind: attempt.outcome === "sent" ? "ok" : "bad",
      detail: `Attempt ${attempt.n}, ${formatDuration(attempt.duration_ms / 1000)}`,
    });
  }
  if (delivery.failed_at)
    entries.push({
      at: delivery.failed_at,
      title: status.label === "Missed" ? "Not sent" : "No more retries",
    });
  if (!delivery.final && delivery.next_attempt_at)
    entries.push({ at: delivery.next_attempt_at, title: "Next attempt", kind: "upcoming" });
  return entries;
}

onClick(
  "delivery-resend",
  async () => {
    await request("POST", `/messages/${dialogDeliveryID}/resend`);
    $("delivery-dialog").close();
    showToast("The event is being resent as a new delivery.");
    goToFirstPage();
  },
  "delivery-error",
);
