// The accounts view: each account's usage of its plan, 429 responses, waiting messages and failing
// endpoints. The server ranks the accounts and returns only the first few, so the view stays small
// however many accounts exist.
import {
  createCountCell,
  describeAccuracy,
  describeWaiting,
  formatWaiting,
  markBound,
  setCountCell,
} from "./deliveries.js";
import { $, el, setText, setVisible, syncList } from "./dom.js";
import { formatBytes, formatCompact, formatCount, formatDuration, pluralize } from "./format.js";
import { Latest } from "./latest.js";
import { accountLink } from "./router.js";
import { syncShortList } from "./shortlist.js";

const route = "GET /account-activity";
const refreshIntervalMs = 10_000;
// The label, the number format and the unit of each quota period.
const quotaKinds = {
  day: ["Today", formatCompact],
  month: ["This month", formatCompact],
  bytes: ["Data today", formatBytes, "/day"],
};

/** AccountsView lists the accounts, and refreshes the list while the view is visible. */
export class AccountsView {
  latest = new Latest();

  constructor(admin, router) {
    Object.assign(this, { admin, router });
    $("accounts-form").addEventListener("submit", (event) => event.preventDefault());
    $("accounts-search").addEventListener("input", () => {
      const search = $("accounts-search").value.trim();
      const query = search ? "?" + new URLSearchParams({ search }) : "";
      history.replaceState(null, "", "accounts" + query);
      this.scheduleLoad(250);
    });
    document.addEventListener("visibilitychange", () => this.scheduleLoad(0));
  }

  /** show renders the accounts that the URL selects, or a login hint. */
  show() {
    const isAllowed = this.admin.isAllowed(route);
    setVisible("accounts-login-hint", !isAllowed);
    setVisible("accounts-link", this.admin.shouldShowButton(route));
    setVisible("accounts-section", isAllowed);
    $("accounts-search").value = new URLSearchParams(location.search).get("search") ?? "";
    this.clear();
    this.scheduleLoad(0);
  }

  /** scheduleLoad replaces any load that is scheduled or in flight. */
  scheduleLoad(delayMs) {
    this.latest.cancel();
    clearTimeout(this.timer);
    if (this.router.view === "accounts" && this.admin.isAllowed(route) && !document.hidden)
      this.timer = setTimeout(() => this.load(), delayMs);
  }

  load() {
    const search = $("accounts-search").value.trim();
    if (search !== this.search) this.clear("Loading…");
    this.search = search;

    const finish = (list, note) => {
      this.scheduleLoad(refreshIntervalMs);
      this.render(list, note);
    };
    this.latest.run(
      (signal) => this.admin.request(route, { query: search && { search }, signal }),
      (list) => finish(list, describeList(list, search)),
      (error) => finish({ data: [] }, "Could not load the accounts: " + error.message),
    );
  }

  clear(note) {
    this.render({ data: [] }, note);
  }

  render(list, note) {
    setText($("accounts-note"), note);
    setText($("accounts-accuracy"), describeAccuracy(list));
    setVisible("accounts-table", list.data.length);
    syncShortList(
      $("accounts"),
      list.data,
      { limit: 10 },
      (activity) => activity.account,
      createRow,
      (row, activity) => renderRow(row, activity, list),
    );
  }
}

const createRow = ({ account }) =>
  el(
    "tr",
    {},
    el(
      "th",
      { scope: "row" },
      accountLink(account),
      " ",
      el("span", { class: "tag warn" }),
      el("small"),
    ),
    el("td", { class: "usage" }),
    ...["429 responses", "Waiting now", "Failing endpoints"].map(createCountCell),
  );

function describeList(list, search) {
  if (list.data.length === 0) return search ? "No accounts match." : "There are no accounts yet.";
  const count = list.has_more
    ? `The list has the first ${list.data.length} accounts; search to find the others`
    : pluralize(list.data.length, "account", "accounts");
  const hasBounds =
    list.rate_limited_partial ||
    list.data.some(({ usage }) => usage.rate_partial || usage.quotas?.some((q) => q.partial));
  return (
    count +
    ". Accounts in trouble come first, then the busiest." +
    (hasBounds ? " ≥ marks a lower bound: some counts of a node are missing." : "")
  );
}

function renderRow(row, activity, list) {
  const [name, usage, rateLimited, waiting, endpoints] = row.children;
  setText(name.querySelector(".tag"), activity.usage.suspended ? "suspended" : "");
  setText(name.querySelector("small"), activity.usage.plan);
  renderUsage(usage, activity.usage);

  const exceeded = activity.exceeded_limits
    ?.filter(Boolean)
    .map((limit) => (limit === "bytes" ? "data per day" : limit))
    .join(", ");
  setCountCell(
    rateLimited,
    markBound(formatCount(activity.rate_limited), list.rate_limited_partial),
    exceeded && "limit: " + exceeded,
  );
  rateLimited.classList.toggle("trouble", activity.rate_limited > 0);

  setCountCell(
    waiting,
    formatWaiting(activity.waiting.count, list),
    describeWaiting(activity.waiting),
    activity.waiting.count && { account: activity.account, outcome: "waiting", callbacks: true },
  );
  waiting.classList.toggle("trouble", Boolean(activity.delayed));

  const summary = ["failing", "disabled"]
    .filter((state) => activity[state + "_endpoints"])
    .map((state) => `${formatCount(activity[state + "_endpoints"])} ${state}`)
    .join(", ");
  setCountCell(endpoints, summary || "–");
  endpoints.classList.toggle("trouble", activity.failing_endpoints > 0);
}

/** renderUsage shows a meter for the rate limit and for each quota. */
export function renderUsage(cell, usage) {
  const { window_seconds: seconds = 60 } = usage;
  const limits = [
    {
      label: "Rate",
      unit: seconds === 60 ? "/min" : " in " + formatDuration(seconds),
      used: usage.rate_used,
      limit: usage.rate_limit,
      partial: usage.rate_partial,
    },
    ...(usage.quotas ?? []).map(({ period, used, limit, partial }) => {
      const [label, format, unit] = quotaKinds[period] ?? [period, formatCompact];
      return { label, format, unit, used, limit, partial };
    }),
  ];

  syncList(
    cell,
    limits,
    ({ label }) => label,
    ({ label }) =>
      el("div", {}, el("span", {}, label), el("span", { class: "meter" }, el("span")), el("span")),
    (line, { format = formatCompact, unit = "", used, limit, partial }) => {
      const bar = line.querySelector(".meter > span"),
        ratio = Math.min(1, used / limit);
      bar.className = ratio === 1 ? "c-bad" : ratio >= 0.8 ? "c-warn" : "c-primary";
      bar.style.transform = `scaleX(${ratio})`;
      const text = `${format(used)} of ${format(limit)}${unit}`;
      setText(line.lastElementChild, markBound(text, partial));
    },
  );
}
