// What happened to a message: search, and one message with its timeline.
import { $, copy, el, facts, mark, say } from "./dom.js";
import { tell } from "./story.js";
import { count, moment, plural, took } from "./words.js";

const idPattern = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/i;
const again = new Set(["failed", "undelivered", "rejected", "suppressed", "expired"]); // did not arrive
const open = new Set(["accepted", "scheduled", "queued"]);               // can be canceled
const addressOf = (id) => "messages?id=" + id;
const statusTag = (status) => el("span", { class: "tag " + (again.has(status) ? "bad" : ["sent", "delivered", "read", "stored"].includes(status) ? "ok" : "") }, status);
const waitsFor = {
  breaker_open: "its service to be reached again", throttled: "the service, which has asked for a pause", scheduled: "its time", retry: "the next attempt",
  channel_stopped: "its channel, which has stopped", channel_off: "its channel, which is switched off", suspended: "its account, which is suspended",
  refusals: "others like it, which are refused", store_down: "the database",
  turn: "its turn, as others come first", node_away: "its node, which does not respond",
};

// What an attempt came to.
const outcomes = {
  sent: "taken", refused: "refused for good", unclear: "refused", later: "to be tried again", throttled: "asked to wait", stopped: "the channel stopped", unknown: "no answer",
};

/** queryOf turns the text of the search into the filter that it means. */
function queryOf(text) {
  if (!text) return {};
  return /^\+|@|^https?:/.test(text) ? { to: text } : { client_ref: text };
}

const fields = { account: "find-account", status: "find-status", channel: "find-channel" };
const times = { accepted_after: "find-after", accepted_before: "find-before" };

export class Messages {
  constructor(admin, views) {
    Object.assign(this, { admin, views, cursor: "", asked: 0 });
    $("search").addEventListener("submit", (e) => { e.preventDefault(); this.searchAnew(); });
    $("search").addEventListener("input", () => { clearTimeout(this.typing); this.typing = setTimeout(() => this.searchAnew(), 250); });
    $("found-more").addEventListener("click", () => this.search(true));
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
    this.search(false);
  }

  fillForm(query) {
    $("find-text").value = query.get("to") ?? query.get("client_ref") ?? "";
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
    history.replaceState(null, "", "messages" + (query.size ? "?" + query : ""));
    return this.search(false);
  }

  async search(more) {
    const mine = ++this.asked, query = new URLSearchParams(location.search);
    query.set("limit", "25");
    if (more) query.set("cursor", this.cursor);
    let page;
    try {
      do { // until there is something to show: a page covers what could be searched in a moment
        page = await this.admin.call("GET", "/messages?" + query);
        query.set("cursor", page.next_cursor ?? "");
      } while (page.has_more && !page.data?.length && mine === this.asked);
    } catch (e) {
      if (mine === this.asked) say($("found-note"), "The search failed: " + e.message);
      return;
    }
    if (mine !== this.asked) return; // something else has been typed since
    const rows = (page.data ?? []).map((m) => this.row(m));
    if (more) $("found").append(...rows);
    else $("found").replaceChildren(...rows);
    this.cursor = page.next_cursor ?? "";
    const shown = $("found").children.length;
    mark($("found-more"), "hidden", !page.has_more);
    mark($("found-table"), "hidden", shown === 0);
    this.offerRequeue();
    say($("found-note"), shown === 0 ? (location.search ? "No message matches." : "There are no messages yet.") : `${shown} shown, newest first${page.has_more ? "; there are more" : ""}.` + (page.unanswered ? ` Those of node ${page.unanswered.join(", ")} are missing, as it does not answer.` : ""));
  }

  row(m) {
    const why = m.error ? m.error.message || m.error.code : m.hold_reason ? "Waits for " + (waitsFor[m.hold_reason] ?? m.hold_reason) : "";
    return el("tr", { "data-id": m.id, "data-again": again.has(m.status) },
      el("td", {}, el("a", { href: addressOf(m.id), "data-view": true }, moment(m.accepted_at)), el("code", { class: "id" }, m.id)), el("td", {}, statusTag(m.status)),
      el("td", {}, el("div", { class: "name" }, m.account)), el("td", {}, m.channel + (m.callback ? ", callback" : m.event ? ", delivery" : "")),
      el("td", {}, m.to ?? m.type ?? "", m.client_ref ? el("small", {}, "Reference " + m.client_ref) : null, why ? el("small", {}, why) : null));
  }

  failedShown() { return [...$("found").querySelectorAll("[data-again]")].slice(0, 1000); } // as many as one order may name

  offerRequeue() {
    const n = this.failedShown().length;
    mark($("found-requeue"), "hidden", n === 0);
    say($("found-requeue"), n === 1 ? "Requeue the one that did not arrive" : `Requeue the ${n} that did not arrive`);
  }

  async requeueShown() {
    const rows = this.failedShown(), n = plural(rows.length, "message", "messages");
    const done = await this.admin.act(`Send ${n} again?`, "They are submitted again, as new messages with low priority.", "Requeue " + n, "POST", "/messages/requeue", { ids: rows.map((r) => r.dataset.id) }, (answer) =>
      [`${plural(answer.requeued, "message is", "messages are")} in the queue again.`, answer.repeated ? `${count(answer.repeated)} had been requeued before.` : "", answer.refused?.length ? `${count(answer.refused.length)} were skipped: they are on their way, or their texts were deleted.` : ""].filter(Boolean).join(" "));
    if (!done) return;
    for (const r of rows) mark(r, "data-again", false);
    this.offerRequeue();
  }

  /** load gets one message, and again every two seconds while it is on its way. */
  async load(id) {
    const mine = ++this.asked;
    let m, callbacks;
    try {
      m = await this.admin.call("GET", "/messages/" + encodeURIComponent(id));
      callbacks = m.callback ? [] : ((await this.admin.call("GET", `/messages?channel=webhook&limit=20&account=${encodeURIComponent(m.account)}&client_ref=${m.id}`)).data ?? []).filter((c) => c.callback);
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
    mark($("message-requeue"), "hidden", open.has(m.status) || m.status === "sending");
    mark($("message-cancel"), "hidden", !open.has(m.status) && !m.deliveries?.some((d) => open.has(d.status)));
    mark($("message-unlist"), "hidden", m.status !== "suppressed");
    $("message-now").replaceChildren(statusTag(m.status), " " + nowOf(m));
    tell($("timeline"), eventsOf(m, callbacks));
    facts($("message-facts"), [["Id", m.id], ["Account", m.account + (m.test ? " (test key)" : "")], ["Channel", m.channel + (m.callback ? ", callback" : m.event ? ", delivery" : "")], ["Type", m.type], ["To", m.to], ["Event", m.event], ["Priority", m.priority], ["Reference", m.client_ref],
      ["Accepted by", "node " + m.node], ["Expires", m.expires_at ? moment(m.expires_at) : "never"], ["Provider's id", m.provider_id], ["Sent again from", m.resend_of], ["Duplicate of", m.duplicate_of],
      ...Object.entries(m.metadata ?? {})]);
  }

  async requeue() {
    await this.admin.act("Send this message again?", "It is submitted again as a new message with low priority.", "Requeue", "POST", "/messages/requeue", { ids: [this.message.id] }, (answer) =>
      answer.refused?.length ? "Not done: it is on its way, or its text was deleted." : answer.repeated ? "It was requeued before." : "It is in the queue again, as a new message.");
  }

  async cancel() {
    if (await this.admin.act("Cancel this message?", "It will never be sent.", "Cancel it", "POST", `/messages/${this.message.id}/cancel`, undefined, "It is canceled.")) this.load(this.message.id);
  }

  async unlist() {
    const m = this.message, [address] = m.error.message.split(" ");
    await this.admin.act(`Send to ${address} again?`, `The address is taken off the suppression list of ${m.account}. This message is not sent by that: requeue it.`, "Take off the list", "DELETE",
      `/accounts/${encodeURIComponent(m.account)}/suppressions/${encodeURIComponent(address)}`, undefined, "It is off the list.");
  }

  async content() {
    try {
      return await this.admin.call("GET", `/messages/${this.message.id}/content`);
    } catch (e) {
      say($("message-note"), "Its text could not be read: " + e.message);
      return undefined;
    }
  }

  async showText() {
    if (!$("message-content").hidden) return this.hideText();
    const c = await this.content();
    if (!c) return undefined;
    const parts = [["Subject", c.subject], ["Text", c.body], ["HTML", c.html], ...["template", "media", "reply_to", "cc", "bcc", "headers", "attachments"].map((name) => [name, c[name] && JSON.stringify(c[name], null, 2)])].filter(([, text]) => text);
    $("message-content").replaceChildren(...parts.flatMap(([name, text]) => [el("h3", {}, name), el("pre", { tabindex: "0" }, text)]));
    mark($("message-content"), "hidden", false);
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
    const body = { channel: m.channel, type: m.type, to: m.to, ...c, priority: m.priority, client_ref: m.client_ref, metadata: m.metadata };
    await copy(curl(this.admin.api, body), "The command");
  }
}

/** curl is the command that submits a message; the shell's FOREBAY_KEY has the key. */
export function curl(api, body, key = "$FOREBAY_KEY") {
  return `curl -sS -w '\\n' ${api}/v1/messages -H "Authorization: Bearer ${key}" -H 'Content-Type: application/json' -d '${JSON.stringify(body).replaceAll("'", "'\\''")}'`;
}

const localTime = (t) => new Date(t - t.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

/** nowOf says in a sentence how the message stands. */
function nowOf(m) {
  if (m.status === "sent" && !m.final) return "The provider has taken it; it may still report what became of it.";
  if (!open.has(m.status) && m.status !== "sending") return m.error ? [m.error.message || m.error.code, m.error.channel_code ? `(${m.error.channel_code})` : ""].join(" ") : "";
  const next = m.next_attempt_at ? ` Next attempt: ${moment(m.next_attempt_at)}.` : "";
  return m.hold_reason ? `It waits for ${waitsFor[m.hold_reason] ?? m.hold_reason}${m.hold_cause ? ": " + m.hold_cause.replace(/\.$/, "") : ""}.${next}` : "It is on its way.";
}

/** eventsOf returns everything that is known to have happened to a message. */
function eventsOf(m, callbacks) {
  const reached = (kind, steps) => steps.filter(([name]) => m[name]).map(([name, what]) => ({ at: m[name], what, kind }));
  const events = reached("", [["accepted_at", "Accepted, and safe on disk"], ["stored_at", "Stored"]]);
  for (const a of m.attempts ?? []) {
    events.push({ at: a.at, what: `Attempt ${a.n}: ${outcomes[a.outcome] ?? a.outcome.replaceAll("_", " ")}`, more: [a.channel_code && "answer " + a.channel_code, "took " + took(a.duration_ms / 1000), a.cause, a.answer && `“${a.answer}”`].filter(Boolean).join(" · "), kind: a.outcome === "sent" ? "ok" : "warn" });
  }
  events.push(...reached("ok", [["sent_at", "Sent"], ["delivered_at", "Delivered"], ["read_at", "Read"]]));
  if (m.failed_at) events.push({ at: m.failed_at, what: m.status[0].toUpperCase() + m.status.slice(1), more: m.error ? [m.error.code, m.error.message].filter(Boolean).join(": ") : "", kind: "bad" });
  for (const c of callbacks) events.push({ at: c.accepted_at, what: "Callback to " + c.to, more: c.status + (c.attempts?.length ? `, ${plural(c.attempts.length, "attempt", "attempts")}` : ""), link: addressOf(c.id) });
  for (const d of m.deliveries ?? []) events.push({ at: d.attempts?.at(-1)?.at ?? m.stored_at ?? m.accepted_at, what: "Delivery to " + d.endpoint, more: [d.status, d.attempts && plural(d.attempts.length, "attempt", "attempts"), d.error?.message].filter(Boolean).join(", "), link: addressOf(d.id) });
  if (!m.final && m.scheduled_at && new Date(m.scheduled_at) > Date.now()) events.push({ at: m.scheduled_at, what: "Will be sent", kind: "later" });
  if (!m.final && m.next_attempt_at && m.next_attempt_at !== m.scheduled_at) events.push({ at: m.next_attempt_at, what: "Next attempt", kind: "later" });
  return events;
}
