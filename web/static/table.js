// The table of messages that the search, a message's page and an account's page share.
import { renderIfChanged, renderTag } from "../portal/components.js";
import { formatToSecond } from "../portal/status.js";
import { $, el, setAttr, setText, syncList } from "./dom.js";
import { formatCount, sumValues } from "./format.js";
import { channelLabels, channelNoun, fallbackInUse, isEvent, outcomeOf } from "./outcome.js";
import { accountLink, messageLink, messageURL, viewLink } from "./router.js";

export function describeChannel(message) {
  if (message.callback) return "Callback";
  return isEvent(message) ? "Event" : (channelLabels[message.channel] ?? message.channel);
}

/** titleOf names a message. Only an admin gets the subject of an email. */
export const titleOf = (message) =>
  message.title ?? message.type ?? describeChannel(message) + " message";

/** rowTitleOf returns what best tells a message from others, of the fields that the role gets. */
const rowTitleOf = (message) =>
  excerptOf(fallbackInUse(message) ?? message) ??
  message.title ??
  message.type ??
  message.client_ref ??
  (recipientOf(message) || message.id);

/** excerptOf returns the start of a message's text, which only development mode gives. */
const excerptOf = ({ text }) => text?.replace(/^(.{80}).+/su, "$1…").replace(/\s*\n\s*/g, " · ");

/** soleDelivery returns the delivery of an event that has just one, and any other message itself. */
const soleDelivery = (message) =>
  sumValues(message.delivery_summary?.counts) === 1 ? message.delivery_summary.worst : message;

/** recipientOf returns an address, a number of endpoints, or the host of a webhook's URL. */
export function recipientOf(message) {
  const { delivery_summary: summary, endpoint_url: url, to } = soleDelivery(message);
  if (summary)
    return `${formatCount(sumValues(summary.counts))}${summary.partial ? "+" : ""} endpoints`;
  return (url ?? to ?? "").replace(/^https?:\/\/([^/?#]*).*/i, "$1");
}

const columns = ["Message", "To", "Status", "Last response", "Account", "Created"];

/** renderMessages fills the table body with this ID. Rows are reused, and so keep the focus. */
export function renderMessages(id, messages) {
  const table = $(id).parentElement;
  renderIfChanged(table.createTHead(), columns, () => [
    el("tr", {}, ...columns.map((name) => el("th", { scope: "col" }, name))),
  ]);
  setAttr(table, "hidden", messages.length === 0);

  syncList(
    $(id),
    messages,
    (message) => message.id,
    createRow,
    (row, message) => {
      const outcome = outcomeOf(message);
      setText(row.querySelector("a"), rowTitleOf(message));
      setText(row.querySelector(".recipient"), recipientOf(message));
      renderTag(row.querySelector(".tag"), outcome);
      setText(row.querySelector(".response"), outcome.response);
      renderIfChanged(row.querySelector(".response + small"), [outcome.detail, outcome.resendID], () => [
        outcome.resendID
          ? viewLink(messageURL(outcome.resendID), outcome.detail || "Resent")
          : (outcome.detail ?? ""),
      ]);
    },
  );
}

function createRow(message) {
  const link = messageLink(message.id),
    { endpoint_url: url, to } = soleDelivery(message),
    fallback = message.fallback_message,
    notes = [
      describeChannel(message) + (fallback ? ", else " + channelNoun(fallback) : ""),
      message.priority === "critical" && "critical",
      message.fallback_of && "fallback",
      message.resend_of && "resend",
      message.test_event && "test",
      message.client_ref !== rowTitleOf(message) && message.client_ref,
    ],
    onclick = ({ target }) => !target.closest("a") && getSelection().isCollapsed && link.click();

  const cells = [
    [link, el("small", {}, notes.filter(Boolean).join(" · "))],
    // The ID tells endpoints on one host apart. Not every role may see the path or description.
    [el("span", { class: "recipient" }), el("small", {}, url && to)],
    [el("span", { class: "tag" })],
    [el("span", { class: "response" }), el("small")],
    [accountLink(message.account)],
    [el("time", { datetime: message.accepted_at }, formatToSecond(message.accepted_at))],
  ];
  return el("tr", { "data-id": message.id, onclick }, ...cells.map((c) => el("td", {}, ...c)));
}

/** foldFallbacks drops each fallback message whose first message is listed, and stands for it. */
export function foldFallbacks(messages) {
  const folded = new Set(messages.map((message) => message.fallback_message?.id));
  return messages.filter((message) => !folded.has(message.id));
}

const maxRequestsPerPage = 5;
// These filters can match a delivery without its event.
const statusFilters = ["status", "outcome", "failed_after"];
const deliveryFilters = [...statusFilters, "to", "endpoint", "host", "contains"];

/**
 * fetchMessages returns {data, cursor}: up to count rows, and where any further ones start. An event
 * stands for its deliveries, unless the filters look for those. A response can have few rows for
 * that reason, or because the server limits how long one request may search.
 */
export async function fetchMessages(admin, filters, count, signal) {
  const query = new URLSearchParams(filters),
    isFolded = !deliveryFilters.some((name) => query.has(name));
  let data = [],
    cursor;

  for (let i = 0; i < maxRequestsPerPage; i++) {
    query.set("limit", i === 0 ? count : 3 * count);
    const page = await admin.request("GET /messages", { query, signal }),
      rows = foldFallbacks(page.data).filter((message) => !isFolded || !message.event),
      last = page.data.at(-1);
    data = foldFallbacks([...data, ...rows]);
    cursor = page.next_cursor;

    // Deliveries sort next to their event, so skip the rest of them, however many there are.
    if (isFolded && last?.event < cursor && data.length < count) {
      try {
        data.push(await admin.request("GET /messages/:message", { path: [last.event], signal }));
        cursor = last.event;
      } catch {
        // Without the shortcut, a later page has the event.
      }
    }

    if (data.length > count) return { data: data.slice(0, count), cursor: data[count - 1].id };
    if (!cursor || data.length === count || (last && rows.length === page.data.length)) break;
    query.set("cursor", cursor);
  }
  return { data, cursor };
}

/** timeOfID returns the time at the start of a message ID (UUIDv7), plus offsetMs. */
const timeOfID = (id, offsetMs = 0) =>
  new Date(parseInt(id.replace("-", "").slice(0, 12), 16) + offsetMs).toISOString();

/**
 * searchMessages is like fetchMessages, but also finds a delivery by its event's reference. No one
 * query can, because only the event has the reference, and only the delivery a status and a host.
 */
export async function searchMessages(admin, query, count, signal) {
  const fetchPage = (filters) => fetchMessages(admin, filters, count, signal),
    { client_ref, contains, ...filters } = Object.fromEntries(query),
    { status, outcome, failed_after, host, channel = "webhook", ...shared } = filters,
    isByDelivery = status || outcome || failed_after || host;
  if (!(client_ref || contains) || !isByDelivery || channel !== "webhook")
    return fetchPage(query);

  const reference = client_ref ? { client_ref } : { contains },
    events = await fetchPage({ ...shared, channel, ...reference });

  const deliveryQueries = events.data.filter(isEvent).map(({ id, account, resend_of }) => ({
    ...filters,
    account,
    webhook_id: resend_of ?? id,
    accepted_after: timeOfID(id),
    accepted_before: timeOfID(id, 1),
  }));
  const pages = await Promise.all([query, ...deliveryQueries].map(fetchPage));

  // Below the highest cursor, the combined rows may have gaps.
  const cursor = [events, ...pages].reduce((max, p) => (p.cursor > max ? p.cursor : max), ""),
    byID = new Map(pages.flatMap((page) => page.data).map((row) => [row.id, row])),
    ids = [...byID.keys()].filter((id) => id >= cursor).sort((a, b) => b.localeCompare(a));
  return {
    data: ids.slice(0, count).map((id) => byID.get(id)),
    cursor: ids.length > count ? ids[count - 1] : cursor,
  };
}
