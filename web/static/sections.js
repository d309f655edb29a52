// Renders the alerts and the node view. The status parameter is the node's status, as
// in /status.json (monitor.Status in the Go code).
import { renderIfChanged } from "../portal/components.js";
import { explainCause, explainTrailingCause } from "./causes.js";
import { isChannelName } from "./deliveries.js";
import {
  $,
  el,
  syncDescriptionList,
  syncList,
  setAttr,
  setText,
  setVisible,
  setTextWithCode,
} from "./dom.js";
import {
  formatBytes,
  formatCompact,
  formatCount,
  formatDateTime,
  formatElapsed,
  formatNames,
  formatPercent,
  pluralize,
  formatRate,
  sumValues,
  formatDuration,
} from "./format.js";
import { alertTitle, headlineAlert, severityClass } from "./health.js";
import { accountLink } from "./router.js";
import { syncShortList } from "./shortlist.js";

const priorities = ["critical", "high", "normal", "low"];

/** accountOf returns the account in a name of the form PROVIDER/ACCOUNT or PROVIDER:ACCOUNT. */
const accountOf = (name) => name?.match(/^(?!webhook:)[\w-]+[/:]([\w.-]+)/)?.[1];

/** renderAlertAccount links to the account that an alert is about, if there is one. */
export function renderAlertAccount(element, alert) {
  const account =
    ["messages_rejected", "breaker_forced"].includes(alert?.name) && accountOf(alert.subject);
  renderIfChanged(element, [account], () => (account ? ["Account ", accountLink(account)] : []));
}

/** linkAccounts splits an action from the audit log into text and links to accounts. */
const linkAccounts = (action) =>
  action.split(/(?<=\baccount )(\w[\w.-]*)/).map((part, i) => (i % 2 ? accountLink(part) : part));

/** renderAlerts lists all alerts except the headline alert, grouped by alert name. */
export function renderAlerts(status, admin) {
  const alertsByName = Map.groupBy(
    [
      ...(status.alerts ?? []).filter((alert) => alert !== headlineAlert(status)),
      ...(status.silenced_alerts ?? []).map((alert) => ({ ...alert, severity: "silenced" })),
    ],
    (alert) => alert.name,
  );

  setVisible("alerts-section", alertsByName.size > 0);
  syncList(
    $("alerts"),
    [...alertsByName.values()],
    ([alert]) => alert.name,
    () =>
      el(
        "li",
        { class: "card alert new" },
        el("span", { class: "tag" }),
        el("span", { class: "alert-name" }),
        el("span", { class: "alert-since" }),
        el("div"),
      ),
    (item, alerts) => {
      const [tag, name, since, body] = item.children,
        [mostSevere] = alerts;
      tag.className = "tag " + (severityClass[mostSevere.severity] ?? "");
      setText(tag, mostSevere.severity);
      setText(
        name,
        alertTitle(status, mostSevere) +
          (alerts.length > 1 ? `, and ${alerts.length - 1} more` : ""),
      );
      setText(
        since,
        "for " + formatElapsed(alerts.map((alert) => alert.since).sort()[0], status.at),
      );

      syncShortList(
        body,
        alerts,
        { limit: 2 },
        (alert) => alert.subject ?? "",
        () =>
          el(
            "div",
            {},
            el("p"),
            el("p", { class: "technical" }),
            el("p"),
            el(
              "p",
              { class: "alert-remediation" },
              el("span"),
              " ",
              el("button", { class: "button small", type: "button" }),
            ),
          ),
        (entry, alert) => {
          const [plain, technical, account, remediation] = entry.children,
            summary = explainTrailingCause(alert.summary);
          setText(plain, summary.plain);
          renderAlertAccount(account, alert);
          setText(technical, summary.technical);
          setTextWithCode(remediation.firstElementChild, alert.remediation);
          admin.bindAlertButton(remediation.lastElementChild, alert);
        },
      );
    },
  );
}

/** renderPipeline shows a headline metric for each stage: intake, WAL, store and delivery. */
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
      : `oldest: ${formatDuration(status.wal.oldest_age_seconds)}${status.wal.backpressure ? "; backpressure is active" : ""}`,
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
        : (status.store.waiting_for_cluster ? "awaiting the cluster" : "database down") +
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
  const describe = (list) =>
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

/**
 * indexBreakerStates returns a function that gives the state of a provider's own circuit breaker.
 * provider.breaker cannot be used: it is the worst state of any customer's host or account.
 */
function indexBreakerStates(status) {
  const states = new Map(status.breakers?.map(({ name, state }) => [name, state]));
  return (provider) => states.get(provider.name) ?? "closed";
}

export function renderBacklog(status) {
  const total = sumValues(status.wal.backlog);
  syncList(
    $("priorities"),
    priorities,
    (priority) => priority,
    (priority) =>
      el(
        "tr",
        {},
        el("td", {}, priority),
        el("td", {}, el("span", { class: "meter" }, el("span", { class: "c-" + priority }))),
        el("td", { class: "numeric" }),
      ),
    (row, priority) => {
      const count = status.wal.backlog[priority] ?? 0;
      row.children[1].firstElementChild.firstElementChild.style.transform = `scaleX(${total ? count / total : 0})`;
      setText(row.children[2], formatCount(count));
    },
  );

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

// The pressure levels in ascending order, as [name, CSS class].
const pressureLevels = [
  ["normal", ""],
  ["elevated", ""],
  ["high", "warn"],
  ["critical", "bad"],
];

export function renderPressure(status) {
  setVisible("panel-pressure", status.pressure || status.memory);
  const currentIndex = status.pressure
    ? pressureLevels.findIndex(([name]) => name === status.pressure.level)
    : -1;
  setVisible("pressure-levels", status.pressure);
  syncList(
    $("pressure-levels"),
    pressureLevels,
    ([name]) => name,
    ([name]) => el("li", {}, name),
    (item, [name]) => {
      const index = pressureLevels.findIndex(([level]) => level === name);
      item.className = index <= currentIndex ? "reached " + pressureLevels[currentIndex][1] : "";
      setAttr(item, "aria-current", index === currentIndex ? "step" : false);
    },
  );

  const signals = status.pressure?.signals?.length
    ? status.pressure.signals
    : status.memory?.limit_bytes
      ? [{ name: "memory", value: status.memory.used_bytes / status.memory.limit_bytes }]
      : [];
  syncList(
    $("signals"),
    signals,
    (signal) => signal.name,
    (signal) =>
      el(
        "div",
        { class: "signal" },
        el("span", {}, signal.name),
        el("span", { class: "meter" }, el("span")),
        el("b"),
      ),
    (row, signal) => {
      // Color the bar by the signal's level, not its value: a backlog far above 100% can still be
      // at a low level.
      const bar = row.children[1].firstElementChild;
      bar.className =
        "c-" + (pressureLevels.find(([name]) => name === signal.level)?.[1] || "primary");
      bar.style.transform = `scaleX(${Math.min(1, Math.max(0, signal.value))})`;
      setText(
        row.children[2],
        signal.value < 9.995
          ? formatPercent(signal.value)
          : formatCompact(Math.round(signal.value)) + " ×",
      );
      setAttr(row, "title", signal.detail);
    },
  );
}

export function renderStore(status) {
  const pool = status.store.pool,
    cause = explainCause(status.store.down_since ? status.store.detail : "");
  const isWaiting = status.store.waiting_for_cluster;
  syncDescriptionList($("store"), [
    ["Type", status.store.kind === "postgres" ? "PostgreSQL" : "embedded"],
    ["State", status.store.up ? "up" : isWaiting ? "waiting for the cluster" : "down"],
    [
      isWaiting ? "Waiting for" : "Down for",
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

export function renderIntake(status) {
  const rejections = Object.entries(status.intake.rejected ?? {}).sort((a, b) => b[1] - a[1]);
  syncDescriptionList($("intake"), [
    ["Accepted since startup", formatCount(status.intake.accepted_total)],
    ...["p50", "p90", "p99"].map((quantile) => [
      "Latency, " + quantile,
      status.intake.latency[quantile] > 0 ? formatDuration(status.intake.latency[quantile]) : "–",
    ]),
    ["Recent 5xx error rate", formatPercent(status.intake.error_rate)],
    ...rejections.slice(0, 6).map(([code, count]) => ["Rejected: " + code, formatCount(count)]),
  ]);
}

// The CSS class for each circuit breaker state.
const breakerTagClasses = { closed: "ok", "half-open": "warn", open: "bad" };

function renderBreakerTag(tag, state) {
  tag.className = "tag " + (breakerTagClasses[state] ?? "");
  setText(tag, state || "–");
}

/**
 * providerTag returns the CSS class and the label for a provider's state. A provider whose breaker
 * is closed is labeled "healthy", because "closed" would suggest that it is off.
 */
function providerTag(provider, breakerState, isRejecting) {
  if (provider.stop_reason) return ["bad", "stopped"];
  if (breakerState !== "closed") return [breakerTagClasses[breakerState], "breaker " + breakerState];
  return isRejecting ? ["bad", "failing"] : ["ok", "healthy"];
}

/** renderProviders lists the providers and the webhook channel, or those that need attention. */
export function renderProviders(status) {
  const breakerStateOf = indexBreakerStates(status),
    rejecting = new Set(
      [...(status.alerts ?? []), ...(status.silenced_alerts ?? [])]
        .filter((alert) => alert.name === "messages_rejected")
        .map((alert) => alert.subject),
    );
  const providers = (status.channels ?? []).map((provider) => ({
    ...provider,
    tag: providerTag(provider, breakerStateOf(provider), rejecting.has(provider.name)),
    note:
      provider.stop_reason ||
      provider.mailbox_error ||
      (provider.throttled_until && "throttled until " + formatDateTime(provider.throttled_until)),
  }));

  const isHealthy = (provider) => provider.tag[0] === "ok" && !provider.note,
    urgency = (provider) => (isHealthy(provider) ? -1 : provider.queued + provider.deferred);
  providers.sort((a, b) => urgency(b) - urgency(a));

  setVisible("panel-channels", providers.length);
  syncShortList(
    $("channels"),
    providers,
    { isHealthy },
    (provider) => provider.name,
    (provider) =>
      el(
        "tr",
        {},
        el("th", { scope: "row" }, provider.name, " ", el("span"), el("small")),
        ...["", "queued", "", "failed"].map((messageStatus) =>
          el(
            "td",
            { class: "numeric" },
            el("a", { "data-view": true, "data-status": messageStatus }),
          ),
        ),
      ),
    (row, provider) => {
      const [tag, note] = row.firstElementChild.children;
      tag.className = "tag " + provider.tag[0];
      setText(tag, provider.tag[1]);
      setText(note, provider.note);

      const topFailure = status.deliveries.channels.find(({ name }) => name === provider.name)
        ?.last_hour.top_failure;
      [
        formatRate(provider.rate),
        formatCount(provider.queued + provider.in_flight),
        formatCount(provider.deferred),
        formatCount(provider.failed),
      ].forEach((text, i) => {
        const link = row.children[i + 1].firstElementChild,
          messageStatus = (link.dataset.status === "failed" && topFailure) || link.dataset.status;
        setText(link, text);
        // Messages can be searched by channel, but not by provider. Any provider can be named sms.
        setAttr(
          link,
          "href",
          messageStatus && text !== "0" && isChannelName(provider.name) && provider.name !== "sms"
            ? `messages?channel=${provider.name}&status=${messageStatus}${provider.name === "webhook" && messageStatus === "queued" ? "&callbacks=true" : ""}`
            : false,
        );
      });
    },
  );
}

/**
 * renderBreakers lists the circuit breakers, with healthy breakers last. The breaker of a single
 * webhook host or account (its name has a colon) is listed only if an operator has forced it. The
 * buttons are shown only to operators whose role may force a breaker.
 */
export function renderBreakers(status, admin) {
  const isHealthy = (breaker) => breaker.state === "closed" && !breaker.forced && !breaker.open_on;
  const breakers = (status.breakers ?? [])
    .filter((breaker) => !breaker.name.includes(":") || breaker.forced)
    .sort((a, b) => isHealthy(a) - isHealthy(b) || a.name.localeCompare(b.name));

  setVisible("panel-breakers", status.breakers);
  setVisible("breakers-empty", breakers.length === 0);
  syncShortList(
    $("breakers"),
    breakers,
    { isHealthy },
    (breaker) => breaker.name,
    (breaker) => {
      const actionButton = (action, label) =>
        el(
          "button",
          {
            class: "button small",
            type: "button",
            "data-action": action,
            onclick: () => admin.setBreaker(breaker.name, action),
          },
          label,
        );
      return el(
        "li",
        {},
        el("span", { class: "tag" }),
        el(
          "span",
          { class: "grow" },
          breaker.name,
          el("small"),
          el("small", { class: "technical" }),
          accountLink(accountOf(breaker.name)),
        ),
        el(
          "span",
          { class: "actions" },
          actionButton("open", "Force open"),
          actionButton("close", "Force closed"),
          actionButton("auto", "Automatic"),
        ),
      );
    },
    (row, breaker) => {
      renderBreakerTag(row.children[0], breaker.state);

      const [detail, technical] = row.children[1].children,
        cause = explainCause(breaker.reason);
      setText(technical, cause.technical);
      setText(
        detail,
        [
          breaker.forced
            ? `forced ${breaker.forced}${breaker.forced_by ? " by " + breaker.forced_by : ""} on ${formatDateTime(breaker.forced_at)}`
            : "",
          breaker.open_on?.length ? "on node " + breaker.open_on.join(", ") : "",
          breaker.state !== "closed" && breaker.since
            ? "for " + formatElapsed(breaker.since, status.at)
            : "",
          breaker.next_probe ? "next probe " + formatDateTime(breaker.next_probe) : "",
          cause.plain,
        ]
          .filter(Boolean)
          .join(" · "),
      );

      setAttr(row.children[2], "hidden", !admin.canForceBreakers());
      for (const button of row.children[2].children) {
        const action = button.dataset.action;
        if (action === "auto")
          setText(button, breaker.forced || breaker.state === "closed" ? "Automatic" : "Retry now");
        setAttr(button, "aria-label", button.textContent + ": circuit breaker for " + breaker.name);
        button.disabled =
          action === "auto"
            ? !breaker.forced && breaker.state === "closed"
            : (breaker.forced === "open" && action === "open") ||
              (breaker.forced === "closed" && action === "close");
      }
    },
  );
}

export function renderLimiter(status) {
  setVisible("panel-limiter", status.limiter);
  if (!status.limiter) return;
  syncDescriptionList($("limiter"), [
    [
      "Mode",
      { share: "equal share (no quorum)", reject: "rejecting (no quorum)" }[status.limiter.mode] ??
        status.limiter.mode,
    ],
    ["Active leases", formatCount(status.limiter.leases)],
    ["Raft commands", formatRate(status.limiter.commands_per_second) + "/s"],
    ["Rejected since startup", formatCount(status.limiter.limited)],
  ]);

  const topAccounts = status.limiter.top_accounts ?? [];
  setVisible("top-accounts-table", topAccounts.length);
  syncList(
    $("top-accounts"),
    topAccounts,
    (usage) => usage.account,
    () => el("tr", {}, el("td"), el("td", { class: "numeric" }), el("td", { class: "numeric" })),
    (row, usage) => {
      const plan = ` (${usage.plan})`;
      renderIfChanged(row.children[0], plan, () => [accountLink(usage.account), plan]);
      setText(row.children[1], formatCount(usage.rate));
      setText(row.children[2], formatCount(usage.limit));
    },
  );
}

/** renderNodes shows the latest summary that each member of the cluster has reported. */
export function renderNodes(status) {
  const members = status.raft.members ?? [],
    localMember = members.find((member) => member.node === status.node);
  setVisible("nodes-section", members.length > 1);
  setText(
    $("pipeline-scope"),
    members.length > 1
      ? `These metrics, the charts and the components below are for node ${status.node} only.`
      : "",
  );
  if (members.length <= 1) return;

  syncList(
    $("nodes"),
    members,
    (member) => member.node,
    (member) =>
      el(
        "tr",
        {},
        el(
          "th",
          { scope: "row" },
          `Node ${member.node}` + (member === localMember ? " (local)" : ""),
          el("small"),
        ),
        el("td", {}, el("span")),
        ...Array.from({ length: 3 }, () => el("td", { class: "numeric" })),
        el("td", {}, el("span"), el("small")),
      ),
    (row, member) => {
      const unreachable = member.reachable === false,
        summary = member.summary ?? {},
        [nameCell, stateCell, ...cells] = row.children;
      setAttr(row, "class", unreachable ? "unreachable" : false);
      setText(nameCell.lastElementChild, member.address);

      const [kind, label] = unreachable
        ? ["bad", member.incompatible ? "incompatible" : "no response"]
        : summary.health === "unready"
          ? ["bad", "unready"]
          : summary.alerts > 0
            ? ["warn", pluralize(summary.alerts, "alert", "alerts")]
            : [member.role === "leader" ? "ok" : "", member.role];
      stateCell.firstElementChild.className = "tag " + kind;
      setText(stateCell.firstElementChild, label);

      const [rateCell, backlogCell, unsentCell, versionCell] = cells;
      setText(rateCell, unreachable || !member.summary ? "–" : formatRate(summary.rate));
      setText(backlogCell, member.summary ? formatCount(summary.backlog) : "–");
      setText(unsentCell, describeUnsent(member));
      setText(versionCell.firstElementChild, member.version ?? summary.version ?? "–");
      setText(
        versionCell.lastElementChild,
        unreachable || !member.summary ? "" : "up " + formatDuration(summary.uptime_seconds),
      );
    },
  );

  const reachableSummaries = members
      .filter((member) => member.summary && member.reachable !== false)
      .map((member) => member.summary),
    total = (field) => reachableSummaries.reduce((sum, summary) => sum + summary[field], 0);
  syncList(
    $("nodes-total"),
    [0],
    () => "total",
    () =>
      el(
        "tr",
        {},
        el("th", { scope: "row" }, "Total"),
        el("td"),
        ...Array.from({ length: 3 }, () => el("td", { class: "numeric" })),
        el("td"),
      ),
    (row) =>
      [
        formatRate(total("rate")),
        formatCount(total("backlog")),
        formatCount(total("unsent")),
      ].forEach((text, i) => setText(row.children[i + 2], text)),
  );

  setText(
    $("nodes-leader"),
    status.raft.leader === 0
      ? "The cluster has no leader."
      : `Node ${status.raft.leader} is the leader (term ${status.raft.term}).`,
  );
}

/**
 * describeUnsent returns a member's number of unsent messages. For an unreachable member, it also
 * names the node that has taken over each of the member's delivery queues.
 */
function describeUnsent(member) {
  if (member.reachable !== false && member.summary) return formatCount(member.summary.unsent);
  return (
    (member.queues ?? [])
      .map(
        (queue) =>
          formatCount(queue.waiting) +
          (queue.owner === member.node ? "" : `, now on node ${queue.owner}`),
      )
      .join("; ") || "–"
  );
}

export function renderConfig(status, admin) {
  syncDescriptionList($("config"), [
    ["Version", String(status.config.version)],
    ["Loaded", formatDateTime(status.config.loaded_at)],
    ["Drift", formatNames(status.config.drift)],
    ["Last reload", status.config.last_error ? "failed: " + status.config.last_error : ""],
  ]);

  syncList(
    $("versions"),
    (status.config.history ?? []).slice(0, 6),
    (entry) => entry.version + entry.outcome,
    (entry) =>
      el(
        "li",
        {},
        el(
          "span",
          { class: "grow" },
          "Version " + entry.version,
          el(
            "small",
            {},
            [
              formatDateTime(entry.at),
              entry.actor,
              formatNames(entry.changed),
              entry.outcome.replaceAll("_", " "),
            ]
              .filter(Boolean)
              .join(" · "),
          ),
        ),
        el(
          "button",
          {
            class: "button small",
            type: "button",
            "aria-label": "Roll back to version " + entry.version,
            onclick: () => admin.rollBackConfig(entry.version),
          },
          "Roll back",
        ),
      ),
    (row, entry) =>
      setAttr(
        row.lastElementChild,
        "hidden",
        !admin.isAllowed("POST /config/rollback") || entry.version === status.config.version,
      ),
  );
}

/** initAuditLog makes the page load the audit log each time the operator expands it. */
export function initAuditLog(admin) {
  const details = $("audit-log-details");
  details.addEventListener("toggle", async () => {
    if (!details.open) return;
    const result = await admin
      .request("GET /audit-log")
      .catch((error) => ({ errorMessage: error.message }));
    setText(
      $("audit-log-note"),
      result.errorMessage ??
        (result.unreachable_nodes
          ? "The list is incomplete because some nodes are unreachable: " +
            result.unreachable_nodes.join("; ")
          : ""),
    );

    // Limit each kind separately, so that reads and accounts' requests cannot hide operators'
    // changes.
    const entriesByKind = Object.groupBy(result.data ?? [], (entry) => entry.kind);
    const shown = new Set(Object.values(entriesByKind).flatMap((entries) => entries.slice(0, 50)));
    $("audit-log").replaceChildren(
      ...(result.data ?? [])
        .filter((entry) => shown.has(entry))
        .map((entry) =>
          el(
            "li",
            {},
            el(
              "span",
              { class: "grow" },
              el("b", {}, entry.actor || "Unknown"),
              ...linkAccounts(": " + entry.action),
              el(
                "small",
                {},
                [
                  formatDateTime(entry.time),
                  "node " + entry.node,
                  entry.remote && "from " + entry.remote,
                ]
                  .filter(Boolean)
                  .join(" · "),
              ),
            ),
            entry.code
              ? el("span", { class: "tag bad" }, "rejected: " + entry.code.replaceAll("_", " "))
              : null,
          ),
        ),
    );
  });
}
