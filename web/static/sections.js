// What each part of the page shows of a picture.
import { explain, explainEnd } from "./causes.js";
import { $, el, facts, list, mark, say, show, withCode } from "./dom.js";
import { bytes, brief, count, moment, past, percent, plural, rate, sum, took } from "./words.js";
import { alertTitle, headOf } from "./verdict.js";

const lanes = ["critical", "high", "normal", "low"];
const severityClass = { critical: "bad", warning: "warn", notice: "" };

/** alerts lists those beside the one that the sentence at the top is about; those of one kind are one. */
export function alerts(s, admin) {
  const kinds = Map.groupBy((s.alerts ?? []).filter((a) => a !== headOf(s)), (a) => a.name);
  show("alerts-section", kinds.size > 0);
  list($("alerts"), [...kinds.values()], ([a]) => a.name, () =>
    el("li", { class: "alert new" }, el("span", { class: "tag" }), el("span", { class: "alert-name" }), el("span", { class: "alert-since" }), el("div")),
  (e, all) => {
    const [tag, name, since, texts] = e.children, [a] = all; // the worst first
    tag.className = "tag " + (severityClass[a.severity] ?? "");
    say(tag, a.severity);
    say(name, alertTitle(s, a) + (all.length > 1 ? `, and ${all.length - 1} more` : ""));
    say(since, "for " + past(all.map((x) => x.since).sort()[0], s.at));
    list(texts, all, (x) => x.subject ?? "", () => el("div", {}, el("p"), el("p", { class: "technical" }),
      el("p", { class: "do" }, el("span"), " ", el("button", { class: "button", type: "button" }))), (part, x) => {
      const [plain, technical, todo] = part.children, summary = explainEnd(x.summary);
      say(plain, summary.plain);
      say(technical, summary.technical);
      withCode(todo.firstElementChild, x.remediation);
      admin.offer(todo.lastElementChild, x);
    });
  });
}

export function way(s) {
  const waiting = sum(s.wal.backlog), refused = s.intake.rejected_rate;
  say($("in-rate"), rate(s.intake.rate));
  say($("in-note"), refused >= 0.05 ? `${rate(refused)}/s refused` : s.intake.latency.p99 > 0 ? `99 % safe on disk within ${took(s.intake.latency.p99)}` : `${count(s.intake.accepted_total)} since the start`);
  $("stop-in").classList.toggle("tense", refused >= 0.05);
  say($("log-waiting"), brief(waiting));
  say($("log-note"), waiting === 0 ? "none waiting" : `oldest: ${took(s.wal.oldest_age_seconds)}${s.wal.backpressure ? "; backpressure is on" : ""}`);
  // The basin is full at buffer.capacity; a root makes small amounts visible.
  const fill = s.wal.capacity ? Math.min(1, Math.sqrt(waiting / s.wal.capacity)) : 0;
  $("water-level").style.transform = `translateY(${(98 - 88 * fill).toFixed(1)}px)`;
  say($("store-rate"), rate(s.store.rate));
  say($("store-note"), s.store.up && s.store.batch_size === 0 ? "nothing yet" : s.store.up ? `a batch of ${count(s.store.batch_size)}` + (s.store.latency.p50 > 0 ? ` in ${took(s.store.latency.p50)}` : "") : "the database is down" + (s.store.down_since ? " for " + past(s.store.down_since, s.at) : ""));
  $("stop-store").classList.toggle("down", !s.store.up);
  const channels = s.channels ?? [];
  say($("out-rate"), rate(channels.reduce((n, c) => n + c.rate, 0)));
  const closed = channels.filter((c) => breakerOf(s, c) !== "closed"), held = closed.reduce((n, c) => n + c.queued, 0);
  const failing = s.webhooks?.backlog?.messages;
  say($("out-note"), failing && !closed.length ? plural(failing, "webhook waits", "webhooks wait") : channels.length === 0 ? "no channel is enabled" : closed.length ? (held ? plural(held, "waits", "wait") : "waiting") + " for " + closed.map((c) => c.name).join(", ") : channels.map((c) => c.name).join(", "));
  $("stop-out").classList.toggle("tense", closed.length > 0 || failing > 0);
}

/** breakerOf is the state of a channel's own breaker. The status has the worst of all webhook hosts, which are other people's. */
const breakerOf = (s, c) => s.breakers?.find((b) => b.name === c.name)?.state ?? (c.breaker || "closed");

export function lanesPart(s) {
  const all = sum(s.wal.backlog);
  list($("lanes"), lanes, (l) => l, (l) =>
    el("tr", {}, el("td", {}, l), el("td", {}, el("span", { class: "track" }, el("span", { class: "c-" + l }))), el("td", { class: "n" })),
  (e, l) => {
    const n = s.wal.backlog[l] ?? 0;
    e.children[1].firstElementChild.firstElementChild.style.transform = `scaleX(${all ? n / all : 0})`;
    say(e.children[2], count(n));
  });
  facts($("lanes-more"), [
    ["Oldest waiting for", all ? took(s.wal.oldest_age_seconds) : "–"],
    ["On disk", s.wal.disk_limit_bytes ? `${bytes(s.wal.disk_bytes)} of ${bytes(s.wal.disk_limit_bytes)}` : bytes(s.wal.disk_bytes)],
    ["Of that, waiting", s.wal.disk_usage ? bytes(s.wal.disk_usage.waiting) : ""], ["Kept after the store has it", s.wal.disk_usage?.retained ? bytes(s.wal.disk_usage.retained) : ""],
    ["Copies of other nodes", s.wal.disk_usage?.replicas ? bytes(s.wal.disk_usage.replicas) : ""], ["Deleted, freed later", s.wal.disk_usage ? bytes(s.wal.disk_usage.deleted) : ""],
    ["Disk free", s.wal.free_bytes ? bytes(s.wal.free_bytes) : ""], ["Last good audit", s.wal.verified_at ? moment(s.wal.verified_at) : ""], ["Append, p99", s.wal.append_latency.p99 > 0 ? took(s.wal.append_latency.p99) : "–"],
  ]);
}

const levels = [["normal", ""], ["elevated", ""], ["high", "warn"], ["critical", "bad"]];
export function pressure(s) {
  show("part-pressure", s.pressure || s.memory);
  const level = s.pressure ? levels.findIndex(([name]) => name === s.pressure.level) : -1;
  show("ladder", s.pressure);
  list($("ladder"), levels, ([name]) => name, ([name]) => el("li", {}, name), (e, [name]) => {
    const at = levels.findIndex(([n]) => n === name);
    e.className = at <= level ? "on " + levels[level][1] : "";
    mark(e, "aria-current", at === level ? "step" : false);
  });
  const signals = s.pressure?.signals?.length ? s.pressure.signals : s.memory?.limit_bytes ? [{ name: "memory", value: s.memory.used_bytes / s.memory.limit_bytes }] : [];
  list($("signals"), signals, (g) => g.name, (g) => el("div", { class: "signal" }, el("span", {}, g.name), el("span", { class: "track" }, el("span")), el("b")), (e, g) => {
    // In the colour of the level that it asks for: a long backlog stands on a lower one.
    const bar = e.children[1].firstElementChild;
    bar.className = "c-" + (levels.find(([name]) => name === g.level)?.[1] || "water");
    bar.style.transform = `scaleX(${Math.min(1, Math.max(0, g.value))})`;
    say(e.children[2], g.value < 9.995 ? percent(g.value) : brief(Math.round(g.value)) + " ×");
    mark(e, "title", g.detail);
  });
}

export function store(s) {
  const p = s.store.pool, why = explain(s.store.down_since ? s.store.detail : "");
  facts($("store"), [
    ["Kind", s.store.kind === "postgres" ? "PostgreSQL" : "embedded"], ["State", s.store.up ? "up" : "down"],
    ["Down for", s.store.down_since ? past(s.store.down_since, s.at) : ""], ["Why", why.plain || why.technical],
    ["Rows", rate(s.store.rate) + "/s"], ["Last batch", count(s.store.batch_size)], ["Time for a batch, p99", s.store.latency.p99 > 0 ? took(s.store.latency.p99) : "–"],
    ["Connections", p?.max ? `${p.acquired} busy, ${p.idle} idle, of ${p.max}` : ""],
  ]);
  say($("store-technical"), why.plain && why.technical);
  $("store").classList.toggle("down", !s.store.up);
}

export function intake(s) {
  const refused = Object.entries(s.intake.rejected ?? {}).sort((a, b) => b[1] - a[1]);
  facts($("intake"), [
    ["Accepted since the start", count(s.intake.accepted_total)], ...["p50", "p90", "p99"].map((q) => ["Time to answer, " + q, s.intake.latency[q] > 0 ? took(s.intake.latency[q]) : "–"]),
    ["Recent server errors", percent(s.intake.error_rate)],
    ...refused.slice(0, 6).map(([code, n]) => ["Refused: " + code, count(n)]),
  ]);
}

const stateTag = { closed: ["ok", "working"], "half-open": ["warn", "being tried"], open: ["bad", "paused"], stopped: ["bad", "stopped"] };
function breakerTag(e, state) {
  const [kind, text] = stateTag[state] ?? ["", state || "–"];
  e.className = "tag " + kind;
  say(e, text);
}

export function channels(s) {
  show("part-channels", s.channels?.length);
  list($("channels"), s.channels ?? [], (c) => c.name, (c) => el("tr", {}, el("th", { scope: "row" }, c.name, " ", el("span"), el("small")), ...["", "queued", "", "failed"].map((status) => el("td", { class: "n" }, el("a", { "data-view": true, "data-status": status })))), (e, c) => {
    say(e.firstElementChild.lastElementChild, c.stop_reason || (c.throttled_until ? "throttled until " + moment(c.throttled_until) : ""));
    [rate(c.rate), count(c.queued + c.in_flight), count(c.deferred), count(c.failed)].forEach((text, i) => {
      const a = e.children[i + 1].firstElementChild, status = a.dataset.status;
      say(a, text);
      mark(a, "href", status && text !== "0" ? `messages?channel=${c.name}&status=${status}${c.name === "webhook" ? "&callbacks=true" : ""}` : false);
    });
    breakerTag(e.firstElementChild.firstElementChild, c.stop_reason ? "stopped" : breakerOf(s, c));
  });
}

/** breakers lists those of services, and hosts whose breaker is held; those that are not closed first, and with buttons for an admin. */
export function breakers(s, admin) {
  const all = (s.breakers ?? []).filter((b) => !b.name.includes(":") || b.forced).sort((a, b) => (a.state === "closed") - (b.state === "closed") || a.name.localeCompare(b.name)).slice(0, 40);
  show("part-breakers", s.breakers);
  show("breakers-empty", all.length === 0);
  list($("breakers"), all, (b) => b.name, (b) => {
    const force = (verb, text) => el("button", { class: "button", type: "button", "data-verb": verb, onclick: () => admin.force(b.name, verb) }, text);
    return el("li", {}, el("span", { class: "tag" }), el("span", { class: "grow" }, b.name, el("small"), el("small", { class: "technical" })), el("span", { class: "buttons" }, force("open", "Pause"), force("close", "Never pause"), force("auto", "Automatic")));
  }, (e, b) => {
    breakerTag(e.children[0], b.state);
    const [state, technical] = e.children[1].children, why = explain(b.reason);
    say(technical, why.technical);
    say(state, [
      b.forced ? `${b.forced === "open" ? "paused" : "kept going"}${b.forced_by ? " by " + b.forced_by : ""} since ${moment(b.forced_at)}` : "", b.open_on?.length ? "on node " + b.open_on.join(", ") : "", b.state !== "closed" && b.since ? "for " + past(b.since, s.at) : "",
      b.next_probe ? "tries again " + moment(b.next_probe) : "", why.plain,
    ].filter(Boolean).join(" · "));
    mark(e.children[2], "hidden", !admin.mayForce());
    for (const button of e.children[2].children) {
      const verb = button.dataset.verb;
      if (verb === "open") say(button, b.state === "closed" ? "Pause" : "Keep paused");
      if (verb === "auto") say(button, b.forced || b.state === "closed" ? "Automatic" : "Try now");
      mark(button, "aria-label", button.textContent + ": the breaker of " + b.name);
      button.disabled = verb === "auto" ? !b.forced && b.state === "closed" : (b.forced === "open" && verb === "open") || (b.forced === "closed" && verb === "close");
    }
  });
}

export function limiter(s) {
  show("part-limiter", s.limiter);
  if (!s.limiter) return;
  facts($("limiter"), [["Mode", { share: "equal share: no quorum", reject: "refuses: no quorum" }[s.limiter.mode] ?? s.limiter.mode], ["Leases held", count(s.limiter.leases)], ["Raft commands", rate(s.limiter.commands_per_second) + "/s"], ["Refused since the start", count(s.limiter.limited)]]);
  const top = s.limiter.top_accounts ?? [];
  show("top-table", top.length);
  list($("top"), top, (a) => a.account, (a) => el("tr", {}, el("td"), el("td", { class: "n" }), el("td", { class: "n" })), (e, a) => {
    say(e.children[0], a.account + " (" + a.plan + ")"); say(e.children[1], count(a.rate)); say(e.children[2], count(a.limit));
  });
}

/** nodes shows how each node of a cluster is doing, by what it last said of itself. */
export function nodes(s) {
  const all = s.raft.members ?? [], own = all.find((m) => m.node === s.node);
  show("nodes-section", all.length > 1);
  say($("way-whose"), all.length > 1 ? `These figures, charts and parts are node ${s.node}'s.` : "");
  if (all.length <= 1) return;
  list($("nodes"), all, (m) => m.node, (m) => el("tr", {}, el("th", { scope: "row" }, `Node ${m.node}` + (m === own ? ", this one" : ""), el("small")), el("td", {}, el("span")), ...Array.from({ length: 3 }, () => el("td", { class: "n" })), el("td", {}, el("span"), el("small"))), (e, m) => {
    const away = m.reachable === false, n = m.summary ?? {}, [name, state, ...cells] = e.children;
    mark(e, "class", away ? "away" : false);
    say(name.lastElementChild, m.address);
    const [kind, text] = away ? ["bad", "no response"] : n.health === "unready" ? ["bad", "refuses"] : n.alerts > 0 ? ["warn", plural(n.alerts, "alert", "alerts")] : [m.role === "leader" ? "ok" : "", m.role];
    state.firstElementChild.className = "tag " + kind;
    say(state.firstElementChild, text);
    const [accepted, log, unsent, version] = cells;
    say(accepted, away || !m.summary ? "–" : rate(n.rate));
    say(log, m.summary ? count(n.backlog) : "–");
    say(unsent, unsentOf(m));
    say(version.firstElementChild, n.version ?? "–");
    say(version.lastElementChild, away || !m.summary ? "" : "up " + took(n.uptime_seconds));
  });
  const there = all.filter((m) => m.summary && m.reachable !== false).map((m) => m.summary), total = (key) => there.reduce((sum, n) => sum + n[key], 0);
  list($("nodes-all"), [0], () => "all", () => el("tr", {}, el("th", { scope: "row" }, "Together"), el("td"), ...Array.from({ length: 3 }, () => el("td", { class: "n" })), el("td")), (e) =>
    [rate(total("rate")), count(total("backlog")), count(total("unsent"))].forEach((text, i) => say(e.children[i + 2], text)));
  say($("nodes-more"), s.raft.leader === 0 ? "They have no leader." : `Node ${s.raft.leader} leads, term ${s.raft.term}.`);
}

/** unsentOf says how much a node still has to send, and who does it for one that is away. */
function unsentOf(m) {
  if (m.reachable !== false && m.summary) return count(m.summary.unsent);
  return (m.queues ?? []).map((q) => count(q.waiting) + (q.owner === m.node ? "" : `, by node ${q.owner} now`)).join("; ") || "–";
}

export function config(s, admin) {
  facts($("config"), [["Version", String(s.config.version)], ["Loaded", moment(s.config.loaded_at)], ["Drift", s.config.drift?.join(", ")], ["Last reload", s.config.last_error ? "failed: " + s.config.last_error : ""]]);
  list($("versions"), (s.config.history ?? []).slice(0, 6), (v) => v.version + v.outcome, (v) =>
    el("li", {}, el("span", { class: "grow" }, "Version " + v.version, el("small", {}, [moment(v.at), v.actor, v.changed?.join(", "), v.outcome.replaceAll("_", " ")].filter(Boolean).join(" · "))),
      el("button", { class: "button", type: "button", "aria-label": "Go back to it: version " + v.version, onclick: () => admin.rollback(v.version) }, "Go back to it")),
  (e, v) => mark(e.lastElementChild, "hidden", !admin.may("POST /config/rollback") || v.version === s.config.version));
}

/** record shows who has changed, read or tried what, once that is asked for. */
export function record(admin) {
  const more = $("record-more");
  more.addEventListener("toggle", async () => {
    if (!more.open) return;
    const answer = await admin.call("GET /audit-log").catch((e) => ({ failed: e.message }));
    say($("record-note"), answer.failed ?? (answer.unreachable_nodes ? "Not complete, as some nodes do not answer: " + answer.unreachable_nodes.join("; ") : ""));
    $("record").replaceChildren(...(answer.data ?? []).slice(0, 100).map((r) =>
      el("li", {}, el("span", { class: "grow" }, el("b", {}, r.actor || "Somebody"), ": " + r.action,
        el("small", {}, [moment(r.time), "node " + r.node, r.remote && "from " + r.remote].filter(Boolean).join(" · "))),
      r.code ? el("span", { class: "tag bad" }, "refused: " + r.code.replaceAll("_", " ")) : null)));
  });
}
