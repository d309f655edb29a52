// The event catalog: the event types that the platform sends, with an example of each.
import { $, el, copyToClipboard } from "../static/dom.js";
import { fetchEventTypes } from "./api.js";
import { highlightSyntax, renderIfChanged } from "./components.js";

/** groupByPrefix maps a prefix such as "invoice" to its types. A name without a dot gets "". */
export function groupByPrefix(catalog) {
  const groups = new Map();
  for (const type of catalog) {
    const prefix = type.name.includes(".") ? type.name.split(".")[0] : "";
    groups.set(prefix, [...(groups.get(prefix) ?? []), type]);
  }
  return groups;
}

/** exampleBody returns the body of a test event, as httpapi/test_event.go builds it. */
export const exampleBody = (type, data = { test: true }) =>
  JSON.stringify({ type, timestamp: new Date(), data }, null, 2);

/** load renders the catalog. For view, see refresh in app.js. */
export async function load(view) {
  const catalog = await fetchEventTypes();
  if (!view.isCurrent()) return;
  renderIfChanged($("event-groups"), catalog, () =>
    [...groupByPrefix(catalog)].flatMap(([prefix, types]) => [
      el("h2", {}, `${prefix.replace(/[_-]/g, " ") || "General"} events`),
      el("ul", { class: "card" }, ...types.map((type) => el("li", {}, createEntry(type)))),
    ]),
  );
  view.show("event-catalog", "event-catalog-title", "Event catalog");
}

function createEntry({ name, description, example }) {
  const title = [el("code", {}, name), el("span", { class: "muted" }, description)];
  if (example === undefined) return el("div", { class: "event-type" }, ...title);

  const body = exampleBody(name, example);
  const copyButton = el(
    "button",
    {
      class: "button small",
      "aria-label": "Copy the example of " + name,
      onclick: () => copyToClipboard(body, "Example"),
    },
    "Copy",
  );
  return el(
    "details",
    {},
    el("summary", { class: "event-type" }, ...title, el("small", {}, "Example")),
    el(
      "div",
      { class: "example" },
      el("pre", { class: "code-block" }, ...highlightSyntax(body)),
      copyButton,
    ),
  );
}
