// The deliveries of an endpoint, a page at a time, and one of them with its request and answers.
import { $, el, list, mark, say, show, toast } from "../static/dom.js";
import { tell } from "../static/story.js";
import { count, took } from "../static/words.js";
import { ask, changed, deliveriesOf } from "./api.js";
import { coloured, drawTag, indented, onClick, redraw } from "./parts.js";
import { answerTo, callsOf, second, standingOf } from "./state.js";

const pageSize = 15;

let endpointID;
let cursors = []; // of the pages after the first, up to the one that is wanted
let drawn; // the page in the table: {cursors, deliveries, next}
let off; // the endpoint is switched off
let opened; // the id of the delivery in the dialog

/** begin empties the table for another endpoint. */
export function begin(id) {
  [endpointID, cursors, drawn] = [id, [], undefined];
  $("deliveries").replaceChildren();
  say($("no-deliveries"), "Loading…");
  show("no-deliveries", true);
  show("deliveries-table", false);
  show("pages", false);
}

/** load draws the page that is wanted, and returns the newest deliveries. */
export async function load(view, endpoint) {
  off = endpoint.state === "disabled";
  const wanted = cursors;
  const first = await pageAt("", view);
  const page = wanted.length ? await pageAt(wanted.at(-1), view) : first;
  if (!view.current()) return [];
  drawn = { cursors: wanted, deliveries: page.data, next: page.next_cursor };
  drawPage();
  if ($("delivery-dialog").open) await loadOne();
  return first.data;
}

/** pageAt goes on while pages are empty: each covers only what could be searched in a moment. */
async function pageAt(cursor, view) {
  let page = await deliveriesOf(endpointID, pageSize, cursor);
  while (page.has_more && page.data.length === 0 && view.current()) {
    page = await deliveriesOf(endpointID, pageSize, page.next_cursor);
  }
  return page;
}

function drawPage() {
  const { deliveries, next } = drawn,
    before = drawn.cursors.length;
  say(
    $("no-deliveries"),
    before
      ? "There are no older deliveries."
      : "No events yet. Each one appears here, with your server’s answer.",
  );
  show("no-deliveries", deliveries.length === 0);
  show("deliveries-table", deliveries.length > 0);
  show("pages", before > 0 || next);
  say($("page"), "Page " + count(before + 1));
  mark($("newer"), "aria-disabled", String(before === 0));
  mark($("older"), "aria-disabled", String(!next));
  mark($("deliveries-table"), "aria-busy", false);
  const resent = new Set(deliveries.map((d) => d.resend_of));
  list(
    $("deliveries"),
    deliveries,
    (d) => d.id,
    row,
    (tr, d) => {
      const standing = standingOf(d);
      const again = standing.kind !== "ok" && resent.has(d.event ?? d.id) ? "sent again since" : "";
      drawTag(tr.querySelector(".tag"), standing);
      say(tr.querySelector(".answer"), standing.answer);
      say(
        tr.querySelector(".more"),
        [standing.more, again].filter(Boolean).join(", ").replace(/^s/, "S"),
      );
    },
  );
}

const nameOf = (d) => d.type ?? "Webhook";

const row = (d) =>
  el(
    "tr",
    { onclick: () => open(d.id) },
    el(
      "td",
      {},
      el("button", { class: "event", "aria-haspopup": "dialog" }, nameOf(d)),
      d.resend_of ? el("small", {}, "resent") : null,
    ),
    el("td", {}, el("span", { class: "tag" })),
    el("td", {}, el("span", { class: "answer" }), el("small", { class: "more" })),
    el("td", {}, el("time", { datetime: d.accepted_at }, second(d.accepted_at))),
  );

function turnTo(wanted) {
  cursors = wanted;
  mark($("deliveries-table"), "aria-busy", "true");
  changed();
}
$("older").addEventListener("click", () => drawn.next && turnTo([...drawn.cursors, drawn.next]));
$("newer").addEventListener(
  "click",
  () => drawn.cursors.length && turnTo(drawn.cursors.slice(0, -1)),
);

/** showNewest turns to the first page, where what was sent again appears. */
export const showNewest = () => turnTo([]);

function open(id) {
  opened = id;
  drawOne(drawn.deliveries.find((d) => d.id === id));
  say($("delivery-wrong"), "");
  show("request-head", false);
  redraw($("request-body"), "", () => ["Loading…"]);
  $("delivery-dialog").showModal();
  loadOne().catch((e) => say($("delivery-wrong"), e.message));
}

async function loadOne() {
  const id = opened;
  const {
    message: d,
    webhook_id: webhookID,
    body,
  } = await ask("GET", `/endpoints/${endpointID}/deliveries/${id}`);
  if (id !== opened) return;
  drawOne(d);
  say(
    $("request-head"),
    "webhook-id: " + webhookID + (d.type ? "\nforebay-event-type: " + d.type : ""),
  );
  show("request-head", true);
  redraw($("request-body"), id, () =>
    body ? coloured(indented(body)) : ["Its content is no longer kept."],
  );
}

function drawOne(d) {
  const standing = standingOf(d);
  say($("delivery-title"), nameOf(d));
  drawTag($("delivery-state"), standing);
  say(
    $("delivery-now"),
    standing.sentence + (d.final && off ? " To send it again, switch the endpoint on." : ""),
  );
  show("delivery-resend", d.final && !off);
  tell($("timeline"), storyOf(d, standing), second);
}

function storyOf(d, standing) {
  const events = [{ at: d.accepted_at, what: d.resend_of ? "Sent again" : "Event created" }];
  for (const a of callsOf(d)) {
    events.push({
      at: a.at,
      what: answerTo(a, d.error),
      quote: a.response,
      kind: a.outcome === "sent" ? "ok" : "bad",
      more: `Attempt ${a.n}, ${took(a.duration_ms / 1000)}`,
    });
  }
  if (d.failed_at)
    events.push({ at: d.failed_at, what: standing.label === "Missed" ? "Not sent" : "Given up" });
  if (!d.final && d.next_attempt_at)
    events.push({ at: d.next_attempt_at, what: "Next try", kind: "later" });
  return events;
}

onClick(
  "delivery-resend",
  async () => {
    await ask("POST", `/messages/${opened}/resend`);
    $("delivery-dialog").close();
    toast("The event is sent again, as a new delivery.");
    showNewest();
  },
  "delivery-wrong",
);
