// The filters above the table of deliveries, and the requests that find the matching deliveries.
import { $, el, setAttr, setVisible, syncList } from "../static/dom.js";
import { request } from "./api.js";

const pageSize = 15;
// A search stops after this many rounds of requests, which count against the account's rate limit.
// The customer can then continue with the next page.
const maxSearchRounds = 5;
const maxClockSkewMs = 3600_000; // between the nodes that accept an event and a resend of the event

const idPattern = /^(test_)?[\da-f]{8}-[\da-f]{4}-7[\da-f]{3}-[\da-f]{4}-[\da-f]{12}$/;
const eventTypePattern = /^[\w-]+(\.[\w-]+)*$/;

const offeredTypes = new Set();

/** offerEventTypes adds names to the type filter, which is a text field if there is no catalog. */
export function offerEventTypes(names, hasCatalog) {
  for (const name of ["", ...names]) offeredTypes.add(name ?? "");
  const createOption = (name) => el("option", { value: name }, name || "All event types");
  syncList($("filter-type"), [...offeredTypes].sort(), (name) => name, createOption);
  setVisible("filter-type", hasCatalog);
  setVisible("filter-type-text", !hasCatalog);
}

/**
 * applyFilterFields returns {id} or {status, type}, or undefined if no filter is set. While there
 * is an ID, the function disables the other fields, so that they cannot hide the event.
 */
export function applyFilterFields() {
  const id = $("filter-id").value.trim().toLowerCase(),
    status = $("filter-status").value,
    type = $("filter-type").value || $("filter-type-text").value.trim();
  for (const field of ["filter-status", "filter-type", "filter-type-text"])
    setAttr($(field), "disabled", id !== "");
  if (id) return { id };
  return status || type ? { status, type } : undefined;
}

/** describeInvalidFilter explains why no delivery can match a filter, or returns "". */
function describeInvalidFilter({ id, type }) {
  if (id && !idPattern.test(id))
    return "Enter a complete webhook-id or delivery ID. IDs inside a payload are not searched.";
  if (type && !eventTypePattern.test(type)) return "Enter the full name of one event type.";
  return "";
}

/** describeNoMatches returns the text for a search that has ended without any result. */
export const describeNoMatches = (filter) =>
  describeInvalidFilter(filter) ||
  (filter.id ? "This endpoint has no delivery with this ID." : "No deliveries match the filters.");

/**
 * findDeliveries returns one page of the deliveries that match filter, as {deliveries, nextCursor}.
 * It combines several responses, because the server limits how long one request may search.
 */
export async function findDeliveries(endpointID, cursor = "", filter = {}) {
  if (describeInvalidFilter(filter)) return { deliveries: [] };

  let query;
  if (filter.id) {
    const id = filter.id.replace("test_", ""),
      found = await fetchByDeliveryID(endpointID, id);
    if (found && found.webhook_id !== id) return { deliveries: [found.message] };
    // An ID starts with its creation time (UUIDv7), so older deliveries need not be searched.
    const createdAt = Math.min(parseInt(id.replace("-", "").slice(0, 12), 16), Date.now());
    const since = new Date(createdAt - maxClockSkewMs).toISOString();
    query = { webhook_id: id, accepted_after: since };
  } else {
    const { status = "", type = "" } = filter;
    query = ["waiting", "failed"].includes(status) ? { outcome: status, type } : { status, type };
  }

  const deliveries = [];
  // The unfiltered list is polled often, so it settles for a page that is not full.
  const wantedCount = Object.keys(filter).length ? pageSize : 1;
  for (let round = 0; round < maxSearchRounds && deliveries.length < wantedCount; round++) {
    const parameters = { endpoint: endpointID, limit: pageSize, cursor, ...query };
    let page;
    try {
      page = await request("GET", "/messages?" + new URLSearchParams(parameters));
    } catch (error) {
      if (error.status === 429 && round > 0) break; // starting over would hit the limit again
      throw error;
    }
    deliveries.push(...page.data);
    cursor = page.next_cursor;
    if (!cursor) break;
  }

  if (deliveries.length > pageSize) cursor = deliveries[pageSize - 1].id;
  return { deliveries: deliveries.slice(0, pageSize), nextCursor: cursor };
}

async function fetchByDeliveryID(endpointID, id) {
  try {
    return await request("GET", `/endpoints/${endpointID}/deliveries/${id}`);
  } catch (error) {
    if (error.status === 404) return undefined;
    throw error;
  }
}
