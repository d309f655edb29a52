// @ts-check
// The alerts below the headline of the status view.
import { renderIfChanged } from "../portal/components.js";
import { explainTrailingCause } from "./causes.js";
import { $, el, setAttr, setText, setTextWithCode, setVisible, syncList } from "./dom.js";
import { formatElapsed } from "./format.js";
import { alertTitle, headlineAlert, severityClass } from "./health.js";
import { accountLink } from "./router.js";
import { syncShortList } from "./shortlist.js";

/** @import { Alert, Status } from "../status.js" */
/** @import { AdminClient } from "./admin.js" */

/**
 * accountOf returns the account in a name of the form PROVIDER/ACCOUNT or PROVIDER:ACCOUNT.
 *
 * @param {string} [name]
 */
export const accountOf = (name) => name?.match(/^(?!webhook:)[\w-]+[/:]([\w.-]+)/)?.[1];

/**
 * renderAlertAccount links to the account that an alert is about, if there is one.
 *
 * @param {Element} element
 * @param {Alert} [alert]
 */
export function renderAlertAccount(element, alert) {
  const account =
    ["messages_rejected", "breaker_forced"].includes(alert?.name) && accountOf(alert.subject);
  renderIfChanged(element, [account], () => (account ? ["Account ", accountLink(account)] : []));
}

/**
 * renderAlerts lists all alerts except the headline alert, grouped by alert name.
 *
 * @param {Status} status
 * @param {AdminClient} admin
 */
export function renderAlerts(status, admin) {
  const alertsByName = Map.groupBy(
    [
      ...(status.alerts ?? [])
        .filter((alert) => alert !== headlineAlert(status))
        .map((alert) => (alert.ended ? { ...alert, severity: "ended" } : alert)),
      ...(status.silenced_alerts ?? []).map((alert) => ({ ...alert, severity: "silenced" })),
    ],
    (alert) => alert.name,
  );

  /** @type {(item: Element, alerts: Alert[]) => void} */
  const renderGroup = (item, alerts) => {
    const [tag, name, since, body] = item.children,
      [mostSevere] = alerts;
    /** @type {Record<string, string>} */
    const classes = severityClass;
    tag.className = "tag " + (classes[mostSevere.severity] ?? "");
    setText(tag, mostSevere.severity);
    setText(
      name,
      alertTitle(status, mostSevere) + (alerts.length > 1 ? `, and ${alerts.length - 1} more` : ""),
    );
    setText(since, "for " + formatElapsed(alerts.map((alert) => alert.since).sort()[0], status.at));

    const keyOf = (/** @type {Alert} */ alert) => alert.subject ?? "";
    syncShortList(body, alerts, { limit: 2 }, keyOf, createEntry, renderEntry);
  };

  /** @type {(entry: Element, alert: Alert) => void} */
  const renderEntry = (entry, alert) => {
    const [plain, technical, account, remediation] = entry.children,
      summary = explainTrailingCause(alert.summary);
    setText(plain, summary.plain);
    renderAlertAccount(account, alert);
    setText(technical, summary.technical);
    setAttr(remediation, "hidden", Boolean(alert.ended));
    setTextWithCode(remediation.firstElementChild, alert.remediation);
    admin.bindAlertButton(remediation.lastElementChild, alert);
  };

  setVisible("alerts-section", alertsByName.size > 0);
  const nameOf = (/** @type {Alert[]} */ [alert]) => alert.name;
  syncList($("alerts"), [...alertsByName.values()], nameOf, createGroup, renderGroup);
}

const createGroup = () =>
  el(
    "li",
    { class: "card alert new" },
    el("span", { class: "tag" }),
    el("span", { class: "alert-name" }),
    el("span", { class: "alert-since" }),
    el("div"),
  );

const createEntry = () =>
  el(
    "div",
    {},
    el("p"),
    el("p", { class: "technical" }),
    el("p"),
    el(
      "p",
      { class: "alert-remediation" },
      el("span"),
      " ",
      el("button", { class: "button small", type: "button" }),
    ),
  );
