// @ts-check
// Converts between the form of the message search and the query parameters of GET /messages.
import { $ } from "./dom.js";

/** @param {string} id */
const field = (id) => /** @type {HTMLInputElement} */ ($(id));

// The ID of the form field for each query parameter.
const textFieldIDs = {
  account: "filter-account",
  channel: "filter-channel",
  host: "filter-host",
  type: "filter-type",
};
const timeFieldIDs = {
  accepted_after: "filter-after",
  accepted_before: "filter-before",
  failed_after: "filter-failed-after",
};

/** searchText returns what has been typed into the main field. */
export const searchText = () => field("filter-text").value.trim();

/**
 * filterForText infers the query parameter from the form of the search text.
 *
 * @param {string} text
 * @returns {Record<string, string>}
 */
function filterForText(text) {
  if (!text) return {};
  if (text.startsWith("ep_") && text.length === "ep_abcdefgh23456777".length)
    return { endpoint: text };
  if (text.startsWith("//")) return { contains: text }; // "//host", from a failing receiver's link
  return /^\+|@|^https?:/.test(text) ? { to: text } : { client_ref: text };
}

/** readFilters returns the query that the form stands for. */
export function readFilters() {
  const query = new URLSearchParams(filterForText(searchText())),
    status = field("filter-status").value;
  for (const [name, id] of Object.entries(textFieldIDs))
    if (field(id).value.trim()) query.set(name, field(id).value.trim());

  if (status.startsWith("outcome=")) query.set("outcome", status.replace("outcome=", ""));
  else if (status) query.set("status", status);

  for (const [name, id] of Object.entries(timeFieldIDs))
    if (field(id).value) query.set(name, new Date(field(id).value).toISOString());
  if (field("filter-callbacks").checked) query.set("callbacks", "true");
  if (query.get("channel") === "callbacks") {
    query.set("channel", "webhook");
    query.set("callbacks", "only");
  }
  return query;
}

/**
 * fillFilters is the inverse of readFilters.
 *
 * @param {URLSearchParams} query
 */
export function fillFilters(query) {
  const text = ["to", "client_ref", "endpoint", "contains"].find((name) => query.has(name));
  field("filter-text").value = text ? query.get(text) : "";
  field("filter-status").value = query.has("outcome")
    ? "outcome=" + query.get("outcome")
    : (query.get("status") ?? "");
  field("filter-callbacks").checked = query.get("callbacks") === "true";

  for (const [name, id] of Object.entries(textFieldIDs)) field(id).value = query.get(name) ?? "";
  if (query.get("callbacks") === "only") field("filter-channel").value = "callbacks";
  for (const [name, id] of Object.entries(timeFieldIDs))
    field(id).value = query.get(name) ? toDatetimeLocal(new Date(query.get(name))) : "";
  /** @type {HTMLDetailsElement} */ ($("filters")).open ||= query.size > (text ? 1 : 0);
}

/**
 * toDatetimeLocal formats a Date as the value of an <input type="datetime-local">.
 *
 * @param {Date} date
 */
const toDatetimeLocal = (date) =>
  new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

/**
 * fallbackQueries returns the searches to try, in order, if no reference or recipient matches
 * exactly. A reference without letters may be a phone number, which the server normalizes.
 *
 * @param {URLSearchParams} query
 */
export function fallbackQueries(query) {
  const text = query.get("client_ref") ?? query.get("to");
  if (!text) return [];
  const mayBePhoneNumber = query.has("client_ref") && !/\p{L}|^[1-9]\d*$/u.test(text);
  return (mayBePhoneNumber ? ["to", "contains"] : ["contains"]).map((name) => {
    const fallback = new URLSearchParams(query);
    fallback.delete("client_ref");
    fallback.delete("to");
    fallback.set(name, text);
    return fallback;
  });
}
