// One sentence: is it well, and if not, what is to be done.
import { explainEnd } from "./causes.js";
import { count, moment, past, plural, rate, sum, took } from "./words.js";

const signs = {
  ok: ["M32 2a30 30 0 1 0 0 60 30 30 0 0 0 0-60z", "M19 33l9 9 17-19"],
  warn: ["M32 4a5 5 0 0 1 4.4 2.6l25 46A5 5 0 0 1 57 60H7a5 5 0 0 1-4.4-7.4l25-46A5 5 0 0 1 32 4z", "M32 22v17M32 49v.5"],
  bad: ["M20.5 2h23a3 3 0 0 1 2.1.9l15.5 15.5a3 3 0 0 1 .9 2.1v23a3 3 0 0 1-.9 2.1L45.6 61.1a3 3 0 0 1-2.1.9h-23a3 3 0 0 1-2.1-.9L2.9 45.6a3 3 0 0 1-.9-2.1v-23a3 3 0 0 1 .9-2.1L18.4 2.9A3 3 0 0 1 20.5 2z", "M22 22l20 20M42 22L22 42"],
  wait: ["M32 2a30 30 0 1 0 0 60 30 30 0 0 0 0-60z", "M18 32h28"],
};
export const signOf = (state) => signs[state];

const refusing = (s, a) => (a.severity === "critical" ? "Only critical messages are accepted." : "Low-priority messages are refused.");

// What an alert's name means, said large.
const headlines = {
  acceptance_latency: () => "Answers are slow.",
  error_rate: () => "Submissions are failing.",
  backlog: () => "Many messages are waiting.",
  backlog_age: () => "Messages are waiting too long.",
  database_down: (s) => (s.store.kind === "embedded" ? "The store accepts no messages." : s.store.up ? "The database takes no messages." : "The database is down."),
  database_unreachable: () => "This node can't reach the database.",
  database_slow: () => "The database is slow.",
  database_unsafe: () => "The database may lose what it has.",
  delivery_paused: () => "Messages are held.",
  breaker_open: (s, a) => ({ email: "The mail relay", whatsapp: "WhatsApp", database: "The database" }[a.subject] ?? a.subject) + " cannot be reached.",
  breaker_forced: (s, a) => `Sending to ${a.subject} is ${s.breakers?.find((b) => b.name === a.subject)?.forced === "closed" ? "kept going" : "paused"} by hand.`,
  channel_stopped: (s, a) => "Channel " + a.subject + " has stopped.",
  channel_disabled: (s, a) => "Messages wait for " + a.subject + ", which is not configured.",
  mailbox_unreadable: (s, a) => "The mailbox of " + a.subject + " can't be read.",
  refused: (s, a) => "Messages by " + a.subject + " are refused.",
  webhooks_failing: () => "Most webhook addresses fail.",
  disk: (s) => (s.wal.full ? "The disk is full." : "Disk space is low."),
  memory: refusing,
  connections: refusing,
  raft_no_leader: (s) => (s.raft.not_member ? "This node is not in the cluster." : "The cluster has no leader."),
  raft_member_unreachable: (s, a) => a.subject.replace(/^n/, "N") + " does not respond.",
  config_drift: () => "The configuration has drifted.",
  config_reload_failed: () => "The configuration files can't be used.",
  component_unavailable: (s, a) => "A part is missing: " + a.subject + ".",
  certificate_expiring: () => "A certificate is about to expire.",
  clock_skew: (s, a) => "The clock of " + (a.subject === "database" ? "the database" : a.subject) + " differs from this node's.",
  messages_missing: () => "Messages are missing.",
  database_lost_messages: () => "The database has lost messages.",
  messages_stuck: () => "Messages do not move on.",
  wal_unreplicated: () => "Accepted messages are on this machine only.",
};
export const alertTitle = (s, a) => (headlines[a.name]?.(s, a) ?? a.name.replaceAll("_", " ")).replace(/\.$/, "");

/** headOf is the alert that the sentence is about: the first, if it is more than a notice. Why submissions are refused, the appliance says itself. */
export const headOf = (s) => (s.health === "unready" ? [] : s.alerts ?? []).slice(0, 1).find((a) => a.severity !== "notice");

/** verdictOf returns {state, title, more, technical, todo, alert} for a picture, or for none. */
export function verdictOf(s, link) {
  if (!s) {
    return link === "gone"
      ? { state: "bad", title: "The appliance does not answer.", more: "This page tries again by itself.", todo: "On its machine, run `systemctl status forebay`, then `journalctl -u forebay -n 50`." }
      : { state: "wait", title: "Looking …", more: "", todo: "" };
  }
  if (link === "gone") {
    const was = `The figures below are from ${moment(s.at)}. This page tries again by itself.`;
    return s.draining
      ? { state: "warn", title: "The appliance has stopped.", more: "It stopped gracefully; no accepted message is lost. " + was, todo: "If it does not start again by itself: `systemctl start forebay`." }
      : { state: "bad", title: "The appliance is gone.", more: was + " Accepted messages are safe on its disk.", todo: "On its machine, run `systemctl status forebay`, then `journalctl -u forebay -n 50`." };
  }
  if (s.draining) {
    return { state: "warn", title: "Stopping gracefully.", more: "New messages are refused. Accepted ones are safe.", todo: "" };
  }
  const head = headOf(s);
  if (head) {
    const others = s.alerts.length - 1, summary = explainEnd(head.summary);
    return {
      state: s.alerts.some((a) => a.severity === "critical") ? "bad" : "warn", title: headlines[head.name]?.(s, head) ?? alertTitle(s, head) + ".",
      more: [beyond(alertTitle(s, head), summary.plain), head.name === "database_down" ? safe(s) : "", others > 0 ? plural(others, "more alert", "more alerts") + " below." : ""].filter(Boolean).join(" "),
      label: "What to do (started " + past(head.since, s.at) + " ago)", todo: head.remediation, technical: summary.technical, alert: head,
    };
  }
  if (s.health !== "ready") {
    const refuses = s.health === "unready";
    return { state: refuses ? "bad" : "warn", title: refuses ? "Submissions are refused." : "The appliance is degraded.", more: s.reason[0].toUpperCase() + s.reason.slice(1) + ".",
      todo: s.alerts?.length ? "The alerts below say what to do." : "If this does not change soon, run `forebay status`, then `journalctl -u forebay -n 50`." };
  }
  if (s.wal.last_seq === 0) {
    return { state: "ok", title: "Ready, and waiting for the first message.", more: "", todo: "" };
  }
  // Some receiver always fails, and that is for its owner to mend: so the sign stays green.
  const held = s.webhooks?.backlog;
  if (held) {
    const more = `${plural(held.messages, "webhook waits", "webhooks wait")} for ${plural(held.receivers, "receiver that fails", "receivers that fail")}. They are tried again until they expire.`;
    return { state: "ok", title: "The appliance is well, but webhooks wait.", more, todo: "" };
  }
  return { state: "ok", title: "All is well.", more: flow(s), todo: "" };
}

/** beyond is what a summary says that the title above it has not said. */
const beyond = (title, text) => (text.startsWith(title + "; ") ? text[title.length + 2].toUpperCase() + text.slice(title.length + 3) : text);

const waiting = (s) => sum(s.wal.backlog);
const safe = (s) => `${plural(waiting(s), "message waits", "messages wait")} safely in the log.`;

function flow(s) {
  const of = (key) => sum(s.channels?.map((c) => c[key]));
  const held = [[waiting(s), "on the way to the database"], [of("queued"), "waiting to be sent"], [of("deferred"), "to be sent later"]]
    .filter(([n]) => n > 0).map(([n, where]) => `${plural(n, "is", "are")} ${where}`).join(", ") || "none are waiting";
  if (s.intake.rate < 0.05) return `No messages are coming in; ${held}. ${count(s.intake.accepted_total)} accepted since the start.`;
  return `${rate(s.intake.rate)} messages a second are coming in, ${s.intake.latency.p50 > 0 ? `typically safe on disk within ${took(s.intake.latency.p50)}; ` : ""}${held}.`;
}
