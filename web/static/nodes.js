// @ts-check
// The node view's table of the cluster's nodes.
import { markBound } from "./deliveries.js";
import { $, el, setAttr, setText, setVisible, syncList } from "./dom.js";
import { formatCount, formatDuration, formatRate, pluralize } from "./format.js";

/** @import { Member, Status } from "../status.js" */

/**
 * renderNodes shows the latest summary that each member of the cluster has reported.
 *
 * @param {Status} status
 */
export function renderNodes(status) {
  const members = status.raft.members ?? [];
  setVisible("nodes-section", members.length > 1);
  setText(
    $("pipeline-scope"),
    members.length > 1
      ? `These metrics, the charts and the components below are for node ${status.node} only.`
      : "",
  );
  if (members.length <= 1) return;

  syncList(
    $("nodes"),
    members,
    (/** @type {Member} */ member) => member.node,
    (/** @type {Member} */ { node }) =>
      createRow(`Node ${node}` + (node === status.node ? " (local)" : "")),
    renderMember,
  );
  syncList($("nodes-total"), [members], () => "Total", createTotalRow, renderTotal);

  setText(
    $("nodes-leader"),
    status.raft.leader === 0
      ? "The cluster has no leader."
      : `Node ${status.raft.leader} is the leader (term ${status.raft.term}).`,
  );
}

/** @param {string} name */
const createRow = (name) =>
  el(
    "tr",
    {},
    el("th", { scope: "row" }, name, el("small")),
    el("td", {}, el("span")),
    ...Array.from({ length: 3 }, () => el("td", { class: "numeric" })),
    el("td", {}, el("span"), el("small")),
  );

const createTotalRow = () => createRow("Total");

/**
 * @param {Element} row
 * @param {Member} member
 */
function renderMember(row, member) {
  const unreachable = member.reachable === false,
    { summary } = member,
    [nameCell, stateCell, rateCell, backlogCell, unsentCell, versionCell] = row.children;
  setAttr(row, "class", unreachable ? "unreachable" : false);
  setText(nameCell.lastElementChild, member.address);

  const [kind, label] = unreachable
    ? ["bad", member.incompatible ? "incompatible" : "no response"]
    : summary?.health === "unready"
      ? ["bad", "unready"]
      : summary?.alerts > 0
        ? ["warn", pluralize(summary.alerts, "alert", "alerts")]
        : [member.role === "leader" ? "ok" : "", member.role];
  stateCell.firstElementChild.className = "tag " + kind;
  setText(stateCell.firstElementChild, label);

  setText(rateCell, unreachable || !summary ? "–" : formatRate(summary.rate));
  setText(backlogCell, summary ? formatCount(summary.backlog) : "–");
  setText(unsentCell, describeUnsent(member));
  setText(versionCell.firstElementChild, member.version ?? summary?.version ?? "–");
  setText(
    versionCell.lastElementChild,
    unreachable || !summary ? "" : "up " + formatDuration(summary.uptime_seconds),
  );
}

/**
 * @param {Element} row
 * @param {Member[]} members
 */
function renderTotal(row, members) {
  const counted = members.filter((member) => member.summary && member.reachable !== false);
  const total = (/** @type {"rate" | "backlog" | "unsent"} */ field) =>
    counted.reduce((sum, { summary }) => sum + summary[field], 0);
  [formatRate(total("rate")), formatCount(total("backlog")), formatCount(total("unsent"))].forEach(
    (text, i) => setText(row.children[i + 2], markBound(text, counted.length < members.length)),
  );
}

/**
 * describeUnsent returns a member's number of unsent messages. For an unreachable member, it also
 * names the node that has taken over each of the member's delivery queues.
 *
 * @param {Member} member
 */
function describeUnsent(member) {
  if (member.reachable !== false && member.summary) return formatCount(member.summary.unsent);
  return (
    (member.queues ?? [])
      .map(
        (queue) =>
          formatCount(queue.waiting) +
          (queue.owner === member.node ? "" : `, now on node ${queue.owner}`),
      )
      .join("; ") || "–"
  );
}
