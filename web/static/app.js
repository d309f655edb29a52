// The page: it gets a picture each second, keeps the last hour, and draws.
import { $, mark, root, say, withCode } from "./dom.js";
import { Feed } from "./feed.js";
import { Chart } from "./chart.js";
import { Admin } from "./admin.js";
import { signOf, verdictOf } from "./verdict.js";
import { brief, percent, took } from "./words.js";
import { Endpoints } from "./endpoints.js";
import { first } from "./first.js";
import { Messages } from "./messages.js";
import { Views } from "./views.js";
import * as sections from "./sections.js";

const hour = 3600;
let picture;          // the last status
let points = [];      // of the last hour: {t, v: {column: value}}
let columns = [];
let link = "late", age, spoken;

const admin = new Admin(() => { draw(); endpoints.load(); messages.show(); mark($("record-more"), "hidden", !admin.may("GET /audit-log")); });
sections.record(admin);
const endpoints = new Endpoints(admin);
const views = new Views(() => { messages.show(); drawTitle(); });
const messages = new Messages(admin, views);
const perSecond = (v, axis) => brief(v) + (axis ? "" : "/s");
const charts = [
  new Chart({ title: "Messages", format: perSecond, series: [{ column: "accepted_rate", name: "accepted", colour: "water", area: true }, { column: "stored_rate", name: "stored", colour: "normal" }, { column: "rejected_rate", name: "refused", colour: "bad" }] }),
  new Chart({ title: "Time to a durable answer", format: (v) => (v === 0 ? "0" : took(v)), floor: 0.004, series: [{ column: "p50", name: "p50", colour: "water", area: true }, { column: "p99", name: "p99", colour: "critical" }] }),
  new Chart({ title: "Waiting in the log", format: (v) => brief(v), stacked: true, series: ["critical", "high", "normal", "low"].map((l) => ({ column: "backlog_" + l, name: l, colour: l, area: true })) }),
  new Chart({ title: "Pressure and memory", format: (v) => percent(v), floor: 0.2, series: [{ column: "pressure", name: "highest signal", colour: "water", area: true }, { column: "memory", name: "memory", colour: "normal" }] }),
];
$("charts").append(...charts.map((c) => c.node));

function addPoint(row) {
  const p = { t: row[0], v: Object.fromEntries(columns.map((name, i) => [name, row[i + 1]])) };
  // Later ones are from before the clock was set back. The array is new, as the charts keep the one that they drew.
  points = [...points.filter((q) => q.t < p.t && q.t >= p.t - hour), p];
}

/** fetchHistory gets what the charts do not have yet: all of it at first, later what a gap hid. */
let fetching = false;
async function fetchHistory() {
  if (fetching) return;
  fetching = true;
  try {
    const since = points.length ? Math.floor(points.at(-1).t) : 0;
    const answer = await fetch(root + "history.json?since=" + since, { cache: "no-store" });
    if (!answer.ok) return;
    const h = await answer.json();
    columns = h.columns;
    h.points.forEach(addPoint);
    drawCharts();
  } catch { /* it is gone; the feed says so */ } finally { fetching = false; }
}

function drawCharts() {
  const now = points.length ? Math.max(points.at(-1).t, picture ? Date.parse(picture.at) / 1000 : 0) : Date.now() / 1000;
  for (const c of charts) c.show(points, now);
}

function drawVerdict() {
  const v = verdictOf(picture, link);
  mark(document.documentElement, "data-state", v.state);
  mark(document.documentElement, "data-link", link);
  const [shape, sign] = signOf(v.state);
  mark($("sign-shape"), "d", shape);
  mark($("sign-mark"), "d", sign);
  say($("verdict"), v.title);
  withCode($("verdict-more"), v.more);
  say($("verdict-technical"), v.technical);
  withCode($("verdict-do-text"), v.todo);
  admin.offer($("verdict-act"), v.alert);
  say($("verdict-do-title"), v.label ?? "What to do");
  mark($("verdict-do"), "hidden", !v.todo);
  // A screen reader is told when the sentence changes, not each second with every figure.
  if (v.title !== spoken) { spoken = v.title; say($("spoken"), v.title + (v.todo ? " What to do: " + v.todo.replaceAll("`", "") : "")); }
  drawTitle(v.title);
  mark($("icon"), "href", `${root}assets/icon-${v.state}.svg`);
  say($("link-text"), { live: "Live", late: picture ? "Waiting for news" : "Connecting", gone: picture ? `No answer for ${took(Math.max(1, age))}` : "No answer" }[link]);
}

/** drawTitle says in the tab how the appliance is, or which message is open. */
let said = "";
function drawTitle(verdict = said) {
  said = verdict;
  const title = (views.isStatus ? verdict.replace(/\.$/, "") : $("messages-title").textContent) + " · Forebay" + (picture ? " " + picture.node : "");
  if (document.title !== title) document.title = title;
}

function draw() {
  drawVerdict();
  if (!picture) return;
  const s = picture;
  say($("who-node"), `Node ${s.node}, version ${s.version}, up ${took(s.uptime_seconds)}, ${s.health}`);
  admin.api = (s.api_url ?? "").replace("://:", `://${location.hostname}:`);
  first(s, admin.api);
  sections.alerts(s, admin);
  sections.way(s);
  sections.lanesPart(s);
  sections.pressure(s);
  sections.store(s);
  sections.intake(s);
  sections.channels(s);
  sections.breakers(s, admin);
  sections.limiter(s);
  sections.nodes(s);
  endpoints.draw(s);
  sections.config(s, admin);
}

const feed = new Feed({
  onOpen: fetchHistory,
  onLink: (now, seconds) => { link = now; age = seconds; drawVerdict(); },
  onStatus: (status) => {
    picture = status;
    if (status.point && columns.length) addPoint(status.point);
    if (points.length && Date.parse(status.at) / 1000 - points.at(-1).t > 15) fetchHistory();
    draw();
    drawCharts();
    messages.hear(status);
  },
});
views.show();
admin.resume();
addEventListener("pagehide", () => feed.source?.close());
addEventListener("pageshow", (e) => { if (e.persisted) feed.connect(); }); // by the Back button
