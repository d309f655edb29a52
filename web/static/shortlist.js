// Lists that stay short however many customers there are.
import { el, setAttr, setText, syncList } from "./dom.js";
import { formatCount } from "./format.js";

const footers = new WeakMap(); // by list element

/**
 * syncShortList is like syncList, but collapses a long list until the operator asks for more. The
 * worst items must come first. The options are:
 *
 *   - limit: how many items a collapsed list shows.
 *   - isHealthy: a collapsed list shows only the items for which this returns false.
 *   - total: the number of items that exist, if the server has sent only the first ones.
 *   - hint: where to find the items that the server has not sent.
 */
export function syncShortList(parent, items, options, keyOf, create, update) {
  const { limit = 3, isHealthy, total = items.length, hint = "" } = options;
  if (!footers.has(parent)) footers.set(parent, createFooter(parent));
  const footer = footers.get(parent),
    [note, button] = footer.children,
    isExpanded = button.ariaExpanded === "true",
    canCollapse = items.length > limit + 2, // hiding one or two items would save no space
    urgent = isHealthy ? items.filter((item) => !isHealthy(item)) : items,
    shown = canCollapse && !isExpanded ? urgent.slice(0, limit) : items;
  syncList(parent, shown, keyOf, create, update);

  setAttr(footer, "hidden", !canCollapse && total <= items.length);
  setAttr(button, "hidden", !canCollapse);
  setText(button, isExpanded ? "Show fewer" : total > items.length ? "Show more" : "Show all");
  if (isHealthy && !isExpanded) {
    setText(note, describeHidden(urgent.length - shown.length, total - urgent.length, total));
  } else {
    const rest = total - shown.length;
    setText(note, rest > 0 ? `And ${formatCount(rest)} more. ${isExpanded ? hint : ""}` : "");
  }

  button.onclick = () => {
    button.ariaExpanded = String(!isExpanded);
    syncShortList(parent, items, options, keyOf, create, update);
    if (isExpanded) button.scrollIntoView({ block: "nearest" });
  };
}

function createFooter(parent) {
  const footer = el(
    "p",
    { class: "list-footer" },
    el("span", { class: "hint" }),
    el("button", { class: "link-button", type: "button", "aria-expanded": "false" }),
  );
  (parent.closest("table") ?? parent).after(footer);
  return footer;
}

function describeHidden(urgentCount, healthyCount, total) {
  if (healthyCount === total) return `All ${formatCount(total)} are healthy.`;
  return [
    urgentCount &&
      `${formatCount(urgentCount)} more ${urgentCount === 1 ? "needs" : "need"} attention.`,
    healthyCount && `${formatCount(healthyCount)} ${healthyCount === 1 ? "is" : "are"} healthy.`,
  ]
    .filter(Boolean)
    .join(" ");
}
