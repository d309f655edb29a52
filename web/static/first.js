// The first minutes: how to send a message, and that it has arrived.
import { $, copy, el, list, mark, say } from "./dom.js";
import { curl } from "./messages.js";
import { sum, took } from "./words.js";

const enough = 10; // messages, after which nobody needs to be shown any more

let lines = "";
$("first-copy").addEventListener("click", () => copy(lines, "The command"));

export function first(s, api) {
  const none = s.wal.last_seq === 0;
  const there = s.wal.last_seq < enough && s.health !== "unready" && !s.draining;
  mark($("first-section"), "hidden", !there);
  if (!there) return;
  const send = curl(api, { channel: "archive", body: "Hello, Forebay" }, s.dev_key);
  lines = s.dev_key ? send : "forebay account create acme --plan premium\nFOREBAY_KEY=$(forebay key create acme)\n" + send;
  say($("first-text"), s.dev_key ? "An account is ready. In a terminal on this machine:" : "On this machine, create an account and a key, and send with it:");
  say($("first-code"), lines);
  const stored = !none && sum(s.wal.backlog) === 0 && s.store.up;
  list($("first-steps"), [["accepted", !none, "Accepted" + (none || !s.intake.latency.p99 ? "" : `, and safe on disk within ${took(s.intake.latency.p99)}`)], ["stored", stored, stored ? "In the store" : "Stored"]], ([key]) => key,
    () => el("li"), (e, [, done, text]) => { e.className = done ? "done" : ""; say(e, text); });
  mark($("first-see"), "hidden", !stored);
  say($("first-title"), none ? "Send the first message" : stored ? "It has arrived" : "It is coming");
}
