// The totals above a search for one reference within one account, and canceling those messages.
import { runButtonAction } from "../portal/components.js";
import { $, confirmAction, el, setAttr, setText, setVisible, showToast, syncList } from "./dom.js";
import { formatCount, pluralize } from "./format.js";
import { hasFailed, isPending } from "./outcome.js";
import { searchURL } from "./router.js";
import { describeChannel } from "./table.js";

const countRoute = "GET /accounts/:account/messages/counts";
const cancelRoute = "POST /accounts/:account/messages/cancel";

const rowsOf = ({ data = [], unused_fallbacks: unused = [] }) =>
  data.concat(unused.map((row) => ({ ...row, isUnusedFallback: true })));
const countPending = (rows) => rows.filter(isPending).reduce((sum, row) => sum + row.count, 0);

/** CampaignPanel calls onCanceled when it has canceled messages. */
export class CampaignPanel {
  constructor(admin, onCanceled) {
    Object.assign(this, { admin, onCanceled });
    $("campaign-cancel").addEventListener("click", ({ target }) =>
      runButtonAction(target, () => this.cancel(this.campaign)),
    );
  }

  request(route, { account, client_ref }, signal) {
    return this.admin.request(route, { path: [account], query: { client_ref }, signal });
  }

  /** load shows the totals for a search's query, and returns whether there are any. */
  async load(query, signal) {
    const campaign = { account: query.get("account"), client_ref: query.get("client_ref") };
    if (searchURL(campaign) !== searchURL(this.campaign ?? {})) setVisible("campaign", false);
    this.campaign = campaign;
    if (!campaign.account || !campaign.client_ref) return false;
    const counts = await this.request(countRoute, campaign, signal).catch((error) => ({ error }));
    if (signal.aborted) return false;
    this.render(counts, query);
    return counts.total > 0;
  }

  render(counts, query) {
    const { total, error } = counts,
      rows = rowsOf(counts);
    setVisible("campaign", total || error);
    setText(
      $("campaign-note"),
      error
        ? "Could not count the messages: " + error.message
        : "All stored messages with this reference. Those still in a WAL are not counted.",
    );
    setVisible("campaign-cancel", countPending(rows) && this.admin.isAllowed(cancelRoute));

    const urlOf = ({ channel, status }) =>
      searchURL({ ...this.campaign, ...(status && { channel, status }) });
    syncList(
      $("campaign-totals"),
      error ? [] : [{ count: total }, ...rows],
      labelOf,
      (row) => el("a", { "data-view": true }, el("strong"), " ", labelOf(row)),
      (link, row) => {
        setText(link.firstChild, formatCount(row.count));
        setAttr(link, "href", urlOf(row));
        setAttr(link, "class", hasFailed(row) && "bad");
        setAttr(link, "aria-current", urlOf(row) === urlOf(Object.fromEntries(query)) && "true");
      },
    );
  }

  async cancel(campaign) {
    const { data, unused_fallbacks: unused = [] } = await this.request(countRoute, campaign),
      fallbacks = countPending(unused),
      countText =
        pluralize(countPending(data), "message", "messages") +
        (fallbacks ? " and " + pluralize(fallbacks, "fallback", "fallbacks") : "");
    const isConfirmed = await confirmAction(
      `Cancel ${countText}?`,
      `All waiting messages of account ${campaign.account} with the reference “${campaign.client_ref}” are canceled, including any that are not stored yet.`,
      "Cancel " + countText,
    );
    if (!isConfirmed) return;

    let result;
    do {
      showToast("Canceling…");
      result = await this.request(cancelRoute, campaign).catch((error) => {
        if (error.status === 409) return {}; // nothing was left that could be canceled
        throw error;
      });
      this.onCanceled();
    } while (result.has_more && !result.isOutcomeOpen);

    showToast(describeCancellation(result));
  }
}

function describeCancellation({ isOutcomeOpen, incomplete }) {
  if (isOutcomeOpen) return "The messages are stopped. Attempts in flight may still arrive.";
  if (incomplete) return "Some messages could not be stopped, and may still be sent. Try again.";
  return "All messages that were waiting are canceled.";
}

function labelOf(row) {
  if (!row.status) return "in total";
  const fallbackState = isPending(row) ? "fallback waiting" : "fallback not used";
  return `${describeChannel(row)} ${row.isUnusedFallback ? fallbackState : row.status}`;
}
