// The paginated table of an endpoint's deliveries, and the dialog with one delivery's details.
import { $, el, syncList, setAttr, setText, setVisible, showToast } from "../static/dom.js";
import { renderTimeline, scheduleEntries } from "../static/timeline.js";
import { formatCount, formatDuration } from "../static/format.js";
import { request, notifyChanged, fetchEventTypes } from "./api.js";
import { highlightSyntax, renderTag, indentJSON, onClick, renderIfChanged } from "./components.js";
import { applyFilterFields, describeNoMatches, findDeliveries, offerEventTypes } from "./search.js";
import { describeAttempt, actualAttempts, formatToSecond, deliveryStatus } from "./status.js";

// A search can take many requests, so final results are refreshed less often.
const searchRefreshIntervalMs = 30_000;
const typingDelayMs = 400;

let endpointID;
let filter; // the result of applyFilterFields
let cursors = []; // the cursors of pages 2, 3, … up to the requested page; empty for page 1
let renderedPage; // {cursors, deliveries, nextCursor, fetchedAt}
let endpointDisabled;
let dialogDeliveryID;

/** reset clears the table and switches it to another endpoint. */
export function reset(id) {
  [endpointID, cursors, renderedPage] = [id, [], undefined];
  $("filters").reset();
  filter = applyFilterFields();
  setVisible("filters", false);
  showPlaceholder("Loading…");
}

function showPlaceholder(text) {
  $("deliveries").replaceChildren();
  setText($("no-deliveries"), text);
  setVisible("filter-clear", false);
  setVisible("no-deliveries", true);
  setVisible("deliveries-table", false);
  setVisible("pagination", false);
}

/** load renders the requested page. It always returns the deliveries of the unfiltered first page. */
export async function load(view, endpoint) {
  endpointDisabled = endpoint.state === "disabled";
  const catalog = await fetchEventTypes();
  const firstPage = await findDeliveries(endpointID);
  if (!view.isCurrent()) return [];

  const isSearchFresh =
    filter &&
    renderedPage?.cursors === cursors &&
    renderedPage.deliveries.every((delivery) => delivery.final) &&
    Date.now() - renderedPage.fetchedAt < searchRefreshIntervalMs;
  if (!isSearchFresh) {
    const isFirstPage = !filter && cursors.length === 0;
    const page = isFirstPage ? firstPage : await findDeliveries(endpointID, cursors.at(-1), filter);
    if (!view.isCurrent()) return [];
    renderedPage = { ...page, cursors, fetchedAt: Date.now() };
  }

  const listedTypes = renderedPage.deliveries.map((delivery) => delivery.type);
  offerEventTypes([...catalog.map((type) => type.name), ...listedTypes], catalog.length > 0);
  setVisible("filters", filter || firstPage.deliveries.length > 0 || firstPage.nextCursor);

  renderPage();
  if ($("delivery-dialog").open) await loadDeliveryDetails();
  return firstPage.deliveries;
}

function describeEmptyPage() {
  if (renderedPage.nextCursor) return "Nothing found so far. Select Older to search further back.";
  if (cursors.length) return `There are no older ${filter ? "matches" : "deliveries"}.`;
  if (filter) return describeNoMatches(filter);
  return "No events yet. Each event will appear here with your server’s response.";
}

function renderPage() {
  const { deliveries, nextCursor } = renderedPage,
    pageIndex = renderedPage.cursors.length;
  setText($("no-deliveries"), describeEmptyPage());
  setVisible("filter-clear", filter && deliveries.length === 0);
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

/** eventName returns a delivery's event type, or else the end of its webhook-id. */
const eventName = ({ type, resend_of, id }) => type ?? "Webhook …" + (resend_of ?? id).slice(-8);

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

/** goToFirstPage shows the newest deliveries that match the filter. */
export const goToFirstPage = () => goToPage([]);

let typingTimer;

function startSearch() {
  clearTimeout(typingTimer);
  filter = applyFilterFields();
  showPlaceholder("Searching…");
  goToFirstPage();
}
$("filters").addEventListener("input", () => {
  clearTimeout(typingTimer);
  typingTimer = setTimeout(startSearch, typingDelayMs);
});
$("filters").addEventListener("submit", (event) => event.preventDefault());
$("filter-clear").addEventListener("click", () => {
  $("filters").reset();
  $("deliveries-title").focus({ preventScroll: true });
  startSearch();
});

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
    body ? highlightSyntax(indentJSON(body)) : [explainMissingBody(delivery)],
  );
}

/** explainMissingBody says why there is no body. The server withholds it until it is due. */
const explainMissingBody = (delivery) =>
  delivery.status === "scheduled"
    ? "The request body is hidden until the scheduled time."
    : "The request body is not available.";

function renderDeliveryDetails(delivery) {
  const canResend = delivery.final && delivery.status !== "canceled";
  const status = deliveryStatus(delivery);
  setText($("delivery-id"), delivery.id);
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
    ...scheduleEntries(delivery),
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
  if (!delivery.final && delivery.next_attempt_at && delivery.status !== "scheduled")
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
