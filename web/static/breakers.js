// @ts-check
// The node view's panel of circuit breakers.
import { accountOf } from "./alerts.js";
import { explainCause } from "./causes.js";
import { $, el, setAttr, setText, setVisible } from "./dom.js";
import { formatDateTime, formatElapsed } from "./format.js";
import { accountLink } from "./router.js";
import { syncShortList } from "./shortlist.js";

/** @import { Breaker, Provider, Status } from "../status.js" */
/** @import { AdminClient } from "./admin.js" */

/** @type {Record<string, string>} The CSS class for each circuit breaker state. */
export const breakerTagClasses = { closed: "ok", "half-open": "warn", open: "bad" };

/**
 * indexBreakerStates returns a function that gives the state of a provider's own circuit breaker.
 * provider.breaker cannot be used: it is the worst state of any customer's host or account.
 *
 * @param {Status} status
 * @returns {(provider: Provider) => string}
 */
export function indexBreakerStates(status) {
  const states = new Map(status.breakers?.map(({ name, state }) => [name, state]));
  return (provider) => states.get(provider.name) ?? "closed";
}

/** @param {Breaker} breaker */
const isHealthy = (breaker) => breaker.state === "closed" && !breaker.forced && !breaker.open_on;

/**
 * renderBreakers lists the circuit breakers, with healthy breakers last. The breaker of a single
 * webhook host or account (its name has a colon) is listed only if an operator has forced it. The
 * buttons are shown only to operators whose role may force a breaker.
 *
 * @param {Status} status
 * @param {AdminClient} admin
 */
export function renderBreakers(status, admin) {
  const breakers = (status.breakers ?? [])
    .filter((breaker) => !breaker.name.includes(":") || breaker.forced)
    .sort((a, b) => Number(isHealthy(a)) - Number(isHealthy(b)) || a.name.localeCompare(b.name));

  /** @type {(row: Element, breaker: Breaker) => void} */
  const renderRow = (row, breaker) => {
    const [tag, text, actions] = row.children,
      [detail, technical] = text.children,
      cause = explainCause(breaker.reason);
    tag.className = "tag " + (breakerTagClasses[breaker.state] ?? "");
    setText(tag, breaker.state || "–");
    setText(detail, describeBreaker(breaker, String(cause.plain), status.at));
    setText(technical, cause.technical);

    setAttr(actions, "hidden", !admin.canForceBreakers());
    for (const button of actions.querySelectorAll("button")) renderButton(button, breaker);
  };

  setVisible("panel-breakers", status.breakers);
  setVisible("breakers-empty", breakers.length === 0);
  syncShortList(
    $("breakers"),
    breakers,
    { isHealthy },
    (/** @type {Breaker} */ breaker) => breaker.name,
    (/** @type {Breaker} */ breaker) => createRow(breaker, admin),
    renderRow,
  );
}

/**
 * @param {Breaker} breaker
 * @param {AdminClient} admin
 */
function createRow(breaker, admin) {
  /** @type {(action: string, label: string) => HTMLElement} */
  const actionButton = (action, label) =>
    el(
      "button",
      {
        class: "button small",
        type: "button",
        "data-action": action,
        onclick: () => admin.setBreaker(breaker.name, action),
      },
      label,
    );
  return el(
    "li",
    {},
    el("span", { class: "tag" }),
    el(
      "span",
      { class: "grow" },
      breaker.name,
      el("small"),
      el("small", { class: "technical" }),
      accountLink(accountOf(breaker.name)),
    ),
    el(
      "span",
      { class: "actions" },
      actionButton("open", "Force open"),
      actionButton("close", "Force closed"),
      actionButton("auto", "Automatic"),
    ),
  );
}

/** @type {(breaker: Breaker, cause: string, now: string) => string} */
const describeBreaker = (breaker, cause, now) =>
  [
    breaker.forced &&
      `forced ${breaker.forced}${breaker.forced_by ? " by " + breaker.forced_by : ""} ` +
        `on ${formatDateTime(breaker.forced_at)}`,
    breaker.open_on?.length && "on node " + breaker.open_on.join(", "),
    breaker.state !== "closed" && breaker.since && "for " + formatElapsed(breaker.since, now),
    breaker.next_probe && "next probe " + formatDateTime(breaker.next_probe),
    cause,
  ]
    .filter(Boolean)
    .join(" · ");

/**
 * @param {HTMLButtonElement} button
 * @param {Breaker} breaker
 */
function renderButton(button, breaker) {
  const action = button.dataset.action;
  if (action === "auto")
    setText(button, breaker.forced || breaker.state === "closed" ? "Automatic" : "Retry now");
  setAttr(button, "aria-label", button.textContent + ": circuit breaker for " + breaker.name);
  button.disabled =
    action === "auto"
      ? !breaker.forced && breaker.state === "closed"
      : (breaker.forced === "open" && action === "open") ||
        (breaker.forced === "closed" && action === "close");
}
