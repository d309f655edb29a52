// What happened to a message: search, and one message with its timeline.
import { explain, explainEnd } from "./causes.js";
import { contentOf, named } from "./content.js";
import { $, copy, el, facts, list, mark, say } from "./dom.js";
import { tell } from "./story.js";
import { count, moment, plural, took } from "./words.js";

const idPattern = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/i;
const again = new Set(["failed", "undelivered", "rejected", "suppressed", "expired"]); // did not arrive
const open = new Set(["accepted", "scheduled", "queued"]);               // can be canceled
const addressOf = (id) => "messages?id=" + id;
const statusTag = (status) => el("span", { class: "tag " + (again.has(status) ? "bad" : ["sent", "delivered", "read", "stored"].includes(status) ? "ok" : "") }, status);
const waitsFor = {
  breaker_open: "its service to be reached again", throttled: "a rate limit", scheduled: "its time", retry: "the next attempt",
  channel_stopped: "its channel, which has stopped", channel_disabled: "its channel, which is switched off", suspended: "its account, which is suspended",
  retry_budget: "its turn in the retry budget", store_down: "the database",
  backlog: "its turn, as others come first", node_unreachable: "its node, which does not respond",
};

// What an attempt came to.
const outcomes = {
  sent: "taken", permanent_failure: "refused for good", unclassified_failure: "refused", temporary_failure: "to be tried again", throttled: "asked to wait", channel_stopped: "the channel stopped", unknown: "no answer",
};

/** queryOf turns the text of the search into the filter that it means. */
function queryOf(text) {
  if (!text) return {};
  if (text.startsWith("ep_") && text.length === "ep_abcdefgh23456777".length) return { endpoint: text };
  if (text.startsWith("//")) return { contains: text }; // a host, as the link of a receiver has it
  return /^\+|@|^https?:/.test(text) ? { to: text } : { client_ref: text };
}

/** widened returns a search for a whole reference or recipient as one for a part, or else null. */
function widened(query) {
  const text = query.get("client_ref") ?? query.get("to"), wider = new URLSearchParams(query);
  if (!text) return null;
  wider.delete("client_ref");
  wider.delete("to");
  wider.set("contains", text);
  return wider;
}

const pageSize = 25;
const mostRounds = 5;    // of a search that finds nothing; after that, it goes on only when asked
const calmFor = 2000;    // ms for which a list stays as it is

const fields = { account: "find-account", status: "find-status", channel: "find-channel" };
const times = { accepted_after: "find-after", accepted_before: "find-before" };

export class Messages {
  constructor(admin, views) {
    Object.assign(this, { admin, views, cursor: "", asked: 0, answered: 0, listed: { at: 0 }, requeued: new Set() });
    $("search").addEventListener("submit", (e) => { e.preventDefault(); this.searchAnew(); });
    $("search").addEventListener("input", () => { clearTimeout(this.typing); this.typing = setTimeout(() => this.searchAnew(), 250); });
    $("found-more").addEventListener("click", () => this.searchOn());
    $("found-requeue").addEventListener("click", () => this.requeueShown());
    $("message-requeue").addEventListener("click", () => this.requeue());
    $("message-cancel").addEventListener("click", () => this.cancel());
    $("message-unlist").addEventListener("click", () => this.unlist());
    $("message-link").addEventListener("click", () => copy(new URL(addressOf(this.message.id), location).href, "The link"));
    $("message-curl").addEventListener("click", () => this.copyCurl());
    $("message-text").addEventListener("click", () => this.showText());
  }

  /** show draws what the address names, for who is logged in. */
  show() {
    this.asked++; // what is still on its way is for what was shown before
    clearTimeout(this.follow);
    clearTimeout(this.typing); // the search has been left
    if (this.views.isStatus) return;
    const id = new URLSearchParams(location.search).get("id"), inside = this.admin.loggedIn;
    mark($("messages-closed"), "hidden", inside);
    mark($("search-section"), "hidden", !inside || Boolean(id));
    mark($("message-section"), "hidden", !inside || !id);
    say($("messages-title"), id ? "Message" : "Messages");
    if (!inside) { $("found").replaceChildren(); mark($("message"), "hidden", true); return; }
    if (id) { mark($("message"), "hidden", this.message?.id !== id); this.load(id); return; }
    this.fillForm(new URLSearchParams(location.search));
    this.search();
  }

  /** hear lists anew if the status says that messages have come or moved on. */
  hear(s) {
    this.news = JSON.stringify([s.store.stored, s.channels?.map((c) => [c.sent, c.failed, c.queued, c.deferred]),
      s.raft.members?.map((m) => m.node !== s.node && [m.summary?.rate, m.summary?.unsent])]);
    const looked = !document.hidden && $("search-section").checkVisibility() && !this.listed.older;
    const busy = this.asked !== this.answered || (s.pressure?.level ?? "normal") !== "normal";
    const due = this.news !== this.listed.news && Date.now() - this.listed.at > calmFor;
    if (looked && due && !busy) this.search();
  }

  fillForm(query) {
    $("find-text").value = query.get("to") ?? query.get("client_ref") ?? query.get("endpoint") ?? query.get("contains") ?? "";
    $("find-callbacks").checked = query.get("callbacks") === "true";
    for (const [name, id] of Object.entries(fields)) $(id).value = query.get(name) ?? "";
    for (const [name, id] of Object.entries(times)) $(id).value = query.get(name) ? localTime(new Date(query.get(name))) : "";
  }

  /** searchAnew puts the search into the address, so that it can be sent to somebody. */
  searchAnew() {
    clearTimeout(this.typing);
    const text = $("find-text").value.trim();
    if (idPattern.test(text)) return this.views.go(addressOf(text.toLowerCase()));
    const query = new URLSearchParams(queryOf(text));
    for (const [name, id] of Object.entries(fields)) if ($(id).value.trim()) query.set(name, $(id).value.trim());
    for (const [name, id] of Object.entries(times)) if ($(id).value) query.set(name, new Date($(id).value).toISOString());
    if ($("find-callbacks").checked) query.set("callbacks", "true");
    history.replaceState(null, "", "messages" + (query.size ? "?" + query : ""));
    return this.search();
  }

  /** search lists what the address names: by a whole reference or recipient, or else by a part. */
  search() {
    this.listed = { news: this.news, at: Date.now() };
    return this.list([], async (mine) => {
      const query = new URLSearchParams(location.search);
      if (!query.has("callbacks")) query.set("callbacks", "false");
      query.set("limit", pageSize);
      const page = await this.page(query, mine), wider = widened(query);
      return page.data.length === 0 && !page.has_more && wider ? this.page(wider, mine) : page;
    });
  }

  /** searchOn adds older messages. The list then stands still, or they would be gone again at once. */
  searchOn() {
    this.listed.older = true;
    const query = new URLSearchParams(this.query);
    query.set("limit", pageSize);
    query.set("cursor", this.cursor);
    return this.list(this.found, (mine) => this.page(query, mine));
  }

  /** page asks until there is something to show: an answer covers what could be searched in a moment. */
  async page(query, mine) {
    for (let round = 1; ; round++) {
      const page = await this.admin.call("GET /messages", { query });
      if (page.data.length || !page.has_more || round === mostRounds || mine !== this.asked) return { ...page, query };
      query.set("cursor", page.next_cursor);
    }
  }

  /** list shows the messages that it is given, and behind them the page that ask returns. */
  async list(before, ask) {
    const mine = ++this.asked;
    const page = await ask(mine).catch((failed) => ({ failed }));
    if (mine !== this.asked) return; // something else has been typed since
    this.answered = mine;
    if (page.failed) { say($("found-note"), "The search failed: " + page.failed.message); return; }
    Object.assign(this, { found: [...before, ...page.data], query: page.query, cursor: page.next_cursor });
    // A row stays for as long as it says the same, and with it the focus.
    list($("found"), this.found, (m) => [m.id, m.status, m.hold_reason], (m) => this.row(m),
      (row, m) => mark(row, "data-again", again.has(m.status) && !this.requeued.has(m.id)));
    mark($("found-more"), "hidden", !page.has_more);
    mark($("found-table"), "hidden", this.found.length === 0);
    this.offerRequeue();
    say($("found-note"), noteOf(this.found.length, page) + (this.listed.older ? " The list stands still until you search again." : ""));
  }

  row(m) {
    const why = m.error ? m.error.message || m.error.code : m.hold_reason ? "Waits for " + (waitsFor[m.hold_reason] ?? m.hold_reason) : "";
    return el("tr", { "data-id": m.id },
      el("td", {}, el("a", { href: addressOf(m.id), "data-view": true }, moment(m.accepted_at)), el("code", { class: "id" }, m.id)), el("td", {}, statusTag(m.status)),
      el("td", {}, el("div", { class: "name" }, m.account)), el("td", {}, m.channel + (m.callback ? ", callback" : m.event ? ", delivery" : "")),
      el("td", {}, m.to ?? m.type ?? "", m.client_ref ? el("small", {}, "Reference " + m.client_ref) : null, why ? el("small", {}, why) : null));
  }

  failedShown() { return [...$("found").querySelectorAll("[data-again]")].slice(0, 1000); } // as many as one order may name

  offerRequeue() {
    const n = this.failedShown().length;
    mark($("found-requeue"), "hidden", n === 0 || !this.admin.may("POST /messages/resend"));
    say($("found-requeue"), n === 1 ? "Requeue the one that did not arrive" : `Requeue the ${n} that did not arrive`);
  }

  async requeueShown() {
    const rows = this.failedShown(), n = plural(rows.length, "message", "messages");
    const done = await this.admin.act(`Send ${n} again?`, "They are submitted again, as new messages with low priority.", "Requeue " + n, "POST /messages/resend", { body: { ids: rows.map((r) => r.dataset.id) } }, (answer) =>
      [`${plural(answer.resent, "message is", "messages are")} in the queue again.`, answer.already_resent ? `${count(answer.already_resent)} had been requeued before.` : "", answer.rejected?.length ? `${count(answer.rejected.length)} were skipped: they are on their way, or their texts were deleted.` : ""].filter(Boolean).join(" "));
    if (!done) return;
    for (const r of rows) this.requeued.add(r.dataset.id);
    for (const r of this.failedShown()) mark(r, "data-again", !this.requeued.has(r.dataset.id));
    this.offerRequeue();
  }

  /** load gets one message, and again every two seconds while it is on its way. */
  async load(id) {
    const mine = ++this.asked;
    let m, callbacks;
    try {
      m = await this.admin.call("GET /messages/:message", { path: [id] });
      const query = { channel: "webhook", limit: 20, account: m.account, client_ref: m.id };
      callbacks = m.callback ? [] : ((await this.admin.call("GET /messages", { query })).data ?? []).filter((c) => c.callback);
    } catch (e) {
      if (mine !== this.asked) return;
      mark($("message"), "hidden", true);
      if (e.status === 404) return say($("message-note"), "There is no message with this id. It may be older than database.retention.");
      say($("message-note"), `It could not be read: ${e.message}. This page tries again by itself.`);
      this.follow = setTimeout(() => this.load(id), 2000);
      return undefined;
    }
    if (mine !== this.asked) return undefined;
    if (this.message?.id !== m.id) this.hideText();
    this.message = m;
    say($("message-note"), "");
    this.draw(m, callbacks);
    if (!m.final || [...callbacks, ...(m.deliveries ?? [])].some((c) => !c.final)) this.follow = setTimeout(() => this.load(id), 2000);
  }

  draw(m, callbacks) {
    mark($("message"), "hidden", false);
    const offer = (id, route, fits) => mark($(id), "hidden", !fits || !this.admin.may(route));
    offer("message-requeue", "POST /messages/resend", !open.has(m.status) && m.status !== "sending");
    offer("message-cancel", "POST /messages/:message/cancel", open.has(m.status) || m.deliveries?.some((d) => open.has(d.status)));
    offer("message-unlist", "DELETE /accounts/:account/suppressions/*address", m.status === "suppressed");
    const cause = explainEnd(m.hold_cause ?? "");
    $("message-now").replaceChildren(statusTag(m.status), " " + nowOf(m, cause.plain));
    say($("message-technical"), cause.technical);
    tell($("timeline"), eventsOf(m, callbacks));
    facts($("message-facts"), [["Id", m.id], ["Account", m.account + (m.test ? " (test key)" : "")], ["Channel", m.channel + (m.callback ? ", callback" : m.event ? ", delivery" : "")], ["Type", m.type], ["To", m.to], ["Event", m.event], ["Priority", m.priority], ["Reference", m.client_ref],
      ["Accepted by", "node " + m.node], ["Expires", m.expires_at ? moment(m.expires_at) : "never"], ["Provider's id", m.provider_id], ["Sent again from", m.resend_of], ["Duplicate of", m.duplicate_of],
      ...Object.entries(m.metadata ?? {})]);
  }

  async requeue() {
    await this.admin.act("Send this message again?", "It is submitted again as a new message with low priority.", "Requeue", "POST /messages/resend", { body: { ids: [this.message.id] } }, (answer) =>
      answer.rejected?.length ? "Not done: it is on its way, or its text was deleted." : answer.already_resent ? "It was requeued before." : "It is in the queue again, as a new message.");
  }

  async cancel() {
    if (await this.admin.act("Cancel this message?", "It will never be sent.", "Cancel it", "POST /messages/:message/cancel", { path: [this.message.id] }, "It is canceled.")) this.load(this.message.id);
  }

  async unlist() {
    const m = this.message, [address] = m.error.message.split(" ");
    await this.admin.act(`Send to ${address} again?`, `The address is taken off the suppression list of ${m.account}. This message is not sent by that: requeue it.`, "Take off the list",
      "DELETE /accounts/:account/suppressions/*address", { path: [m.account, address] }, "It is off the list.");
  }

  async content() {
    try {
      return await this.admin.call("GET /messages/:message/content", { path: [this.message.id] });
    } catch (e) {
      say($("message-note"), "Its text could not be read: " + e.message);
      return undefined;
    }
  }

  async showText() {
    if (!$("message-content").hidden) return this.hideText();
    const c = await this.content();
    if (!c) return undefined;
    $("message-content").replaceChildren(...contentOf(c, this.message.to));
    mark($("message-content"), "hidden", false);
    $("message-content").scrollIntoView({ block: "nearest" });
    return say($("message-text"), "Hide its text");
  }

  hideText() {
    $("message-content").replaceChildren();
    mark($("message-content"), "hidden", true);
    say($("message-text"), "Show its text");
  }

  /** copyCurl copies the request that submits the same message again. */
  async copyCurl() {
    const m = this.message, c = await this.content();
    if (!c) return;
    const name = (address) => named(c, address);
    const people = { to: name(m.to), reply_to: name(c.reply_to), cc: c.cc?.map(name), bcc: c.bcc?.map(name), names: undefined };
    const body = { channel: m.channel, type: m.type, ...c, ...people, priority: m.priority, client_ref: m.client_ref, metadata: m.metadata };
    await copy(curl(this.admin.api, body), "The command");
  }
}

/** curl is the command that submits a message; the shell's FOREBAY_KEY has the key. */
export function curl(api, body, key = "$FOREBAY_KEY") {
  return `curl -sS -w '\\n' ${api}/v1/messages -H "Authorization: Bearer ${key}" -H 'Content-Type: application/json' -d '${JSON.stringify(body).replaceAll("'", "'\\''")}'`;
}

const localTime = (t) => new Date(t - t.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

/** noteOf says what a list shows. */
function noteOf(shown, page) {
  const part = page.query.has("contains") ? ` with “${page.query.get("contains")}” in reference or recipient` : "";
  const missing = page.unreachable_nodes ? ` Those of node ${page.unreachable_nodes.join(", ")} are missing, as it does not answer.` : "";
  if (shown > 0) return `${shown} shown${part}, newest first${page.has_more ? "; there are more" : ""}.${missing}`;
  if (page.has_more) return "None of the newest messages matches. “Show more” searches older ones." + missing;
  return (location.search ? "No message matches." : "There are no messages yet.") + missing;
}

/** nowOf says in a sentence how the message stands. */
function nowOf(m, cause) {
  if (m.status === "sent" && !m.final) return "The provider has taken it; it may still report what became of it.";
  if (!open.has(m.status) && m.status !== "sending") return m.error ? [m.error.message || m.error.code, m.error.channel_code ? `(${m.error.channel_code})` : ""].join(" ") : "";
  const next = m.next_attempt_at ? ` Next attempt: ${moment(m.next_attempt_at)}.` : "";
  return m.hold_reason ? `It waits for ${waitsFor[m.hold_reason] ?? m.hold_reason}.${cause ? ` ${cause.replace(/\.$/, "")}.` : ""}${next}` : "It is on its way.";
}

/** eventsOf returns everything that is known to have happened to a message. */
function eventsOf(m, callbacks) {
  const reached = (kind, steps) => steps.filter(([name]) => m[name]).map(([name, what]) => ({ at: m[name], what, kind }));
  const events = reached("", [["accepted_at", "Accepted, and safe on disk"], ["stored_at", "Stored"]]);
  for (const a of m.attempts ?? []) {
    events.push({ at: a.at, what: `Attempt ${a.n}: ${outcomes[a.outcome] ?? a.outcome.replaceAll("_", " ")}`, more: [explain(a.cause ?? a.channel_code).plain, `It took ${took(a.duration_ms / 1000)}.`].filter(Boolean).join(" "),
      quote: [a.cause ?? a.channel_code, a.response].filter(Boolean).join("\n"), kind: a.outcome === "sent" ? "ok" : "warn" });
  }
  events.push(...reached("ok", [["sent_at", "Sent"], ["delivered_at", "Delivered"], ["read_at", "Read"]]));
  if (m.failed_at) events.push({ at: m.failed_at, what: m.status[0].toUpperCase() + m.status.slice(1), more: m.error?.message, quote: m.error?.code, kind: "bad" });
  for (const c of callbacks) events.push({ at: c.accepted_at, what: "Callback to " + c.to, more: c.status + (c.attempts?.length ? `, ${plural(c.attempts.length, "attempt", "attempts")}` : ""), link: addressOf(c.id) });
  for (const d of m.deliveries ?? []) events.push({ at: d.attempts?.at(-1)?.at ?? m.stored_at ?? m.accepted_at, what: "Delivery to " + d.endpoint, more: [d.status, d.attempts && plural(d.attempts.length, "attempt", "attempts"), d.error?.message].filter(Boolean).join(", "), link: addressOf(d.id) });
  if (!m.final && m.scheduled_at && new Date(m.scheduled_at) > Date.now()) events.push({ at: m.scheduled_at, what: "Will be sent", kind: "later" });
  if (!m.final && m.next_attempt_at && m.next_attempt_at !== m.scheduled_at) events.push({ at: m.next_attempt_at, what: "Next attempt", kind: "later" });
  return events;
}
