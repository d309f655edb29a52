// The overview: a list of the account's endpoints and their health.
import { $, el, syncList, setAttr, setText, setVisible } from "../static/dom.js";
import { request, fetchDeliveries, fetchEventTypes } from "./api.js";
import { openEndpointForm } from "./form.js";
import { renderURL, renderTag, renderEventTypes, onClick, platformName } from "./components.js";
import { endpointHealth } from "./status.js";

// The portal's requests count against the account's rate limit, so each refresh fetches deliveries
// for only a few endpoints, starting with the least recently fetched.
const maxEndpointsPerRefresh = 5;
const deliveryCache = new Map(); // endpoint ID → {fetchedAt, deliveries}

setText(
  $("overview-lead"),
  `Notify your own systems when something happens in ${platformName || "your account"}.`,
);
for (const id of ["add", "add-first"]) onClick(id, () => openEndpointForm());

/**
 * load renders the list of endpoints, and then updates their health from their recent deliveries.
 * For view, see refresh in app.js.
 */
export async function load(view) {
  const endpoints = (await request("GET", "/endpoints")).data;
  setVisible("catalog-link", (await fetchEventTypes()).length > 0);
  if (!view.isCurrent()) return;

  render(endpoints);
  view.show("overview", "overview-title", "Endpoints");

  const fetchedAt = (endpoint) => deliveryCache.get(endpoint.id)?.fetchedAt ?? 0;
  for (const endpoint of endpoints
    .toSorted((a, b) => fetchedAt(a) - fetchedAt(b))
    .slice(0, maxEndpointsPerRefresh)) {
    deliveryCache.set(endpoint.id, {
      fetchedAt: Date.now(),
      deliveries: (await fetchDeliveries(endpoint.id, 25)).data,
    });
    if (!view.isCurrent()) return;
    render(endpoints);
  }
}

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
      const health = endpointHealth(endpoint, deliveryCache.get(endpoint.id)?.deliveries),
        find = (selector) => row.querySelector(selector);
      renderURL(find("a"), endpoint.url);
      setAttr(find("a"), "title", endpoint.url);
      setText(find(".description"), endpoint.description);
      renderEventTypes(find(".chips"), endpoint.types, 3);
      renderTag(find(".tag"), health);
      setText(find(".health-summary"), health.summary);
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
