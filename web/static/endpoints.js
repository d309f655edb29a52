// Receivers of webhooks that fail. Those for which messages wait stand below the verdict. Endpoints
// that have failed for long are one line, as some always do, and behind it which ones.
import { explain } from "./causes.js";
import { $, el, list, mark, say } from "./dom.js";
import { count, moment, plural } from "./words.js";

const shownAtMost = 200;

export class Endpoints {
  constructor(admin) {
    this.admin = admin;
    $("endpoints-more").addEventListener("toggle", () => this.load());
  }

  draw(s) {
    const w = s.webhooks ?? {}, bad = (w.failing ?? 0) + (w.disabled ?? 0);
    mark($("part-endpoints"), "hidden", !s.channels?.some((c) => c.name === "webhook"));
    say($("endpoints-line"), lineOf(w));
    mark($("endpoints-more"), "hidden", bad === 0);
    const most = w.backlog?.top_receivers ?? [], others = (w.backlog?.receivers ?? 0) - most.length;
    mark($("held-section"), "hidden", most.length === 0);
    this.fill($("held"), most);
    say($("held-more"), others > 0 ? `And ${count(others)} more, for which fewer messages wait.` : "");
  }

  async load() {
    if (!$("endpoints-more").open) return;
    if (!this.admin.loggedIn) {
      this.fill($("endpoints"), []);
      say($("endpoints-note"), "Log in to see them.");
      return;
    }
    try {
      const all = (await this.admin.call("GET /endpoints")).data ?? [], shown = all.slice(0, shownAtMost);
      this.fill($("endpoints"), shown.map(asReceiver));
      say($("endpoints-note"), all.length > shown.length ? `The first ${shownAtMost} of ${count(all.length)}; forebay endpoint list has all.` : shown.length === 0 ? "None fails any more." : "");
    } catch (e) {
      say($("endpoints-note"), "They could not be read: " + e.message);
    }
  }

  /** fill shows receivers, each with its last answer, the way to its messages, and "Try now". */
  fill(rows, receivers) {
    list(rows, receivers, (r) => r.name, (r) => el("li", {},
      el("span", { class: "grow" }, el("b"), el("small")),
      el("span", { class: "grow" }, el("span"), el("small", { class: "technical" })),
      el("span", { class: "buttons" },
        el("a", { href: "messages?" + messagesOf(r), "data-view": true }),
        el("button", { class: "button", type: "button", onclick: () => this.admin.tryNow(r) }, "Try now"))),
    (row, r) => {
      const [[host, state], [plain, technical], [link, button]] = [...row.children].map((e) => e.children);
      const cause = explain(r.cause);
      say(host, r.host);
      say(state, [r.account, r.since && "fails since " + moment(r.since), r.off].filter(Boolean).join(" · "));
      say(plain, cause.plain);
      say(technical, cause.technical);
      say(link, r.messages ? plural(r.messages, "message waits", "messages wait") : "Its messages");
      mark(button, "aria-label", "Try now: " + r.host);
      mark(button, "hidden", Boolean(r.off) || !this.admin.offers("POST /receivers/:receiver/retry")); // nothing waits for one that is switched off
    });
  }
}

const messagesOf = (r) => new URLSearchParams(r.endpoint ? { endpoint: r.endpoint }
  : { contains: "//" + r.host, channel: "webhook", status: "queued", callbacks: true });

/** asReceiver returns an endpoint in the form that the status has for receivers. */
function asReceiver(e) {
  const why = { gone: ": it is gone", account: " by its account", operator: " by an operator" }[e.reason] ?? "";
  const answer = e.last_response ?? "";
  return {
    name: "webhook:" + e.id, endpoint: e.id, account: e.account, host: e.host, since: e.since,
    cause: /^\d/.test(answer) ? "the receiver answered " + answer : answer,
    off: e.disabled_at ? "switched off " + moment(e.disabled_at) + why : "",
  };
}

function lineOf(w) {
  const bad = (w.failing ?? 0) + (w.disabled ?? 0);
  if (!w.endpoints) return "There are none yet.";
  if (!bad && w.backlog?.top_receivers.some((r) => r.endpoint)) return "Some fail, but none for long: see the top of this page.";
  if (!bad) return w.endpoints === 1 ? "It works." : `All ${count(w.endpoints)} work.`;
  const off = w.disabled ? `, ${count(w.disabled)} of them switched off` : "";
  return `${count(bad)} of ${plural(w.endpoints, "endpoint", "endpoints")} fail${bad === 1 ? "s" : ""}${off}; ${count(w.newly_failing ?? 0)} since yesterday. Their accounts are told.`;
}
