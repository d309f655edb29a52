// Entry point of the status page. It renders each status from the live feed, and keeps the last
// hour of data points for the charts.
import { $, setAttr, basePath, setText, setTextWithCode } from "./dom.js";
import { Feed } from "./feed.js";
import { Chart } from "./chart.js";
import { AdminClient, reloadPage } from "./admin.js";
import { channelTag, iconPathsFor, summarizeHealth } from "./health.js";
import { formatCompact, formatPercent, formatDuration } from "./format.js";
import { EndpointsPanel } from "./endpoints.js";
import { MessagesView } from "./messages.js";
import { showAccount } from "./account.js";
import { AccountsView } from "./accounts.js";
import { isPartial, renderDeliveries } from "./deliveries.js";
import { Router } from "./router.js";
import { renderAlertAccount, renderAlerts } from "./alerts.js";
import { initAuditLog } from "./audit.js";
import { renderBreakers } from "./breakers.js";
import { renderConfig } from "./config.js";
import { renderLimiter } from "./limiter.js";
import { renderNodes } from "./nodes.js";
import { renderBacklog, renderIntake, renderPipeline, renderStore } from "./pipeline.js";
import { renderPressure } from "./pressure.js";
import { renderProviders } from "./providers.js";

const historySeconds = 3600;
let latestStatus;
let points = []; // oldest first; each is {time: Unix seconds, values: {column: value}}
let columns = []; // names of the values in a row of /history.json
let connectionState = "delayed",
  statusAge,
  announcedTitle;

const admin = new AdminClient(() => {
  feed.start();
  render();
  endpointsPanel.loadFailingEndpoints();
  accountsView.show();
  showAccount(admin, router);
  messagesView.show();
  setAttr($("audit-log-details"), "hidden", !admin.isAllowed("GET /audit-log"));
});
initAuditLog(admin);
const endpointsPanel = new EndpointsPanel(admin);
const router = new Router(() => {
  accountsView.show();
  showAccount(admin, router);
  messagesView.show();
  updateDocumentTitle();
});
const accountsView = new AccountsView(admin, router);
const messagesView = new MessagesView(admin, router);
const formatPerSecond = (value, isAxisLabel) => formatCompact(value) + (isAxisLabel ? "" : "/s");
const formatLatency = (value, isAxisLabel) =>
  value > 0 ? formatDuration(value) : isAxisLabel ? "0" : "–";
const channelColors = {
  email: "critical",
  http: "low",
  sms: "high",
  webhook: "primary",
  whatsapp: "normal",
};
const createChannelChart = (title, columnPrefix) =>
  new Chart({
    title,
    format: (value) => formatCompact(value),
    minYRange: 4,
    series: Object.entries(channelColors).map(([name, color]) => ({
      column: columnPrefix + name,
      name,
      color,
      optional: true,
    })),
  });
const priorities = ["critical", "high", "normal", "low"];
const waitingChart = createChannelChart("Waiting", "waiting_");
const sentChart = createChannelChart("Sent per minute", "sent_");
const failedChart = createChannelChart("Failed per minute", "failed_");
const deliveryCharts = [
  sentChart,
  waitingChart,
  failedChart,
  new Chart({
    title: "Time to send, p99",
    format: formatLatency,
    minYRange: 0.1,
    series: priorities.map((name) => ({
      column: "delivery_p99_" + name,
      name,
      color: name,
      optional: true,
    })),
  }),
];
const nodeCharts = [
  new Chart({
    title: "Messages",
    format: formatPerSecond,
    series: [
      { column: "accepted_rate", name: "accepted", color: "primary", area: true },
      { column: "stored_rate", name: "stored", color: "normal" },
      { column: "rejected_rate", name: "rejected", color: "bad" },
    ],
  }),
  new Chart({
    title: "Acceptance latency",
    format: formatLatency,
    minYRange: 0.004,
    series: [
      { column: "p50", name: "p50", color: "primary", area: true },
      { column: "p99", name: "p99", color: "critical" },
    ],
  }),
  new Chart({
    title: "WAL backlog",
    format: (value) => formatCompact(value),
    stacked: true,
    series: priorities.map((priority) => ({
      column: "backlog_" + priority,
      name: priority,
      color: priority,
      area: true,
    })),
  }),
  new Chart({
    title: "Resource pressure",
    format: (value) => formatPercent(value),
    minYRange: 0.2,
    series: [
      { column: "pressure", name: "highest signal", color: "primary", area: true },
      { column: "memory", name: "memory", color: "normal" },
    ],
  }),
];
$("delivery-charts").append(...deliveryCharts.map((chart) => chart.element));
$("charts").append(...nodeCharts.map((chart) => chart.element));

function addPoint(row) {
  const point = {
    time: row[0],
    values: Object.fromEntries(columns.map((name, i) => [name, row[i + 1]])),
  };
  // Points newer than this point were recorded before the clock was set back, so drop them too.
  // Build a new array, because each chart keeps a reference to the array that it last rendered.
  points = [
    ...points.filter((p) => p.time < point.time && p.time >= point.time - historySeconds),
    point,
  ];
}

let fetchingHistory = false;

/** fetchHistory loads missing points: the whole hour at first, and later any gap in the feed. */
async function fetchHistory() {
  if (fetchingHistory) return;
  fetchingHistory = true;
  try {
    const since = points.length ? Math.floor(points.at(-1).time) : 0;
    const response = await fetch(basePath + "history.json?since=" + since, { cache: "no-store" });
    if (!response.ok) return;
    const body = await response.json();
    columns = body.columns;
    body.points.forEach(addPoint);
    renderCharts();
  } catch {
    /* The node is unreachable, which the feed already reports. */
  } finally {
    fetchingHistory = false;
  }
}

function renderCharts() {
  const now = points.length
    ? Math.max(points.at(-1).time, latestStatus ? Date.parse(latestStatus.at) / 1000 : 0)
    : Date.now() / 1000;
  for (const chart of [...deliveryCharts, ...nodeCharts]) chart.update(points, now);
}

function renderHealth() {
  const health = summarizeHealth(latestStatus, connectionState);
  setAttr(document.documentElement, "data-state", health.state);
  setAttr(document.documentElement, "data-connection", connectionState);

  const [shape, symbol] = iconPathsFor(health.state);
  setAttr($("health-icon-shape"), "d", shape);
  setAttr($("health-icon-symbol"), "d", symbol);
  setText($("health-title"), health.title);
  setTextWithCode($("health-detail"), health.detail);
  setText($("health-technical"), health.technical);

  setTextWithCode($("remediation-text"), health.remediation);
  renderAlertAccount($("health-account"), health.alert);
  admin.bindAlertButton($("remediation-action"), health.alert);
  setText($("remediation-title"), health.remediationTitle ?? "What to do");
  setAttr($("remediation"), "class", "banner " + health.state);
  setAttr($("remediation"), "hidden", !health.remediation);

  // Notify screen readers only when the headline changes, not every second when the numbers do.
  if (health.title !== announcedTitle) {
    announcedTitle = health.title;
    setText(
      $("announcement"),
      health.title +
        (health.remediation ? " What to do: " + health.remediation.replaceAll("`", "") : ""),
    );
  }

  updateDocumentTitle(health.title);
  setAttr($("favicon"), "href", `${basePath}assets/static/icon-${health.state}.svg`);

  setText(
    $("connection-text"),
    {
      live: "Live",
      delayed: latestStatus ? "Waiting for updates" : "Connecting",
      lost: latestStatus
        ? `No response for ${formatDuration(Math.max(1, statusAge))}`
        : "No response",
    }[connectionState],
  );
}

let lastHeadline = "";

/** updateDocumentTitle puts the health headline, or another view's heading, in the tab title. */
function updateDocumentTitle(headline = lastHeadline) {
  lastHeadline = headline;
  const title =
    (router.view === "status"
      ? headline.replace(/\.$/, "")
      : $(router.view + "-title").textContent) +
    " · Forebay" +
    (latestStatus ? " " + latestStatus.node : "");
  if (document.title !== title) document.title = title;
}

function render() {
  renderHealth();
  if (!latestStatus) return;
  const status = latestStatus;

  setText(
    $("node-info"),
    `Node ${status.node}, version ${status.version}, up ${formatDuration(status.uptime_seconds)}, ${status.health}`,
  );
  // api_url has no host if the API listens on all addresses.
  admin.publicAPIURL = (status.api_url ?? "").replace("://:", `://${location.hostname}:`);

  renderDeliveries(status, (channel) => channelTag(status, channel));
  const { uncounted, estimated } = status.deliveries;
  setText(
    waitingChart.element.querySelector("h3"),
    "Waiting" + (uncounted ? " (incomplete)" : estimated ? " (estimated)" : ""),
  );
  const suffix = isPartial(status.deliveries.hour) ? " (incomplete)" : "";
  setText(sentChart.element.querySelector("h3"), "Sent per minute" + suffix);
  setText(failedChart.element.querySelector("h3"), "Failed per minute" + suffix);

  renderAlerts(status, admin);
  renderPipeline(status);
  renderBacklog(status);
  renderPressure(status);
  renderStore(status);
  renderIntake(status);
  renderProviders(status);
  renderBreakers(status, admin);
  renderLimiter(status);
  renderNodes(status);
  endpointsPanel.render(status);
  renderConfig(status, admin);
}

const feed = new Feed({
  onOpen: fetchHistory,
  // The node ends the stream with the session. EventSource does not expose the HTTP status.
  onError: () => admin.reloadIfAccessEnded(),
  onConnectionState: (state, ageSeconds) => {
    connectionState = state;
    statusAge = ageSeconds;
    renderHealth();
  },
  onStatus: (status) => {
    latestStatus = status;
    if (status.point && columns.length) addPoint(status.point);
    if (points.length && Date.parse(status.at) / 1000 - points.at(-1).time > 15) fetchHistory();
    render();
    renderCharts();
    messagesView.refreshIfChanged(status);
  },
});
router.showCurrentView();
admin.loadSession();
addEventListener("pagehide", () => feed.source?.close());
// A page from the back/forward cache may be from before a logout.
addEventListener("pageshow", (event) => {
  if (event.persisted) reloadPage();
});
