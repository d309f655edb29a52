// @ts-check
// The audit log in the node view.
import { $, el, setText } from "./dom.js";
import { formatDateTime } from "./format.js";
import { Latest } from "./latest.js";
import { accountLink } from "./router.js";

/** @import { AdminClient } from "./admin.js" */

/**
 * @typedef {object} AuditEntry
 * @property {string} time
 * @property {number} node
 * @property {string} kind
 * @property {string} action
 * @property {string} [actor]
 * @property {string} [remote]
 * @property {string} [code] the problem code, if the request was rejected
 */

/**
 * initAuditLog makes the page load the audit log each time the operator expands it.
 *
 * @param {AdminClient} admin
 */
export function initAuditLog(admin) {
  const details = /** @type {HTMLDetailsElement} */ ($("audit-log-details")),
    latest = new Latest();
  details.addEventListener("toggle", () => {
    if (!details.open) return;
    latest.run(
      () => admin.request("GET /audit-log"),
      ({ data, unreachable_nodes: nodes }) =>
        renderLog(
          data ?? [],
          nodes && "The list is incomplete because some nodes are unreachable: " + nodes.join("; "),
        ),
      (error) => renderLog([], error.message),
    );
  });
}

/**
 * @param {AuditEntry[]} entries
 * @param {string} [note]
 */
function renderLog(entries, note) {
  setText($("audit-log-note"), note);

  // Limit each kind separately, so that reads and accounts' requests cannot hide operators'
  // changes.
  const entriesByKind = Object.groupBy(entries, (entry) => entry.kind);
  const shown = new Set(Object.values(entriesByKind).flatMap((ofKind) => ofKind.slice(0, 50)));
  $("audit-log").replaceChildren(...entries.filter((entry) => shown.has(entry)).map(createEntry));
}

/** @param {AuditEntry} entry */
function createEntry(entry) {
  const notes = [
    formatDateTime(entry.time),
    "node " + entry.node,
    entry.remote && "from " + entry.remote,
  ];
  return el(
    "li",
    {},
    el(
      "span",
      { class: "grow" },
      el("b", {}, entry.actor || "Unknown"),
      ...linkAccounts(": " + entry.action),
      el("small", {}, notes.filter(Boolean).join(" · ")),
    ),
    entry.code
      ? el("span", { class: "tag bad" }, "rejected: " + entry.code.replaceAll("_", " "))
      : null,
  );
}

/**
 * linkAccounts splits an action from the audit log into text and links to accounts.
 *
 * @param {string} action
 */
const linkAccounts = (action) =>
  action.split(/(?<=\baccount )(\w[\w.-]*)/).map((part, i) => (i % 2 ? accountLink(part) : part));
