// Renders the timeline of a message. The status page and the portal supply their own entries.
import { el } from "./dom.js";

/**
 * renderTimeline fills a list element with entries in chronological order, unless it already shows
 * exactly these entries. An entry is {at, title, detail, quote, kind}. quote is verbatim text
 * such as a response body, and kind is the CSS class "ok", "warn", "bad" or "upcoming".
 */
export function renderTimeline(list, entries, formatTimestamp) {
  const sorted = entries.toSorted((a, b) => new Date(a.at) - new Date(b.at));
  const fingerprint = JSON.stringify(sorted);
  if (list.dataset.fingerprint === fingerprint) return;
  list.dataset.fingerprint = fingerprint;

  list.replaceChildren(
    ...sorted.map((entry) =>
      el(
        "li",
        { class: entry.kind ?? "" },
        el("time", { datetime: entry.at, title: entry.at }, formatTimestamp(entry.at)),
        el(
          "span",
          {},
          entry.title,
          entry.detail ? el("small", {}, entry.detail) : null,
          entry.quote ? el("samp", {}, entry.quote) : null,
        ),
      ),
    ),
  );
}

/** scheduleEntries returns the entry for a message's send_at, unless the message ended earlier. */
export function scheduleEntries({ scheduled_at: at, failed_at: endedAt, final }) {
  const isUpcoming = new Date(at) > Date.now();
  if (!at || (final && isUpcoming) || new Date(endedAt) < new Date(at)) return [];
  return [{ at, title: "Scheduled to be sent", kind: isUpcoming ? "upcoming" : "" }];
}
