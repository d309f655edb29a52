// The paginated table of an endpoint's deliveries.
import { $, el, syncList, setAttr, setText, setVisible } from "../static/dom.js";
import { formatCount } from "../static/format.js";
import { notifyChanged, fetchEventTypes } from "./api.js";
import { renderTag } from "./components.js";
import { openDeliveryDialog, refreshDeliveryDialog } from "./delivery.js";
import { applyFilterFields, describeNoMatches, findDeliveries, offerEventTypes } from "./search.js";
import { eventName, formatToSecond, deliveryStatus } from "./status.js";

// A search by ID or type can take many requests, so its results are refreshed less often, unless
// they or the endpoint's counts can have changed.
const searchRefreshIntervalMs = 30_000;
const typingDelayMs = 400;

let endpointID;
let waitingCount;
let filter; // the result of applyFilterFields
let cursors = []; // the cursors of pages 2, 3, … up to the requested page; empty for page 1
let renderedPage; // {cursors, deliveries, nextCursor, fetchedAt, counts}

/** reset clears the table and switches it to another endpoint. */
export function reset(id) {
  [endpointID, cursors, renderedPage] = [id, [], undefined];
  $("filters").reset();
  filter = applyFilterFields();
  setVisible("filters", false);
  showPlaceholder("Loading…");
}

/** clear removes the rows. */
export function clear() {
  renderedPage = undefined;
  showPlaceholder("The deliveries could not be loaded.");
}

function showPlaceholder(text) {
  $("deliveries").replaceChildren();
  setText($("no-deliveries"), text);
  setVisible("filter-clear", false);
  setVisible("no-deliveries", true);
  setVisible("deliveries-table", false);
  setVisible("pagination", false);
}

/** load renders the requested page. health is the result of fetchHealth. */
export async function load(view, endpoint, health) {
  const catalog = await fetchEventTypes(),
    counts = [health.waiting.count, health.failed.count].join();
  const isSearchFresh =
    (filter?.id || filter?.type) &&
    renderedPage?.cursors === cursors &&
    renderedPage.counts === counts &&
    renderedPage.deliveries.every((delivery) => delivery.final) &&
    Date.now() - renderedPage.fetchedAt < searchRefreshIntervalMs;
  const page = isSearchFresh
    ? renderedPage
    : await findDeliveries(endpointID, cursors.at(-1), filter);
  if (!view.isCurrent()) return;
  renderedPage = { cursors, counts, fetchedAt: Date.now(), ...page };
  waitingCount = health.waiting.count;

  const listedTypes = page.deliveries.map((delivery) => delivery.type),
    hasDeliveries = filter || cursors.length || page.deliveries.length || page.nextCursor;
  offerEventTypes([...catalog.map((type) => type.name), ...listedTypes], catalog.length > 0);
  for (const id of ["filters", "resend"]) setVisible(id, hasDeliveries);

  renderPage();
  await refreshDeliveryDialog(endpoint);
}

function describeEmptyPage() {
  if (renderedPage.nextCursor) return "Nothing found so far. Select Older to search further back.";
  if (cursors.length) return `There are no older ${filter ? "matches" : "deliveries"}.`;
  if (filter?.status === "failed" && waitingCount)
    return "No event has failed for good. Select “Waiting” to see those that are still being tried.";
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

  syncList(
    $("deliveries"),
    deliveries,
    (delivery) => delivery.id,
    createRow,
    (row, delivery) => {
      const status = deliveryStatus(delivery);
      renderTag(row.querySelector(".tag"), status);
      setText(row.querySelector(".response"), status.response);
      setText(row.querySelector(".delivery-detail"), status.detail);
    },
  );
}

const createRow = (delivery) =>
  el(
    "tr",
    { onclick: () => openDeliveryDialog(delivery.id, renderedPage.deliveries, goToFirstPage) },
    el(
      "td",
      {},
      el("button", { class: "event", "aria-haspopup": "dialog" }, eventName(delivery)),
      delivery.resend_of ? el("small", {}, "resend") : null,
      delivery.test_event ? el("small", {}, "test") : null,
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
$("filter-clear").addEventListener("click", () => showOnly(""));

/** showOnly replaces all filters with one value of the status filter. */
export function showOnly(status) {
  $("filters").reset();
  $("filter-status").value = status;
  $("deliveries-title").focus({ preventScroll: true });
  if (status) $("deliveries-title").scrollIntoView();
  startSearch();
}
