// The page of one account. Each part loads by itself, and only if the role may call its operations.
import { renderEventTypes } from "../portal/components.js";
import { endpointHealth, formatWithZone } from "../portal/status.js";
import { renderUsage } from "./accounts.js";
import { $, el, setAttr, setText, setVisible } from "./dom.js";
import { pluralize } from "./format.js";
import { alertsOfProvider, alertTitle, failureOf } from "./health.js";
import { Latest } from "./latest.js";
import { searchURL } from "./router.js";
import { syncShortList } from "./shortlist.js";
import { fetchMessages, renderMessages } from "./table.js";

const maxRows = 5;
const maxFailures = 10;
const refreshIntervalMs = 10_000;
// A message that is held for one of these reasons may never have been attempted.
const outageReasons = ["breaker_open", "channel_stopped", "channel_disabled"];

// Each part has its section's ID, a route that the role needs, and a function that loads its data.
// That function changes nothing on the page. It returns another one, which shows the data.
const parts = [
  ["account-plan", "GET /limits/:account", loadPlan],
  ["account-endpoints", "GET /endpoints", loadEndpoints],
  ["account-providers", "GET /providers", loadProviders],
  ["account-failures", "GET /messages", loadFailures],
  ["account-messages", "GET /messages", loadMessages],
].map(([id, route, load]) => ({ id, route, load, latest: new Latest() }));

let endpointCounts; // of failing and disabled endpoints, when the list was loaded

/** showAccount loads the page of the account in the URL, if that is the current view. */
export function showAccount(admin, router) {
  for (const part of parts) {
    part.latest.cancel();
    clearTimeout(part.timer);
    part.error = undefined;
    setVisible(part.id, false);
  }
  if (router.view !== "account") return;

  endpointCounts = undefined;
  const account = new URLSearchParams(location.search).get("id");
  setText($("account-title"), account);
  setText($("account-lead"), admin.loggedIn ? "" : admin.describeNoAccess("this account"));
  setAttr($("account-search"), "href", searchURL({ account }));
  setVisible("account-back", admin.isAllowed("GET /account-activity"));
  for (const part of parts) if (admin.isAllowed(part.route)) loadPart(part, admin, account);
  renderProgress();
}

/** loadPart shows a part, or hides it after an error, and refreshes it while the tab is visible. */
function loadPart(part, admin, account) {
  const refreshLater = () => {
    const refresh = () => (document.hidden ? refreshLater() : loadPart(part, admin, account));
    part.timer = setTimeout(refresh, refreshIntervalMs);
  };
  const finish = (error) => {
    part.error = error;
    setVisible(part.id, !error);
    renderProgress();
    refreshLater();
  };

  part.latest.run(
    (signal) => {
      const request = (route, options) => admin.request(route, { ...options, signal });
      return part.load({ request }, account);
    },
    (show) => {
      show();
      finish();
    },
    finish,
  );
}

function renderProgress() {
  const isLoading = parts.some((part) => part.latest.isBusy && !part.error && $(part.id).hidden),
    error = parts.find((part) => part.error)?.error;
  setAttr($("account-view"), "aria-busy", isLoading && "true");
  setText($("account-note"), error && "Could not load the account: " + error.message);
}

async function loadPlan(client, account) {
  const [settings, limits, activity] = await Promise.all([
    client.request("GET /accounts/:account", { path: [account] }),
    client.request("GET /limits/:account", { path: [account] }),
    client.request("GET /account-activity", { query: { search: account } }),
  ]);
  // An exact match comes first, unless the account has just been deleted.
  if (activity.data[0]?.account !== account) throw new Error("The account does not exist.");
  return () => renderPlan(settings, limits, activity);
}

function renderPlan({ name, plan, overrides, suspended }, limits, activity) {
  const { usage, rate_limited: isLimited } = activity.data[0],
    rejection = limits.rejected?.toSorted((a, b) => b.last.localeCompare(a.last))[0],
    resetAt = limits.quotas?.find(({ period }) => period === rejection?.limit)?.ends_at;

  setText($("account-lead"), name);
  setText($("account-plan-name"), plan + (overrides ? ", with limits of its own" : ""));
  renderUsage($("account-usage"), usage);

  setVisible("account-problem", suspended || (isLimited && rejection));
  const [title, text, quote] =
    suspended || !rejection
      ? ["This account is suspended", "It cannot send messages until it is resumed."]
      : [
          "This account has run into a limit of its plan",
          (activity.rate_limited_partial ? "At least " : "") +
            `${pluralize(rejection.count, "request was", "requests were")} refused with ` +
            `429 Too Many Requests, most recently on ${formatWithZone(rejection.last)}. ` +
            "A refused request leaves no message.",
          rejection.detail,
        ];
  setText($("account-problem-title"), title);
  setText($("account-problem-text"), text);
  setText($("account-problem-quote"), quote);
  setText(
    $("account-problem-next"),
    quote && resetAt && `The quota resets on ${formatWithZone(resetAt)}.`,
  );
}

/** renderHealthList shows endpoints or providers like the portal's endpoints, healthy ones last. */
function renderHealthList(id, items) {
  items.sort((a, b) => (a.kind === "ok") - (b.kind === "ok"));
  syncShortList($(id), items, { limit: maxRows }, JSON.stringify, (item) => {
    const types = item.types && el("ul", { class: "chips", "aria-label": "Events" });
    if (types) renderEventTypes(types, item.types, 3);
    const link = el("a", { class: "url", href: searchURL(item.filters), "data-view": true });
    link.append(item.name, " ", el("span", {}, item.note));
    const tag = el("span", { class: "tag " + item.kind }, item.label);
    return el(
      "li",
      {},
      el("div", {}, link, el("p", { class: "description" }, item.description), types),
      el("div", { class: "health" }, tag, el("p", { class: "health-summary" }, item.summary)),
    );
  });
}

/** loadEndpoints reads them only if their health has changed: an admin's read is audited. */
async function loadEndpoints(client, account) {
  const activity = await client.request("GET /account-activity", { query: { search: account } }),
    counts = [activity.data[0]?.failing_endpoints, activity.data[0]?.disabled_endpoints].join();
  if (counts === endpointCounts) return () => {};

  const { data } = await client.request("GET /endpoints", { query: { account } });
  const items = data.map((endpoint) => ({
    ...endpointHealth(endpoint),
    name: endpoint.host,
    note: endpoint.id,
    description: endpoint.description,
    types: endpoint.types,
    filters: { account, endpoint: endpoint.id },
  }));
  return () => {
    renderHealthList("account-endpoint-list", items);
    endpointCounts = counts;
  };
}

async function loadProviders(client, account) {
  const settings = await client.request("GET /accounts/:account", { path: [account] });
  const [plan, { data }, status] = await Promise.all([
    client.request("GET /plans/:plan", { path: [settings.plan] }),
    client.request("GET /providers"),
    client.request("GET /status"),
  ]);

  // As in Router.allowedProviders, the first list with a provider for a channel applies.
  const providers = [...Map.groupBy(data, (provider) => provider.channel)].flatMap(
    ([channel, candidates]) =>
      [settings.providers, plan.providers, [channel]]
        .map((names) => candidates.filter(({ name }) => names?.includes(name)))
        .find((allowed) => allowed.length) ?? [],
  );

  const items = providers.map((provider) => ({
    ...providerHealth(provider, account, status),
    name: provider.name,
    note: provider.account_settings ? "with the account’s own settings" : provider.from,
    // An HTTP provider serves two channels, http and sms.
    filters: provider.channel === "http" ? { account } : { account, channel: provider.channel },
  }));
  return () => renderHealthList("account-provider-list", items);
}

function providerHealth({ name, account_settings: isOwn }, account, status) {
  const own = status.failing_accounts?.top.find(
    (f) => f.provider === name && f.account === account,
  );
  if (own) return { kind: "bad", label: "Failing", summary: own.cause };
  const [alert] = alertsOfProvider(
    [...(status.alerts ?? []), ...(status.silenced_alerts ?? [])],
    [name, `${name}/${account}`, `${name}:${account}`],
  );
  if (alert) return { kind: "bad", label: "Failing", summary: alertTitle(status, alert) };
  const failure = failureOf(status, name);
  if (failure) return { kind: "warn", label: "Failing", summary: failure.cause };
  // Only the account can see whether it has supplied its settings.
  return isOwn ? { kind: "", label: "No known problem" } : { kind: "ok", label: "Healthy" };
}

async function loadFailures(client, account) {
  const list = async (outcome, limit) =>
    (await client.request("GET /messages", { query: { account, outcome, limit } })).data;
  const [waiting, failed] = await Promise.all([
    list("waiting", 2 * maxFailures),
    list("failed", maxFailures),
  ]);
  const isFailing = (message) => message.attempts || outageReasons.includes(message.hold_reason),
    failures = [...waiting.filter(isFailing), ...failed];
  failures.sort((a, b) => b.id.localeCompare(a.id));
  return () => renderMessages("account-failure-rows", failures.slice(0, maxFailures));
}

async function loadMessages(client, account) {
  const { data } = await fetchMessages(client, { account, callbacks: false }, maxRows);
  return () => renderMessages("account-message-rows", data);
}
