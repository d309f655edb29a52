// The page for customers: it shows the view that the address names, and keeps it up to date.
import { $, say, show } from "../static/dom.js";
import { Refusal, currentKey, key, news } from "./api.js";
import * as endpoint from "./endpoint.js";
import * as overview from "./overview.js";
import { platform } from "./parts.js";

// It asks and opens no feed, as feeds would use up the places that the account's plan has.
const every = 5000; // ms

let asked = 0; // counts the refreshes; only the latest one draws
let shown; // the query of the view that is drawn
let timer;
let moved = false; // the customer has gone from one view to another
let ended = false;

function turnTo(section, title) {
  for (const id of ["loading", "ended", "overview", "endpoint"]) show(id, id === section);
  show("foot", section === "overview" || section === "endpoint");
  document.title = [title, "Webhooks", platform].filter(Boolean).join(" · ");
}

function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog[open]")) dialog.close();
}

/**
 * refresh has the view load and draw itself. It gets {isNew, current, show}: whether it was not
 * shown before, whether its answers still count, and how to appear once it has something to show.
 */
async function refresh() {
  clearTimeout(timer);
  if (ended) return;
  const mine = ++asked,
    query = location.search,
    id = new URLSearchParams(query).get("endpoint");
  const view = {
    isNew: shown !== query,
    current: () => mine === asked,
    show(section, heading, title) {
      turnTo(section, title);
      // A page that has just been loaded takes the focus from nobody: it may be in a frame.
      if (view.isNew && moved) $(heading).focus({ preventScroll: true });
      shown = query;
    },
  };
  let trouble = "";
  try {
    await (id ? endpoint.load(view, id) : overview.load(view));
  } catch (e) {
    if (!(e instanceof Refusal)) throw e;
    if (e.status === 404 && view.isNew && view.current()) return go("./", "replaceState");
    trouble =
      e.status === 404
        ? "This no longer exists."
        : "This page cannot be updated right now. It keeps trying.";
  }
  if (!view.current()) return;
  say($("trouble"), trouble);
  show("trouble", trouble);
  timer = setTimeout(() => document.hidden || refresh(), every);
}

function go(address, how = "pushState") {
  history[how]({ key }, "", address);
  arrive();
}

function arrive() {
  if (currentKey() !== key) return location.reload(); // the platform has given its frame a new link
  if (ended) return undefined;
  closeDialogs();
  turnTo("loading");
  shown = undefined;
  moved = true;
  scrollTo(0, 0);
  return refresh();
}

function end(title, text) {
  ended = true;
  asked++;
  closeDialogs();
  say($("secret"), "");
  say($("ended-title"), title);
  say($("ended-text"), text);
  show("trouble", false);
  turnTo("ended", title);
  if (document.hasFocus()) $("ended-title").focus();
}

const home = platform || "the site that you came from";

news.addEventListener("changed", (e) => (e.detail ? go(e.detail) : refresh()));
news.addEventListener("ended", (e) =>
  e.detail === "suspended"
    ? end(
        "Your account is suspended",
        "No events are sent for now. Contact our support to find out more.",
      )
    : end(
        "This link has expired",
        `Links to this page last only a short while. Open it again from ${home}. Your endpoints are not affected.`,
      ),
);

addEventListener("popstate", arrive);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
document.addEventListener("click", (e) => {
  e.target.closest("[data-close]")?.closest("dialog").close();
  if (e.target.matches(".sheet")) e.target.close(); // its backdrop
  const link = e.target.closest("a[data-view]");
  if (!link) return;
  e.preventDefault(); // also for a new tab, which would not have the key
  go(link.href);
});

say($("zone"), Intl.DateTimeFormat().resolvedOptions().timeZone.replaceAll("_", " "));
if (key) refresh();
else end("This page needs a link", `Open it from ${home}, where you are signed in.`);
