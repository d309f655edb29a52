// @ts-check
// The node view's panel of rate limits.
import { renderIfChanged } from "../portal/components.js";
import { markBound } from "./deliveries.js";
import { $, el, setText, setVisible, syncDescriptionList, syncList } from "./dom.js";
import { formatCount, formatDuration, formatRate } from "./format.js";
import { accountLink } from "./router.js";

/** @import { AccountTraffic, Status } from "../status.js" */

/** @type {Record<string, string>} */
const modeLabels = { share: "equal share (no quorum)", reject: "rejecting (no quorum)" };

/** @param {Status} status */
export function renderLimiter({ limiter }) {
  setVisible("panel-limiter", limiter);
  if (!limiter) return;
  syncDescriptionList($("limiter"), [
    ["Mode", modeLabels[limiter.mode] ?? limiter.mode],
    ["Active leases", formatCount(limiter.leases)],
    ["Raft commands", formatRate(limiter.commands_per_second) + "/s"],
    ["Rejected since startup", formatCount(limiter.limited)],
  ]);

  /** @type {(row: Element, usage: AccountTraffic) => void} */
  const renderRow = (row, usage) => {
    const plan = ` (${usage.plan})`;
    renderIfChanged(row.children[0], plan, () => [accountLink(usage.account), plan]);
    setText(row.children[1], markBound(formatCount(usage.rate), limiter.top_accounts_partial));
    setText(row.children[2], formatCount(usage.limit));
  };

  const { window_seconds: seconds = 60 } = limiter,
    topAccounts = limiter.top_accounts ?? [];
  const period = seconds === 60 ? "minute" : formatDuration(seconds);
  setText($("top-accounts-window"), "Last " + period);
  setVisible("top-accounts-table", topAccounts.length);
  syncList(
    $("top-accounts"),
    topAccounts,
    (/** @type {AccountTraffic} */ usage) => usage.account,
    () => el("tr", {}, el("td"), el("td", { class: "numeric" }), el("td", { class: "numeric" })),
    renderRow,
  );
}
