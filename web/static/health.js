// The health summary at the top of the status page: a headline, details, and what to do.
import { explainCause, explainTrailingCause } from "./causes.js";
import { formatWaiting, isPartial } from "./deliveries.js";
import { formatDateTime, formatElapsed, formatNames, pluralize, sumValues } from "./format.js";

// The SVG paths of the health icon for each state: [background shape, symbol].
const iconPaths = {
  ok: ["M32 2a30 30 0 1 0 0 60 30 30 0 0 0 0-60z", "M19 33l9 9 17-19"],
  warn: [
    "M32 4a5 5 0 0 1 4.4 2.6l25 46A5 5 0 0 1 57 60H7a5 5 0 0 1-4.4-7.4l25-46A5 5 0 0 1 32 4z",
    "M32 22v17M32 49v.5",
  ],
  bad: [
    "M20.5 2h23a3 3 0 0 1 2.1.9l15.5 15.5a3 3 0 0 1 .9 2.1v23a3 3 0 0 1-.9 2.1L45.6 61.1a3 3 0 0 1-2.1.9h-23a3 3 0 0 1-2.1-.9L2.9 45.6a3 3 0 0 1-.9-2.1v-23a3 3 0 0 1 .9-2.1L18.4 2.9A3 3 0 0 1 20.5 2z",
    "M22 22l20 20M42 22L22 42",
  ],
  wait: ["M32 2a30 30 0 1 0 0 60 30 30 0 0 0 0-60z", "M18 32h28"],
};
export const iconPathsFor = (state) => iconPaths[state];

const loadSheddingHeadline = (status, alert) =>
  alert.severity === "critical"
    ? "Only critical messages are being accepted."
    : "Low-priority messages are being rejected.";

const isStoreFailing = ({ store }, alert) =>
  alert.name === "messages_waiting" &&
  alert.subject === "database" &&
  !store.waiting_for_cluster &&
  !store.importing &&
  (!store.up || store.down_since);

// The headline for each alert name in appliance/internal/monitor/alerts.txt.
const headlines = {
  acceptance_latency: () => "Submissions are slow.",
  error_rate: () => "Submissions are failing.",
  messages_waiting: (status, alert) =>
    !isStoreFailing(status, alert)
      ? "Messages are waiting too long."
      : status.store.kind === "embedded"
        ? "The store is rejecting writes."
        : status.store.up
          ? "The database is rejecting writes."
          : status.store.read_only
            ? "The database is read-only."
            : "The database is down.",
  database_unsafe: (status, { subject }) =>
    subject === "lost commits"
      ? "The database has lost recent changes."
      : "The database's settings risk data loss.",
  database_old_transaction: () => "An old transaction is slowing the database down.",
  delivery_paused: () => "Messages are paused after a restore.",
  breaker_forced: (status, alert) => `The ${alert.subject} circuit breaker is forced open.`,
  channel_stopped: (status, { subject }) =>
    status.breakers?.find((breaker) => breaker.name === subject)?.fatal
      ? "Provider " + subject + " has stopped."
      : ({ email: "The SMTP relay", whatsapp: "WhatsApp" }[subject] ?? subject) +
        " is unreachable.",
  reports_failing: (status, alert) =>
    "Delivery reports are not being recorded (" + alert.subject + ").",
  messages_rejected: (status, alert) => "Messages are not arriving (" + alert.subject + ").",
  webhooks_failing: () => "Most webhook deliveries are failing.",
  disk: ({ wal }) =>
    wal.stalled
      ? "The disk does not respond."
      : wal.full
        ? "The disk is full."
        : "Disk space is low.",
  memory: loadSheddingHeadline,
  connections: loadSheddingHeadline,
  raft_no_leader: () => "The cluster has no leader.",
  cluster_degraded: (status, { subject }) => {
    const member = status.raft.members?.find(({ node }) => "node " + node === subject),
      isUnreachable = member && !member.reachable && !member.incompatible;
    return subject.replace(/^n/, "N") + (isUnreachable ? " is unreachable." : " needs attention.");
  },
  config_drift: () => "The running configuration differs from the files.",
  component_unavailable: (status, alert) => "A component is unavailable: " + alert.subject + ".",
  cluster_full: () => "The cluster is running out of space for endpoints.",
  backup_failing: () => "Backups are not being made.",
  key_expiring: (status, alert) => "The API key " + alert.subject + " must be replaced.",
  certificate_expiring: () => "A certificate is about to expire.",
  clock_skew: (status, alert) =>
    "The clock of " +
    (alert.subject === "database" ? "the database" : alert.subject) +
    " differs from this node's.",
  messages_missing: () => "Messages are missing.",
};

/**
 * alertTitle returns an alert's headline without the final period. The headlines depend on the
 * current status, which says nothing about a problem that has ended.
 */
export function alertTitle(status, alert) {
  const headline = alert.ended ? undefined : headlines[alert.name]?.(status, alert);
  return (headline ?? alert.name.replaceAll("_", " ")).replace(/\.$/, "");
}

export const severityClass = { critical: "bad", warning: "warn" };

const providerAlertNames = ["channel_stopped", "messages_rejected", "breaker_forced"];

/** alertsOfProvider returns the alerts by which one of subjects does not deliver, worst first. */
export const alertsOfProvider = (alerts, subjects) =>
  (alerts ?? []).filter(
    ({ name, subject, ended }) =>
      !ended &&
      (name === "webhooks_failing"
        ? subjects.includes("webhook")
        : providerAlertNames.includes(name) && subjects.includes(subject)),
  );

/** failureOf returns the provider's entry in status.failing_providers, if it has one. */
export const failureOf = (status, name) =>
  status.failing_providers?.find(({ provider }) => provider === name);

/** channelTag returns the tag for an entry of status.deliveries.channels. It is usually empty. */
export function channelTag(status, { name, providers = name === "webhook" ? [name] : [] }) {
  const [alert] = alertsOfProvider(status.alerts, providers);
  if (alert) return { kind: severityClass[alert.severity], label: "Alert" };
  const isFailing = providers.some((provider) => failureOf(status, provider));
  return isFailing ? { kind: "warn", label: "Failing" } : { kind: "", label: "" };
}

/**
 * headlineAlert returns the alert that the headline describes, or undefined. That is the most
 * severe alert whose problem lasts. An unready node's headline shows status.reason instead.
 */
export const headlineAlert = (status) =>
  status.health === "unready" ? undefined : status.alerts?.find((alert) => !alert.ended);

/**
 * summarizeHealth returns {state, title, detail, technical, remediationTitle, remediation, alert}.
 * state is "ok", "warn", "bad" or "wait". status is undefined until the first status arrives.
 */
export function summarizeHealth(status, connectionState) {
  if (!status) {
    return connectionState === "lost"
      ? {
          state: "bad",
          title: "Forebay is not responding.",
          detail: "This page reconnects automatically.",
          remediation:
            "On the server, run `systemctl status forebay`, then `journalctl -u forebay -n 50`.",
        }
      : { state: "wait", title: "Loading…", detail: "", remediation: "" };
  }

  if (connectionState === "lost") {
    const staleNote = `The data below is from ${formatDateTime(status.at)}. This page reconnects automatically.`;
    return status.draining
      ? {
          state: "warn",
          title: "Forebay has stopped.",
          detail: "It shut down gracefully, and no accepted messages were lost. " + staleNote,
          remediation: "If it does not restart automatically, run `systemctl start forebay`.",
        }
      : {
          state: "bad",
          title: "Forebay is unreachable.",
          detail: staleNote + " Accepted messages are safe on the node's disk.",
          remediation:
            "On the server, run `systemctl status forebay`, then `journalctl -u forebay -n 50`.",
        };
  }

  if (status.draining) {
    return {
      state: "warn",
      title: "Shutting down gracefully.",
      detail: "New messages are being rejected. Accepted messages are safe.",
      remediation: "",
    };
  }

  const alert = headlineAlert(status);
  if (alert) {
    const otherAlertCount = status.alerts.length - 1,
      summary = explainTrailingCause(alert.summary);
    return {
      state: status.alerts.some((a) => a.severity === "critical" && !a.ended) ? "bad" : "warn",
      title: headlines[alert.name]?.(status, alert) ?? alertTitle(status, alert) + ".",
      detail: [
        stripRepeatedTitle(alertTitle(status, alert), summary.plain),
        isStoreFailing(status, alert) ? describeBufferedMessages(status) : "",
        otherAlertCount > 0
          ? pluralize(otherAlertCount, "more alert", "more alerts") + " below."
          : "",
      ]
        .filter(Boolean)
        .join(" "),
      remediationTitle: "What to do (started " + formatElapsed(alert.since, status.at) + " ago)",
      remediation: alert.remediation,
      technical: summary.technical,
      alert,
    };
  }

  if (status.health !== "unready") {
    if (status.failing_providers) return summarizeFailingProviders(status);
    if (status.alerts?.length) {
      return {
        state: "warn",
        title: "Forebay is recovering.",
        detail: "A problem has just ended. Its alert resolves in a few seconds, unless it returns.",
        remediation: "",
      };
    }
  }

  if (status.health !== "ready") {
    const unready = status.health === "unready";
    return {
      state: unready ? "bad" : "warn",
      title: unready ? "Submissions are being rejected." : "Forebay is degraded.",
      detail: status.reason[0].toUpperCase() + status.reason.slice(1) + ".",
      remediation: status.alerts?.length
        ? "Follow the instructions in the alerts below."
        : "If this persists, run `forebay status`, then `journalctl -u forebay -n 50`.",
    };
  }

  if (isUnused(status) && status.deliveries.total.waiting.count === 0) {
    return { state: "ok", title: "Ready for the first message.", detail: "", remediation: "" };
  }
  return {
    state: "ok",
    title: "Forebay is healthy.",
    detail: describeTraffic(status),
    remediation: "",
  };
}

/** summarizeFailingProviders describes failures that are too few for an alert. */
function summarizeFailingProviders(status) {
  const names = status.failing_providers.map(({ provider }) => provider),
    [{ provider, since, cause }] = status.failing_providers,
    { plain, technical } = explainCause(cause);
  return {
    state: "warn",
    title:
      names.length > 1
        ? `Providers ${formatNames(names)} are failing.`
        : `Provider ${provider} is failing.`,
    detail:
      `The latest messages for ${provider} have failed, and none has arrived since ` +
      `${formatDateTime(since)}. ${plain}`,
    technical,
    remediation:
      "Open the failed or waiting messages below to see the provider's responses. " +
      "This notice ends when a message arrives.",
  };
}

/** stripRepeatedTitle shortens a summary of the form "TITLE, so REST" to the capitalized REST. */
function stripRepeatedTitle(title, summary) {
  const prefix = title + ", so ";
  if (!summary.startsWith(prefix)) return summary;
  return summary[prefix.length].toUpperCase() + summary.slice(prefix.length + 1);
}

const walBacklog = (status) => sumValues(status.wal.backlog);
const describeBufferedMessages = (status) =>
  `${pluralize(walBacklog(status), "message is", "messages are")} safely buffered in the WAL.`;

function describeTraffic({ deliveries }) {
  const { count } = deliveries.total.waiting,
    countText = formatWaiting(count, deliveries);
  const waiting =
    { 0: "No deliveries are waiting.", unknown: "The number of waiting deliveries is unknown." }[
      countText
    ] ?? `${countText} ${count === 1 ? "delivery is" : "deliveries are"} waiting.`;
  const { sent } = deliveries.total.last_minute;
  const traffic = `${pluralize(sent, "message", "messages")} sent in the last minute. ${waiting}`;
  if (!isPartial(deliveries.minute)) return traffic;
  return sent ? "At least " + traffic : waiting;
}

/**
 * isUnused reports whether the installation is known to have accepted no message in its lifetime.
 * A node counts only its own WAL, so in a cluster it cannot know.
 */
const isUnused = (status) => (status.raft.members ?? []).length <= 1 && status.wal.last_seq === 0;
