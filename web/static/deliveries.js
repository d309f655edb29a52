// The deliveries section of the status view: sent, failed and waiting messages of the whole
// cluster, and the time to send. The data is status.deliveries (monitor.Deliveries in Go).
import { renderTag } from "../portal/components.js";
import { $, el, setAttr, setText, setVisible, syncList } from "./dom.js";
import { formatCompact, formatCount, formatDuration, formatPercent } from "./format.js";

export const isChannelName = (name) =>
  ["email", "http", "sms", "webhook", "whatsapp"].includes(name);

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

/** renderDeliveries colors a channel only with the class that alertClassOf returns for its name. */
export function renderDeliveries(status, alertClassOf) {
  const { deliveries } = status,
    { last_hour: hour, last_minute: minute, waiting } = deliveries.total;
  setText(
    $("deliveries-scope"),
    (status.raft.members?.length > 1 ? "All nodes, last hour" : "Last hour") +
      (status.uptime_seconds < 3600
        ? ` (this node started counting ${formatDuration(status.uptime_seconds)} ago)`
        : ""),
  );

  const setMetric = (name, text, note) => {
    const tile = $("total-" + name);
    setText(tile.querySelector(".metric"), text);
    setText(tile.querySelector(".note"), note);
  };
  const inLastMinute = (count) => formatCount(count) + " in the last minute";
  setMetric("sent", formatCompact(hour.sent), inLastMinute(minute.sent));
  setMetric("failed", formatCompact(hour.failed), inLastMinute(minute.failed));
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
    (row, channel) => renderChannelRow(row, channel, deliveries, alertClassOf(channel.name)),
  );
}

function renderChannelRow(row, channel, accuracy, kind = "") {
  const [name, sent, failed, waiting, time] = row.children,
    hour = channel.last_hour,
    isCallbacks = channel.name === "callbacks",
    channelName = isCallbacks ? "webhook" : channel.name,
    queryFor = (status) => ({
      ...(isChannelName(channelName) && { channel: channelName }), // not for removed providers
      status,
      callbacks: isCallbacks || status === "queued",
    });

  renderTag(name.lastElementChild, { kind, label: kind && "Alert" });
  setCountCell(
    sent,
    formatCount(hour.sent),
    [
      hour.sent && formatCount(channel.last_minute.sent) + "/min",
      isCallbacks && "not in the totals",
    ]
      .filter(Boolean)
      .join("\n"),
  );
  setCountCell(
    failed,
    formatCount(hour.failed),
    describeFailureRate(hour),
    hour.failed && queryFor(hour.top_failure),
  );
  setCountCell(
    waiting,
    isCallbacks ? "–" : formatWaiting(channel.waiting.count, accuracy),
    isCallbacks ? "counted as webhook" : describeWaiting(channel.waiting),
    channel.waiting.count && queryFor("queued"),
  );
  setCountCell(time, formatMedian(hour), describeP99(hour));
}
