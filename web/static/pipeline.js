// @ts-check
// The node view's pipeline, and the panels of its stages: intake, WAL and store.
import { indexBreakerStates } from "./breakers.js";
import { explainCause } from "./causes.js";
import { $, el, setText, setVisible, syncDescriptionList, syncList } from "./dom.js";
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatDateTime,
  formatDuration,
  formatElapsed,
  formatPercent,
  formatRate,
  pluralize,
  sumValues,
} from "./format.js";

/** @import { Provider, Status, Store } from "../status.js" */

const priorities = ["critical", "high", "normal", "low"];
const quantiles = /** @type {const} */ (["p50", "p90", "p99"]);

/** @param {Store} store */
const describeOutage = (store) => (store.read_only ? "read-only" : "down");

/**
 * renderPipeline shows a headline metric for each stage: intake, WAL, store and delivery.
 *
 * @param {Status} status
 */
export function renderPipeline(status) {
  const backlog = sumValues(status.wal.backlog),
    rejectedRate = status.intake.rejected_rate;
  setText($("intake-rate"), formatRate(status.intake.rate));
  setText(
    $("intake-note"),
    rejectedRate >= 0.05
      ? `${formatRate(rejectedRate)}/s rejected`
      : status.intake.latency.p99 > 0
        ? `p99 latency: ${formatDuration(status.intake.latency.p99)}`
        : `${formatCount(status.intake.accepted_total)} since startup`,
  );
  $("stage-intake").classList.toggle("warning", rejectedRate >= 0.05);

  setText($("wal-backlog"), formatCompact(backlog));
  setText(
    $("wal-note"),
    backlog === 0
      ? "empty"
      : `oldest: ${formatDuration(status.wal.oldest_age_seconds)}` +
          (status.wal.backpressure ? "; backpressure is active" : ""),
  );
  // The gauge is full at buffer.capacity. The square root makes a small backlog visible.
  const fillRatio = status.wal.capacity ? Math.min(1, Math.sqrt(backlog / status.wal.capacity)) : 0;
  setVisible("water", backlog > 0);
  $("water-level").style.transform = `translateY(${(98 - 88 * fillRatio).toFixed(1)}px)`;

  setText($("store-rate"), formatRate(status.store.rate));
  setText(
    $("store-note"),
    status.store.up && status.store.batch_size === 0
      ? "nothing stored yet"
      : status.store.up
        ? `batch of ${formatCount(status.store.batch_size)}` +
          (status.store.latency.p50 > 0 ? ` in ${formatDuration(status.store.latency.p50)}` : "")
        : (status.store.waiting_for_cluster
            ? "awaiting the cluster"
            : "database " + describeOutage(status.store)) +
          (status.store.down_since
            ? " for " + formatElapsed(status.store.down_since, status.at)
            : ""),
  );
  $("stage-store").classList.toggle("down", !status.store.up);

  const providers = status.channels ?? [],
    breakerStateOf = indexBreakerStates(status),
    blocked = providers.filter((provider) => breakerStateOf(provider) !== "closed"),
    blockedMessages = blocked.reduce((sum, provider) => sum + provider.queued, 0),
    delayedWebhooks = status.webhooks?.backlog?.messages;
  const describe = (/** @type {Provider[]} */ list) =>
    list.length > 3
      ? formatCount(list.filter(({ name }) => name !== "webhook").length) + " providers"
      : list.map(({ name }) => name).join(", ");

  setText($("delivery-rate"), formatRate(sumValues(providers.map((provider) => provider.rate))));
  setText(
    $("delivery-note"),
    blocked.length
      ? (blockedMessages
          ? pluralize(blockedMessages, "message waiting", "messages waiting")
          : "waiting") +
          " for " +
          describe(blocked)
      : delayedWebhooks
        ? pluralize(delayedWebhooks, "webhook delayed", "webhooks delayed")
        : describe(providers) || "no channels enabled",
  );
  $("stage-delivery").classList.toggle("warning", blocked.length > 0);
}

/** @param {Status} status */
export function renderIntake(status) {
  const rejections = Object.entries(status.intake.rejected ?? {}).sort((a, b) => b[1] - a[1]);
  syncDescriptionList($("intake"), [
    ["Accepted since startup", formatCount(status.intake.accepted_total)],
    ...quantiles.map((quantile) => [
      "Latency, " + quantile,
      status.intake.latency[quantile] > 0 ? formatDuration(status.intake.latency[quantile]) : "–",
    ]),
    ["Recent 5xx error rate", formatPercent(status.intake.error_rate)],
    ...rejections.slice(0, 6).map(([code, count]) => ["Rejected: " + code, formatCount(count)]),
  ]);
}

/** @param {string} priority */
const createPriorityRow = (priority) =>
  el(
    "tr",
    {},
    el("td", {}, priority),
    el("td", {}, el("span", { class: "meter" }, el("span", { class: "c-" + priority }))),
    el("td", { class: "numeric" }),
  );

/** @param {Status} status */
export function renderBacklog(status) {
  const total = sumValues(status.wal.backlog);
  /** @type {(row: Element, priority: string) => void} */
  const renderRow = (row, priority) => {
    const count = status.wal.backlog[priority] ?? 0,
      bar = /** @type {HTMLElement} */ (row.querySelector(".meter > span"));
    bar.style.transform = `scaleX(${total ? count / total : 0})`;
    setText(row.children[2], formatCount(count));
  };
  syncList($("priorities"), priorities, String, createPriorityRow, renderRow);

  const countedBytes = status.wal.disk_bytes - (status.wal.exempt_bytes ?? 0);
  const keyBytes = status.wal.disk_usage?.idempotency_keys;
  syncDescriptionList($("wal-details"), [
    ["Age of oldest message", total ? formatDuration(status.wal.oldest_age_seconds) : "–"],
    [
      status.wal.exempt_bytes ? "WAL size without keys" : "WAL size",
      status.wal.disk_limit_bytes
        ? `${formatBytes(countedBytes)} of ${formatBytes(status.wal.disk_limit_bytes)}`
        : formatBytes(countedBytes),
    ],
    [
      "Waiting to be stored",
      status.wal.disk_usage ? formatBytes(status.wal.disk_usage.waiting) : "",
    ],
    [
      "Stored but retained",
      status.wal.disk_usage?.retained ? formatBytes(status.wal.disk_usage.retained) : "",
    ],
    [
      "Replicas of other nodes",
      status.wal.disk_usage?.replicas ? formatBytes(status.wal.disk_usage.replicas) : "",
    ],
    [
      "Deleted, not yet reclaimed",
      status.wal.disk_usage ? formatBytes(status.wal.disk_usage.deleted) : "",
    ],
    ["Idempotency keys", keyBytes ? formatBytes(keyBytes) : ""],
    ["Free disk space", status.wal.free_bytes ? formatBytes(status.wal.free_bytes) : ""],
    ["Last verified", status.wal.verified_at ? formatDateTime(status.wal.verified_at) : ""],
    [
      "Append latency, p99",
      status.wal.append_latency.p99 > 0 ? formatDuration(status.wal.append_latency.p99) : "–",
    ],
  ]);
}

/** @param {Status} status */
export function renderStore(status) {
  const pool = status.store.pool,
    cause = explainCause(status.store.down_since ? status.store.detail : "");
  const isWaiting = status.store.waiting_for_cluster,
    outage = describeOutage(status.store);
  syncDescriptionList($("store"), [
    ["Type", status.store.kind === "postgres" ? "PostgreSQL" : "embedded"],
    ["State", status.store.up ? "up" : isWaiting ? "waiting for the cluster" : outage],
    [
      isWaiting ? "Waiting for" : status.store.read_only ? "Read-only for" : "Down for",
      status.store.down_since ? formatElapsed(status.store.down_since, status.at) : "",
    ],
    ["Cause", cause.plain || cause.technical],
    ["Rows inserted", formatRate(status.store.rate) + "/s"],
    ["Last batch size", formatCount(status.store.batch_size)],
    [
      "Batch latency, p99",
      status.store.latency.p99 > 0 ? formatDuration(status.store.latency.p99) : "–",
    ],
    ["Connections", pool?.max ? `${pool.acquired} busy, ${pool.idle} idle, ${pool.max} max` : ""],
  ]);
  setText($("store-technical"), cause.plain && cause.technical);
  $("store").classList.toggle("down", !status.store.up);
}
