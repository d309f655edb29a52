// The deliveries section of the status view: sent, failed and waiting messages of the whole
// cluster, and the time to send. The data is status.deliveries (monitor.Deliveries in Go).
import { renderTag } from "../portal/components.js";
import { $, el, setAttr, setText, setVisible, syncList } from "./dom.js";
import { formatCompact, formatCount, formatDuration, formatPercent } from "./format.js";

const isChannelName = (name) =>
  ["email", "http", "sms", "webhook", "whatsapp"].includes(name);

/** markBound marks a formatted number as a lower bound if isPartial. */
export const markBound = (text, isPartial) => (isPartial ? "≥\u00a0" : "") + text;

/** isPartial reports whether deliveries.hour or deliveries.minute has only lower bounds. */
export const isPartial = (period) => Boolean(period?.uncounted_nodes);

/** queryForFailed selects the messages that a channel's count of failures covers. */
export const queryForFailed = (channel, deliveries) =>
  isChannelName(channel) && { channel, failed_after: deliveries.hour?.start, callbacks: false };

/**
 * formatWaiting formats a number of waiting messages, given its accuracy ({uncounted, estimated}).
 * The result is "0" only if it is known that nothing waits.
 */
export function formatWaiting(count, accuracy, format = formatCount) {
  const qualifier = accuracy.uncounted ? "≥\u00a0" : accuracy.estimated ? "≈\u00a0" : "";
  return qualifier && count === 0 ? "unknown" : qualifier + format(count);
}

/** describeAccuracy explains why numbers of waiting messages are not exact, or returns "". */
export function describeAccuracy(accuracy) {
  if (accuracy.uncounted)
    return `The messages of ${accuracy.uncounted.join(" and ")} cannot be counted now, so more may be waiting.`;
  return accuracy.estimated
    ? "The queues are too large to count continuously. Waiting messages are estimated, and small backlogs can be missed."
    : "";
}

/** describeWaiting says how long and where messages are waiting. */
export const describeWaiting = (waiting) =>
  [
    waiting.oldest_seconds >= 1 && "oldest " + formatDuration(waiting.oldest_seconds),
    waiting.in_wal && formatCount(waiting.in_wal) + " in the WAL",
    waiting.scheduled && `plus ${formatCount(waiting.scheduled)} scheduled`,
  ]
    .filter(Boolean)
    .join("\n");

/** createCountCell returns a table cell for setCountCell. Phones show label above the count. */
export const createCountCell = (label) =>
  el("td", { class: "numeric", "data-label": label }, el("a", { "data-view": true }), el("small"));

/** setCountCell shows a count and a note. If query is set, the count links to those messages. */
export function setCountCell(cell, text, note, query) {
  const [link, small] = cell.children;
  setText(link, text);
  setAttr(link, "href", query ? "messages?" + new URLSearchParams(query) : false);
  setText(small, note);
}

const formatMedian = ({ time_to_send: times }) => (times.p50 ? formatDuration(times.p50) : "–");
const describeP99 = ({ time_to_send: times }) =>
  times.p99 ? "99 % within " + formatDuration(times.p99) : "";
const describeFailureRate = ({ sent, failed, top_failure: status }) =>
  failed
    ? formatPercent(failed / (sent + failed)) + (status === "failed" ? "" : ", mostly " + status)
    : "";

/** describeTimeToSend leads with the highest priority, so that a campaign hides no login codes. */
function describeTimeToSend({ total, priorities = [] }) {
  const [first, ...others] = priorities.filter((priority) => priority.last_hour.sent),
    { name = "", last_hour: hour } = others.length ? first : total;
  const notes = [
    hour.sent ? `${name} median; ${describeP99(hour)}`.trim() : "",
    ...others.map((p) => `${p.name} ${formatMedian(p.last_hour)}; ${describeP99(p.last_hour)}`),
  ];
  return [formatMedian(hour), notes.join("\n")];
}

function describeUncountedNodes(hour) {
  if (!isPartial(hour)) return "";
  const nodes = hour.uncounted_nodes,
    names = (nodes.length > 1 ? "nodes " : "node ") + nodes.join(", ");
  return `. ≥ marks a lower bound: some counts of ${names} are missing.`;
}

/** renderDeliveries colors a channel only with the tag that tagOf returns for it. */
export function renderDeliveries(status, tagOf) {
  const { deliveries } = status,
    { last_hour: hour, last_minute: minute, waiting } = deliveries.total;
  const scope = status.raft.members?.length > 1 ? "All nodes, last hour" : "Last hour";
  setText($("deliveries-scope"), scope + describeUncountedNodes(deliveries.hour));

  const setMetric = (name, text, note) => {
    const tile = $("total-" + name);
    setText(tile.querySelector(".metric"), text);
    setText(tile.querySelector(".note"), note);
  };
  for (const name of ["sent", "failed"]) {
    setMetric(
      name,
      markBound(formatCompact(hour[name]), isPartial(deliveries.hour)),
      markBound(formatCount(minute[name]), isPartial(deliveries.minute)) + " in the last minute",
    );
  }
  setMetric(
    "waiting",
    formatWaiting(waiting.count, deliveries, formatCompact),
    describeWaiting(waiting),
  );
  setMetric("time", ...describeTimeToSend(deliveries));
  setText($("deliveries-accuracy"), describeAccuracy(deliveries));

  const rows = deliveries.channels.concat(
    deliveries.callbacks ? { ...deliveries.callbacks, name: "callbacks" } : [],
  );
  setVisible("deliveries-table", rows.length);
  syncList(
    $("deliveries"),
    rows,
    (channel) => channel.name,
    (channel) =>
      el(
        "tr",
        {},
        el("th", { scope: "row" }, channel.name, " ", el("span")),
        ...["Sent", "Failed", "Waiting now", "Time to send"].map(createCountCell),
      ),
    (row, channel) => renderChannelRow(row, channel, deliveries, tagOf(channel)),
  );
}

function renderChannelRow(row, channel, deliveries, tag) {
  const [name, sent, failed, waiting, time] = row.children,
    hour = channel.last_hour,
    isCallbacks = channel.name === "callbacks",
    formatIn = (period, count) => markBound(formatCount(count), isPartial(period));

  renderTag(name.lastElementChild, tag);
  setCountCell(
    sent,
    formatIn(deliveries.hour, hour.sent),
    [
      hour.sent && formatIn(deliveries.minute, channel.last_minute.sent) + "/min",
      isCallbacks && "not in the totals",
    ]
      .filter(Boolean)
      .join("\n"),
  );
  setCountCell(
    failed,
    formatIn(deliveries.hour, hour.failed),
    describeFailureRate(hour),
    hour.failed &&
      (isCallbacks
        ? { ...queryForFailed("webhook", deliveries), callbacks: "only" }
        : queryForFailed(channel.name, deliveries)),
  );
  setCountCell(
    waiting,
    isCallbacks ? "–" : formatWaiting(channel.waiting.count, deliveries),
    isCallbacks ? "counted as webhook" : describeWaiting(channel.waiting),
    channel.waiting.count &&
      isChannelName(channel.name) && { channel: channel.name, outcome: "waiting", callbacks: true },
  );
  setCountCell(time, formatMedian(hour), describeP99(hour));
}
