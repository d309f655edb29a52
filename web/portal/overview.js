// The overview: a list of the account's endpoints and their health.
import { $, el, syncList, setAttr, setText, setVisible } from "../static/dom.js";
import { request, fetchHealth, fetchEventTypes } from "./api.js";
import { openEndpointForm } from "./form.js";
import { renderURL, renderTag, renderEventTypes, onClick, platformName } from "./components.js";
import { endpointHealth, formatBoundedCount } from "./status.js";

// The portal's requests count against the account's rate limit, so each refresh fetches the health
// of only a few endpoints, starting with the least recently fetched.
const maxEndpointsPerRefresh = 5;
const healthCache = new Map(); // endpoint ID → {fetchedAt, version, health}
const countLimit = 100;
let currentEndpoints; // undefined until the refresh in progress has them

setText(
  $("overview-lead"),
  `Notify your own systems when something happens in ${platformName || "your account"}.`,
);
for (const id of ["add", "add-first"]) onClick(id, () => openEndpointForm());

/**
 * load renders the list of endpoints, and then adds the counts of their events.
 * For view, see refresh in app.js.
 */
export async function load(view) {
  currentEndpoints = undefined;
  const endpoints = (await request("GET", "/endpoints")).data;
  setVisible("catalog-link", (await fetchEventTypes()).length > 0);
  if (!view.isCurrent()) return;

  currentEndpoints = endpoints;
  if (view.isNew) healthCache.clear();
  render(endpoints);
  view.show("overview", "overview-title", "Endpoints");

  const fetchedAt = (endpoint) => cachedHealthOf(endpoint)?.fetchedAt ?? 0;
  for (const endpoint of endpoints
    .toSorted((a, b) => fetchedAt(a) - fetchedAt(b))
    .slice(0, maxEndpointsPerRefresh)) {
    const health = await fetchHealth(endpoint.id, { limit: countLimit });
    if (!view.isCurrent()) return;
    healthCache.set(endpoint.id, { fetchedAt: Date.now(), version: versionOf(endpoint), health });
    render(endpoints);
  }
}

/** clear removes the counts, which need the database, and also the list if that has failed too. */
export function clear() {
  healthCache.clear();
  if (currentEndpoints) return render(currentEndpoints);

  $("endpoints").replaceChildren();
  for (const id of ["endpoints", "empty-state"]) setVisible(id, false);
  return undefined;
}

const versionOf = ({ state, updated_at, last_attempt_at }) =>
  [state, updated_at, Boolean(last_attempt_at)].join();

/** cachedHealthOf ignores an entry that the list of endpoints has overtaken. */
function cachedHealthOf(endpoint) {
  const entry = healthCache.get(endpoint.id);
  return entry?.version === versionOf(endpoint) ? entry : undefined;
}

const describeCounts = (health) =>
  ["waiting", "failed"]
    .filter((name) => health?.[name].count)
    .map((name) => `${formatBoundedCount(health[name])} ${name}`)
    .join(", ");

function render(endpoints) {
  setVisible("empty-state", endpoints.length === 0);
  setVisible("endpoints", endpoints.length > 0);
  setVisible("add", endpoints.length > 0);

  syncList(
    $("endpoints"),
    endpoints,
    (endpoint) => endpoint.id,
    createRow,
    (row, endpoint) => {
      const fetched = cachedHealthOf(endpoint)?.health,
        health = endpointHealth(endpoint, fetched),
        find = (selector) => row.querySelector(selector);
      renderURL(find("a"), endpoint.url);
      setAttr(find("a"), "title", endpoint.url);
      setText(find(".description"), endpoint.description);
      renderEventTypes(find(".chips"), endpoint.types, 3);
      renderTag(find(".tag"), health);
      setText(find(".health-summary"), `${health.summary}\n${describeCounts(fetched)}`.trim());
    },
  );
}

const createRow = (endpoint) =>
  el(
    "li",
    {},
    el(
      "div",
      {},
      el("a", { class: "url", href: "?endpoint=" + endpoint.id, "data-view": true }),
      el("p", { class: "description" }),
      el("ul", { class: "chips", "aria-label": "Events" }),
    ),
    el(
      "div",
      { class: "health" },
      el("span", { class: "tag" }),
      el("p", { class: "health-summary" }),
    ),
  );
