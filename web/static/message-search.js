// @ts-check
// The search of the messages view, and resending the unsuccessful messages that it lists.
import { CampaignPanel } from "./campaign.js";
import { $, setAttr, setText, setVisible } from "./dom.js";
import { formatCount, pluralize } from "./format.js";
import { Latest } from "./latest.js";
import { fallbackQueries, fillFilters, readFilters, searchText } from "./message-filters.js";
import { hasFailed, hasWorkingFallback, isEvent, outcomeOf } from "./outcome.js";
import { messageURL } from "./router.js";
import { foldFallbacks, renderMessages, searchMessages } from "./table.js";

/**
 * @import { Admin, AdminMessage } from "../api"
 * @import { Router } from "./router.js"
 *
 * @typedef {object} Results
 * @property {AdminMessage[]} messages
 * @property {URLSearchParams} query the query that has found them, which may be a fallback
 * @property {string} cursor where the next page starts, if there is one
 * @property {number} pageCount
 */

const messageIDPattern = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/i;
const pageSize = 25;
const typingDelayMs = 250;
const minRefreshIntervalMs = 2000;
const maxResendBatch = 1000; // of one POST /messages/resend

export class MessageSearch {
  #loads = new Latest();
  /** @type {Results} What is listed. It is undefined after an error, and for a new search. */
  #results;
  /** The query string of the URL for which the list was last loaded. */
  #listedSearch = "";
  #typingTimer = 0;

  // What refreshIfChanged decides by.
  #counters = "";
  #searchedCounters = "";
  #nextRefreshAt = 0;

  /**
   * @param {Admin} admin
   * @param {Router} router
   */
  constructor(admin, router) {
    this.admin = admin;
    this.router = router;
    this.campaignPanel = new CampaignPanel(admin, () => this.#refresh());

    $("search").addEventListener("submit", (event) => {
      event.preventDefault();
      this.#submit();
    });
    $("search").addEventListener("input", () => {
      clearTimeout(this.#typingTimer);
      this.#typingTimer = setTimeout(() => this.#submit(), typingDelayMs);
    });
    $("results-more").addEventListener("click", () => this.#showMore());
    $("results-resend").addEventListener("click", () => this.#resendListed());
  }

  /** show lists what the URL selects. After a return to the same search, as many pages are listed. */
  show() {
    fillFilters(new URLSearchParams(location.search));
    if (location.search !== this.#listedSearch) this.#clear("Searching…");
    this.#search();
  }

  /** stop discards the responses that are still in flight. */
  stop() {
    this.#loads.cancel();
    clearTimeout(this.#typingTimer);
  }

  /**
   * refreshIfChanged repeats the search if the counters in status show that messages have arrived
   * or changed. It does not add load while a request is in flight or the node is under pressure.
   *
   * @param {any} status the content of /status.json
   */
  refreshIfChanged({ store, channels = [], raft, node, pressure }) {
    const counters = [store.up, store.stored];
    for (const { sent, failed, queued, deferred } of channels)
      counters.push(sent, failed, queued, deferred);
    for (const { node: member, summary } of raft.members ?? [])
      if (member !== node) counters.push(summary?.rate, summary?.unsent);
    this.#counters = counters.join();

    const isShowingNewest = !document.hidden && !(this.#results?.pageCount > 1),
      isBusy = this.#loads.isBusy || (pressure?.level ?? "normal") !== "normal",
      isStale = this.#counters !== this.#searchedCounters && Date.now() > this.#nextRefreshAt;
    if (isShowingNewest && isStale && !isBusy) this.#refresh();
  }

  #refresh() {
    if ($("search-section").checkVisibility()) this.#search();
  }

  /** submit writes the form's filters to the URL, so that it can be shared, and searches. */
  #submit() {
    clearTimeout(this.#typingTimer);
    if (messageIDPattern.test(searchText())) {
      this.router.navigate(messageURL(searchText().toLowerCase()));
      return;
    }

    const query = readFilters();
    history.replaceState(null, "", "messages" + (query.size ? "?" + query : ""));
    this.#clear("Searching…");
    this.#search();
  }

  /** @param {string} note */
  #clear(note) {
    this.#results = undefined;
    renderMessages("results", []);
    for (const id of ["results-more", "results-resend"]) setVisible(id, false);
    setText($("results-note"), note);
  }

  /**
   * search lists the messages that match the URL's filters, or else the first of the fallbackQueries
   * that finds any.
   */
  #search() {
    const pageCount = this.#results?.pageCount ?? 1,
      query = new URLSearchParams(location.search);
    if (!query.has("callbacks")) query.set("callbacks", "false");
    this.#listedSearch = location.search;
    this.#searchedCounters = this.#counters;
    setAttr($("message-back"), "href", "messages" + location.search);

    this.#load(async (signal) => {
      const isCampaign = await this.campaignPanel.load(query, signal);
      let results;
      for (const candidate of [query, ...(isCampaign ? [] : fallbackQueries(query))]) {
        const none = { query: candidate, cursor: "", pageCount: 0 };
        results = await this.#withNextPage({ messages: [], ...none }, signal);
        if (results.messages.length || results.cursor) break;
      }
      while (results.cursor && results.pageCount < pageCount)
        results = await this.#withNextPage(results, signal);
      return results;
    });
  }

  #showMore() {
    const listed = this.#results;
    this.#load((signal) => this.#withNextPage(listed, signal));
  }

  /**
   * @param {Results} results
   * @param {AbortSignal} signal
   * @returns {Promise<Results>}
   */
  async #withNextPage({ messages, query, cursor, pageCount }, signal) {
    const pageQuery = new URLSearchParams(query);
    if (cursor) pageQuery.set("cursor", cursor);
    const page = await searchMessages(this.admin, pageQuery, pageSize, signal);
    return {
      messages: foldFallbacks([...messages, ...page.data]),
      query,
      cursor: page.cursor,
      pageCount: pageCount + 1,
    };
  }

  /** @param {(signal: AbortSignal) => Promise<Results>} loadResults */
  async #load(loadResults) {
    const startedAt = Date.now();
    await this.#loads.run(
      loadResults,
      (results) => this.#render(results),
      (error) => this.#clear("The search failed: " + error.message),
    );
    // A search without an index can take seconds, and must not keep the database busy.
    this.#nextRefreshAt = startedAt + Math.max(minRefreshIntervalMs, 5 * (Date.now() - startedAt));
  }

  /** @param {Results} results */
  #render(results) {
    this.#results = results;
    renderMessages("results", results.messages);
    setVisible("results-more", results.cursor);
    setText(
      $("results-note"),
      describeResults(results) +
        (results.pageCount > 1 ? " Automatic refresh is off until you search again." : ""),
    );

    const count = resendableIDs(results).length;
    setVisible("results-resend", count && this.admin.isAllowed("POST /messages/resend"));
    setText(
      $("results-resend"),
      "Resend " + pluralize(count, "unsuccessful message", "unsuccessful messages"),
    );
  }

  async #resendListed() {
    const ids = resendableIDs(this.#results),
      countText = pluralize(ids.length, "message", "messages");
    const succeeded = await this.admin.confirmAndRequest(
      `Resend ${countText}?`,
      ids.length === 1
        ? "The message is submitted again as a new message."
        : "Each message is submitted again as a new message with low priority.",
      "Resend " + countText,
      "POST /messages/resend",
      { body: { ids } },
      describeResend,
    );
    if (succeeded) this.#refresh();
  }
}

/** @param {Results} results */
const resendableIDs = ({ messages }) =>
  messages
    .filter((message) => hasFailed(message) && !isEvent(message) && !message.test_event)
    .filter((message) => !message.resend_refusal && !hasWorkingFallback(message))
    .filter((message) => !outcomeOf(message).isResent)
    .map((message) => message.id)
    .slice(0, maxResendBatch);

/** @param {{resent: number, already_resent: number, rejected?: object[]}} result */
const describeResend = ({ resent, already_resent: skipped, rejected = [] }) =>
  [
    `Resent ${pluralize(resent, "message", "messages")}.`,
    skipped && `${formatCount(skipped)} had already been resent, or sent on another channel.`,
    rejected.length &&
      `Skipped ${formatCount(rejected.length)}: still pending, or the content, endpoint or account is gone.`,
  ]
    .filter(Boolean)
    .join(" ");

/**
 * describeResults returns the summary line above the list.
 *
 * @param {Results} results
 */
function describeResults({ messages, query, cursor }) {
  const substringNote = query.has("contains")
    ? ` with “${query.get("contains")}” in the reference or recipient`
    : "";
  if (messages.length > 0)
    return `${messages.length} shown${substringNote}, newest first${cursor ? "; more are available" : ""}.`;
  if (cursor) return "No recent messages match. Click “Show more” to search older messages.";
  return location.search ? "No messages match." : "There are no messages yet.";
}
