// The story of a message, as the status page and the page for customers tell it, each in its words.
import { el } from "./dom.js";

const precise = (t) => new Date(t).toLocaleString([], {
  day: "numeric", month: "short", hour: "2-digit", minute: "2-digit", second: "2-digit",
  fractionalSecondDigits: 3, hourCycle: "h23",
});

/**
 * tell fills a list of the class timeline with events, in the order of time. An event is
 * {at, what, more, quote, link, kind}: quote is what somebody has answered, and kind is ok, warn,
 * bad or later. A list that has these events already is left alone.
 */
export function tell(timeline, events, when = precise) {
  const ordered = events.toSorted((a, b) => new Date(a.at) - new Date(b.at));
  const shown = JSON.stringify(ordered);
  if (timeline.dataset.shown === shown) return;
  timeline.dataset.shown = shown;
  timeline.replaceChildren(...ordered.map((e) => el("li", { class: e.kind ?? "" },
    el("time", { datetime: e.at, title: e.at }, when(e.at)),
    el("span", {},
      e.link ? el("a", { href: e.link, "data-view": true }, e.what) : e.what,
      e.more ? el("small", {}, e.more) : null,
      e.quote ? el("samp", {}, e.quote) : null))));
}
