// The list of endpoints.
import { $, el, list, mark, say, show } from "../static/dom.js";
import { ask, deliveriesOf } from "./api.js";
import { openForm } from "./form.js";
import { drawAddress, drawTag, drawTypes, onClick, platform } from "./parts.js";
import { healthOf } from "./state.js";

// The page's requests count against the account's plan, so it looks at a few endpoints at a time.
const looksAtOnce = 5;
const latest = new Map(); // by endpoint: {at, deliveries}

say($("overview-lead"), `Hear in your own systems what happens in ${platform || "your account"}.`);
for (const id of ["add", "add-first"]) onClick(id, () => openForm());

/** load draws the list, and then what the latest deliveries say. view is as in app.js. */
export async function load(view) {
  const all = (await ask("GET", "/endpoints")).data;
  if (!view.current()) return;
  draw(all);
  view.show("overview", "overview-title", "Endpoints");
  const lookedAt = (e) => latest.get(e.id)?.at ?? 0;
  for (const e of all.toSorted((a, b) => lookedAt(a) - lookedAt(b)).slice(0, looksAtOnce)) {
    latest.set(e.id, { at: Date.now(), deliveries: (await deliveriesOf(e.id, 25)).data });
    if (!view.current()) return;
    draw(all);
  }
}

function draw(all) {
  show("none", all.length === 0);
  show("endpoints", all.length > 0);
  show("add", all.length > 0);
  list(
    $("endpoints"),
    all,
    (e) => e.id,
    row,
    (li, e) => {
      const health = healthOf(e, latest.get(e.id)?.deliveries),
        part = (name) => li.querySelector(name);
      drawAddress(part("a"), e.url);
      mark(part("a"), "title", e.url);
      say(part(".about"), e.description);
      drawTypes(part(".chips"), e.types, 3);
      drawTag(part(".tag"), health);
      say(part(".line"), health.line);
    },
  );
}

const row = (e) =>
  el(
    "li",
    {},
    el(
      "div",
      {},
      el("a", { class: "address", href: "?endpoint=" + e.id, "data-view": true }),
      el("p", { class: "about" }),
      el("ul", { class: "chips", "aria-label": "Events" }),
    ),
    el("div", { class: "health" }, el("span", { class: "tag" }), el("p", { class: "line" })),
  );
