// @ts-check
// The node view's panel of resource pressure.
import { $, el, setAttr, setText, setVisible, syncList } from "./dom.js";
import { formatCompact, formatPercent } from "./format.js";

/** @import { PressureSignal, Status } from "../status.js" */

/** @type {Record<string, string>} The CSS class of each pressure level, in ascending order. */
const levelClasses = { normal: "", elevated: "", high: "warn", critical: "bad" };
const levels = Object.keys(levelClasses);

/** @param {Status} status */
export function renderPressure({ pressure, memory }) {
  setVisible("panel-pressure", pressure || memory);
  setVisible("pressure-levels", pressure);

  const createLevel = (/** @type {string} */ level) => el("li", {}, level);
  /** @type {(item: Element, level: string) => void} */
  const renderLevel = (item, level) => {
    const isReached = levels.indexOf(level) <= levels.indexOf(pressure?.level);
    item.className = isReached ? "reached " + levelClasses[pressure.level] : "";
    setAttr(item, "aria-current", level === pressure?.level ? "step" : false);
  };
  syncList($("pressure-levels"), levels, String, createLevel, renderLevel);

  const signals = pressure?.signals?.length
    ? pressure.signals
    : memory?.limit_bytes
      ? [{ name: "memory", value: memory.used_bytes / memory.limit_bytes }]
      : [];
  const nameOf = (/** @type {PressureSignal} */ signal) => signal.name;
  syncList($("signals"), signals, nameOf, createSignal, renderSignal);
}

/** @param {PressureSignal} signal */
const createSignal = (signal) =>
  el(
    "div",
    { class: "signal" },
    el("span", {}, signal.name),
    el("span", { class: "meter" }, el("span")),
    el("b"),
  );

/**
 * @param {Element} row
 * @param {PressureSignal} signal
 */
function renderSignal(row, signal) {
  // Color the bar by the signal's level, not its value: a backlog far above 100% can still be at a
  // low level.
  const bar = /** @type {HTMLElement} */ (row.querySelector(".meter > span"));
  bar.className = "c-" + (levelClasses[signal.level] || "primary");
  bar.style.transform = `scaleX(${Math.min(1, Math.max(0, signal.value))})`;
  setText(
    row.children[2],
    signal.value < 9.995
      ? formatPercent(signal.value)
      : formatCompact(Math.round(signal.value)) + " ×",
  );
  setAttr(row, "title", signal.detail);
}
