// @ts-check
// The node view's panel of the configuration and its versions.
import { $, el, setAttr, syncDescriptionList, syncList } from "./dom.js";
import { formatDateTime, formatNames } from "./format.js";

/** @import { ConfigVersion, Status } from "../status.js" */
/** @import { AdminClient } from "./admin.js" */

/**
 * @param {Status} status
 * @param {AdminClient} admin
 */
export function renderConfig({ config }, admin) {
  syncDescriptionList($("config"), [
    ["Version", String(config.version)],
    ["Loaded", formatDateTime(config.loaded_at)],
    ["Drift", formatNames(config.drift)],
    ["Last reload", config.last_error ? "failed: " + config.last_error : ""],
  ]);

  /** @type {(row: Element, entry: ConfigVersion) => void} */
  const renderRow = (row, entry) =>
    setAttr(
      row.lastElementChild,
      "hidden",
      !admin.isAllowed("POST /config/rollback") || entry.version === config.version,
    );
  syncList(
    $("versions"),
    (config.history ?? []).slice(0, 6),
    (/** @type {ConfigVersion} */ entry) => entry.version + entry.outcome,
    (/** @type {ConfigVersion} */ entry) => createRow(entry, admin),
    renderRow,
  );
}

/**
 * @param {ConfigVersion} entry
 * @param {AdminClient} admin
 */
function createRow(entry, admin) {
  const notes = [
    formatDateTime(entry.at),
    entry.actor,
    formatNames(entry.changed),
    entry.outcome.replaceAll("_", " "),
  ];
  return el(
    "li",
    {},
    el(
      "span",
      { class: "grow" },
      "Version " + entry.version,
      el("small", {}, notes.filter(Boolean).join(" · ")),
    ),
    el(
      "button",
      {
        class: "button small",
        type: "button",
        "aria-label": "Roll back to version " + entry.version,
        onclick: () => admin.rollBackConfig(entry.version),
      },
      "Roll back",
    ),
  );
}
