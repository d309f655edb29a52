// The messages view: message search, and the details and timeline of a single message.
import { renderIfChanged, renderTag } from "../portal/components.js";
import { formatToMinute, formatToSecond } from "../portal/status.js";
import { CampaignPanel } from "./campaign.js";
import { renderContent, formatAddress } from "./content.js";
import { $, copyToClipboard, el, setAttr, setText, setVisible, showToast } from "./dom.js";
import { formatCount, pluralize } from "./format.js";
import {
  hasFailed,
  hasWorkingFallback,
  isErased,
  isEvent,
  isPending,
  outcomeOf,
  suppressionReasonLabels,
  timelineEntries,
  unsuccessfulParts,
} from "./outcome.js";
import { accountLink, messageLink, messageURL, searchURL, viewLink } from "./router.js";
import {
  describeChannel,
  fetchResends,
  foldFallbacks,
  recipientOf,
  renderMessages,
  searchMessages,
  titleOf,
} from "./table.js";
import { renderTimeline } from "./timeline.js";

const messageIDPattern = /^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$/i;
const referenceURL = ({ account, client_ref }) => searchURL({ account, client_ref });

const suppressionScopeLabels = { all: "all channels", bulk_email: "bulk email", sms: "SMS" };

/** filterForText infers the query parameter of GET /messages from the form of the search text. */
function filterForText(text) {
  if (!text) return {};
  if (text.startsWith("ep_") && text.length === "ep_abcdefgh23456777".length)
    return { endpoint: text };
  if (text.startsWith("//")) return { contains: text }; // "//host", from a failing receiver's link
  return /^\+|@|^https?:/.test(text) ? { to: text } : { client_ref: text };
}

/**
 * fallbackQueries returns the searches to try, in order, if no reference or recipient matches
 * exactly. A reference without letters may be a phone number, which the server normalizes.
 */
function fallbackQueries(query) {
  const text = query.get("client_ref") ?? query.get("to");
  if (!text) return [];
  const mayBePhoneNumber = query.has("client_ref") && !/\p{L}|^[1-9]\d*$/u.test(text);
  return (mayBePhoneNumber ? ["to", "contains"] : ["contains"]).map((name) => {
    const fallback = new URLSearchParams(query);
    fallback.delete("client_ref");
    fallback.delete("to");
    fallback.set(name, text);
    return fallback;
  });
}

const pageSize = 25;
const maxRelatedShown = 5;
const minRefreshIntervalMs = 2000;

// The ID of the form field for each query parameter.
const filterFieldIDs = {
  account: "filter-account",
  status: "filter-status",
  channel: "filter-channel",
  host: "filter-host",
  type: "filter-type",
};
const timeFieldIDs = { accepted_after: "filter-after", accepted_before: "filter-before" };

/**
 * MessagesView searches for messages and shows one at a time. Each load takes the next
 * latestRequestID, and discards its response if a newer load has started in the meantime.
 */
export class MessagesView {
  constructor(admin, router) {
    Object.assign(this, {
      admin,
      router,
      cursor: "",
      latestRequestID: 0,
      completedRequestID: 0,
      lastSearch: { at: 0 },
      resentIDs: new Set(),
      campaignPanel: new CampaignPanel(admin, () => {
        if ($("search-section").checkVisibility()) this.search();
      }),
    });

    $("search").addEventListener("submit", (event) => {
      event.preventDefault();
      this.submitSearch();
    });
    $("search").addEventListener("input", () => {
      clearTimeout(this.debounceTimer);
      this.debounceTimer = setTimeout(() => this.submitSearch(), 250);
    });

    $("results-more").addEventListener("click", () => this.loadMoreResults());
    $("results-resend").addEventListener("click", () => this.resendListedMessages());

    $("message-resend").addEventListener("click", () => this.resendMessage());
    $("message-cancel").addEventListener("click", () => this.cancelMessage());
    $("message-link").addEventListener("click", () =>
      copyToClipboard(new URL(messageURL(this.message.id), location).href, "Link"),
    );
    $("message-curl").addEventListener("click", () => this.copyCurlCommand());
    $("content-toggle").addEventListener("click", () => this.toggleContent());
  }

  /** show renders the search or the message that the URL selects, or a login hint if logged out. */
  show() {
    this.latestRequestID++; // discard responses that are still in flight for the previous URL
    this.message = undefined;
    setAttr($("results-more"), "hidden", true);
    clearTimeout(this.pollTimer);
    clearTimeout(this.debounceTimer);
    if (this.router.view !== "messages") return;

    const id = new URLSearchParams(location.search).get("id"),
      loggedIn = this.admin.loggedIn;
    setAttr($("messages-login-hint"), "hidden", loggedIn);
    setAttr($("search-section"), "hidden", !loggedIn || Boolean(id));
    setAttr($("message-section"), "hidden", !loggedIn || !id);
    setText($("messages-title"), id ? "Message" : "Messages");
    setVisible("messages-header", !loggedIn || !id);
    if (!loggedIn) return;

    if (id) {
      setAttr($("message"), "hidden", true);
      this.loadMessage(id);
      return;
    }

    this.fillSearchForm(new URLSearchParams(location.search));
    this.search();
  }

  /**
   * refreshIfChanged repeats the search if the counters in status show that messages have arrived
   * or changed. It does not add load while a request is in flight or the node is under pressure.
   */
  refreshIfChanged(status) {
    this.counters = JSON.stringify([
      status.store.stored,
      status.channels?.map((channel) => [
        channel.sent,
        channel.failed,
        channel.queued,
        channel.deferred,
      ]),
      status.raft.members?.map(
        (member) => member.node !== status.node && [member.summary?.rate, member.summary?.unsent],
      ),
    ]);

    const showingNewest =
      !document.hidden && $("search-section").checkVisibility() && !this.lastSearch.hasOlderPages;
    const busy =
      this.latestRequestID !== this.completedRequestID ||
      (status.pressure?.level ?? "normal") !== "normal";
    const stale =
      this.counters !== this.lastSearch.counters &&
      Date.now() - this.lastSearch.at > Math.max(minRefreshIntervalMs, this.lastSearch.pauseMs);
    if (showingNewest && stale && !busy) this.search();
  }

  fillSearchForm(query) {
    $("filter-text").value =
      query.get("to") ??
      query.get("client_ref") ??
      query.get("endpoint") ??
      query.get("contains") ??
      "";
    $("filter-callbacks").checked = query.get("callbacks") === "true";
    for (const [name, id] of Object.entries(filterFieldIDs)) $(id).value = query.get(name) ?? "";
    for (const [name, id] of Object.entries(timeFieldIDs))
      $(id).value = query.get(name) ? toDatetimeLocal(new Date(query.get(name))) : "";
    $("filters").open ||= query.size > ($("filter-text").value ? 1 : 0);
  }

  /** submitSearch writes the form's filters to the URL, so that it can be shared, and searches. */
  submitSearch() {
    clearTimeout(this.debounceTimer);
    const text = $("filter-text").value.trim();
    if (messageIDPattern.test(text)) return this.router.navigate(messageURL(text.toLowerCase()));
    const query = new URLSearchParams(filterForText(text));
    for (const [name, id] of Object.entries(filterFieldIDs))
      if ($(id).value.trim()) query.set(name, $(id).value.trim());
    for (const [name, id] of Object.entries(timeFieldIDs))
      if ($(id).value) query.set(name, new Date($(id).value).toISOString());
    if ($("filter-callbacks").checked) query.set("callbacks", "true");
    history.replaceState(null, "", "messages" + (query.size ? "?" + query : ""));
    setText($("results-note"), "Searching…");
    setAttr($("results-more"), "hidden", true); // it would continue the previous search
    return this.search();
  }

  /**
   * search lists the messages that match the URL's filters, or else the first of the fallbackQueries
   * that finds any.
   */
  search() {
    setAttr($("message-back"), "href", "messages" + location.search);
    this.lastSearch = { counters: this.counters, at: Date.now() };
    return this.loadResults([], async (requestID) => {
      const query = new URLSearchParams(location.search);
      if (!query.has("callbacks")) query.set("callbacks", "false");
      const isCampaign = await this.campaignPanel.load(query, this.searchAborter.signal);
      let page;
      for (const candidate of [query, ...(isCampaign ? [] : fallbackQueries(query))]) {
        page = await this.fetchPage(candidate);
        if (page.data.length || page.cursor || requestID !== this.latestRequestID) break;
      }
      return page;
    });
  }

  /**
   * loadMoreResults appends the next page of older messages. It also turns off automatic refresh,
   * which would reset the list to its first page.
   */
  loadMoreResults() {
    this.lastSearch.hasOlderPages = true;
    const query = new URLSearchParams(this.query);
    query.set("cursor", this.cursor);
    return this.loadResults(this.results, () => this.fetchPage(query));
  }

  async fetchPage(query) {
    return {
      ...(await searchMessages(this.admin, query, pageSize, this.searchAborter.signal)),
      query,
    };
  }

  /** loadResults shows previousResults, followed by the page that loadPage returns. */
  async loadResults(previousResults, loadPage) {
    const requestID = ++this.latestRequestID;
    this.searchAborter?.abort();
    this.searchAborter = new AbortController();
    const page = await loadPage(requestID).catch((error) => ({ error }));
    if (requestID !== this.latestRequestID) return; // superseded by a newer search

    this.completedRequestID = requestID;
    // A search without an index can take seconds, and must not keep the database busy.
    this.lastSearch.pauseMs = 5 * (Date.now() - this.lastSearch.at);
    if (page.error) {
      setText($("results-note"), "The search failed: " + page.error.message);
      return;
    }

    Object.assign(this, {
      results: foldFallbacks([...previousResults, ...page.data]),
      query: page.query,
      cursor: page.cursor,
    });

    renderMessages("results", this.results);
    setAttr($("results-more"), "hidden", !page.cursor);
    this.updateResendButton();
    setText(
      $("results-note"),
      describeResults(this.results.length, page) +
        (this.lastSearch.hasOlderPages ? " Automatic refresh is off until you search again." : ""),
    );
  }

  /** resendableIDs returns at most 1000 IDs, the limit of one POST /messages/resend request. */
  resendableIDs() {
    return this.results
      .filter((message) => hasFailed(message) && !isEvent(message) && !hasWorkingFallback(message))
      .filter((message) => !this.resentIDs.has(message.id))
      .map((message) => message.id)
      .slice(0, 1000);
  }

  updateResendButton() {
    const count = this.resendableIDs().length;
    setAttr(
      $("results-resend"),
      "hidden",
      count === 0 || !this.admin.isAllowed("POST /messages/resend"),
    );
    setText(
      $("results-resend"),
      count === 1 ? "Resend 1 unsuccessful message" : `Resend ${count} unsuccessful messages`,
    );
  }

  async resendListedMessages() {
    const ids = this.resendableIDs(),
      countText = pluralize(ids.length, "message", "messages");
    const succeeded = await this.admin.confirmAndRequest(
      `Resend ${countText}?`,
      ids.length === 1
        ? "The message is submitted again as a new message."
        : "Each message is submitted again as a new message with low priority.",
      "Resend " + countText,
      "POST /messages/resend",
      { body: { ids } },
      (result) =>
        [
          `Resent ${pluralize(result.resent, "message", "messages")}.`,
          result.already_resent
            ? `${formatCount(result.already_resent)} had already been resent, or sent on another channel.`
            : "",
          result.rejected?.length
            ? `Skipped ${formatCount(result.rejected.length)}: still pending, or the content was deleted.`
            : "",
        ]
          .filter(Boolean)
          .join(" "),
    );

    if (!succeeded) return;
    for (const id of ids) this.resentIDs.add(id);
    this.updateResendButton();
  }

  /**
   * loadMessage shows a message, and polls every two seconds until the message, its callbacks, its
   * deliveries and its copies all have a final status.
   */
  async loadMessage(id) {
    const requestID = ++this.latestRequestID;
    let message, callbacks;
    try {
      message = await this.admin.request("GET /messages/:message", { path: [id] });
      const query = {
        channel: "webhook",
        limit: 20,
        account: message.account,
        client_ref: message.id,
      };
      const hasNoCallbacks = message.callback || isErased(message);
      callbacks = hasNoCallbacks
        ? []
        : ((await this.admin.request("GET /messages", { query })).data ?? []).filter(
            (m) => m.callback,
          );
    } catch (error) {
      if (requestID !== this.latestRequestID) return;
      setAttr($("message"), "hidden", true);
      if (error.status === 404)
        return setText(
          $("message-note"),
          "No message has this ID. It may be older than database.retention.",
        );

      setText(
        $("message-note"),
        `Could not load the message: ${error.message}. This page retries automatically.`,
      );
      this.pollTimer = setTimeout(() => this.loadMessage(id), 2000);
      return undefined;
    }
    if (requestID !== this.latestRequestID) return undefined;

    if (this.message?.id !== message.id) {
      this.hideContent();
      for (const card of ["suppressions-card", "related-card"]) setAttr($(card), "hidden", true);
    }

    const hasChanged = this.message?.id !== message.id || this.message.status !== message.status;
    if (!hasChanged) message.resends = this.message.resends;
    // The search for copies can be slow, so it neither delays the page nor runs with every poll.
    const needsResends =
      !message.resends ||
      message.resends.some(isPending) ||
      unsuccessfulParts(message).length !== unsuccessfulParts(this.message).length;

    this.message = message;
    if (hasChanged && !isErased(message)) this.loadContext();
    setText($("message-note"), "");
    this.renderMessage(message, callbacks);

    if (needsResends) {
      const resends = await fetchResends(this.admin, message).catch((error) => error);
      if (requestID !== this.latestRequestID) return undefined;
      if (resends instanceof Error)
        setText($("message-note"), "Could not check whether it was resent: " + resends.message);
      else this.renderMessage(Object.assign(message, { resends }), callbacks);
    }

    const isFinal = [...partsOf(message), ...callbacks].every((m) => m.final);
    if (!isFinal || message.resends?.some(isPending))
      this.pollTimer = setTimeout(() => this.loadMessage(id), 2000);
  }

  renderMessage(message, callbacks) {
    setAttr($("message"), "hidden", false);
    const outcome = outcomeOf(message),
      recipient = recipientOf(message);
    renderIfChanged($("message-title"), [titleOf(message), recipient], () => [
      titleOf(message),
      el("span", {}, recipient && " to " + recipient),
    ]);
    renderTag($("message-state"), outcome);
    renderIfChanged($("message-origin"), [message.id, message.account], () => [
      describeChannel(message),
      ...(message.account ? [" from ", accountLink(message.account)] : []),
      `${message.test ? " (test key)" : ""}, ${formatToMinute(message.accepted_at)}`,
    ]);

    setAttr($("message-status"), "class", "banner " + (outcome.bannerKind ?? outcome.kind));
    for (const part of ["answer", "reason", "quote", "next"])
      setText($("message-" + part), outcome[part]);

    const showButton = (id, route, applicable) =>
      setAttr($(id), "hidden", !applicable || isErased(message) || !this.admin.isAllowed(route));
    // The copy of an event would also go to the endpoints that already have it.
    const canResend = !isPending(message) && !isEvent(message) && !outcome.isResent,
      canCancel = partsOf(message).some(isPending);
    showButton("message-resend", "POST /messages/:message/resend", canResend);
    showButton("message-cancel", "POST /messages/:message/cancel", canCancel);
    for (const id of ["message-curl", "content-card"])
      showButton(id, "GET /messages/:message/content", true);

    renderTimeline($("timeline"), timelineEntries(message), formatToSecond);
    setVisible("event-deliveries-card", message.deliveries);
    renderMessages("event-deliveries", deliveriesOf(message));
    setVisible("fallback-card", message.fallback_message);
    renderMessages("fallback", [message.fallback_message ?? []].flat());
    setVisible("resends-card", message.resends?.length);
    renderMessages("resends", message.resends ?? []);
    setVisible("callbacks-card", callbacks.length);
    renderMessages("callbacks", callbacks);

    const details = isErased(message)
      ? [["ID", message.id]]
      : detailsOf(message).filter(([, value]) => value);
    renderIfChanged($("message-details"), details, () =>
      details.map(([term, value]) => el("div", {}, el("dt", {}, term), el("dd", {}, value))),
    );
  }

  /**
   * loadContext shows and returns the suppressions of the current message's recipients, and the
   * other messages with its reference. It returns undefined if it cannot.
   */
  async loadContext() {
    const { id, account, client_ref, callback } = this.message,
      query = { account, client_ref, callbacks: false, limit: pageSize };
    const [list, page] = await Promise.all([
      this.admin.request("GET /messages/:message/suppressions", { path: [id] }),
      client_ref && !callback ? this.admin.request("GET /messages", { query }) : { data: [] },
    ]).catch((error) => [{ error }]);
    if (this.message?.id !== id) return undefined;
    if (list.error)
      return showToast("Could not load suppressions and related messages: " + list.error.message);

    const suppressions = list.data,
      related = foldFallbacks(page.data).filter((other) => other.id !== id);
    setAttr($("suppressions-card"), "hidden", suppressions.length === 0);
    $("suppressions").replaceChildren(...suppressions.map((s) => this.createSuppressionRow(s)));

    setAttr($("related-card"), "hidden", related.length === 0);
    renderMessages("related", related.slice(0, maxRelatedShown));
    setAttr($("related-all"), "hidden", related.length <= maxRelatedShown);
    setAttr($("related-all"), "href", referenceURL(this.message));
    return { suppressions, related };
  }

  createSuppressionRow(entry) {
    const onclick = () => this.removeSuppression(entry);
    return el(
      "li",
      {},
      el(
        "span",
        { class: "grow" },
        entry.address,
        el(
          "small",
          {},
          `${suppressionReasonLabels[entry.reason] ?? entry.reason} (${formatToMinute(entry.created_at)}). `,
          `Applies to ${suppressionScopeLabels[entry.scope] ?? entry.scope}`,
          entry.blocks ? "." : ", but not to this message.",
          entry.removable ? "" : " Your role cannot remove this entry.",
        ),
      ),
      entry.removable
        ? el("button", { class: "button small", type: "button", onclick }, "Remove")
        : null,
    );
  }

  async resendMessage() {
    const message = this.message,
      context = await this.loadContext(); // the page may have been open for hours
    if (!context) return;

    const risks = describeResendRisks(message, context);
    await this.admin.confirmAndRequest(
      "Resend this message?",
      risks.join("\n\n") || `A copy is sent as a new message with ${message.priority} priority.`,
      risks.length ? "Resend anyway" : "Resend",
      "POST /messages/:message/resend",
      { path: [message.id] },
      (copy) => {
        if (!copy.id) return "This message has already been resent.";
        this.router.navigate(messageURL(copy.id));
        return "Resent as a new message, which is shown here.";
      },
    );
  }

  async cancelMessage() {
    const succeeded = await this.admin.confirmAndRequest(
      "Cancel this message?",
      "No further attempt will be made to send the message.",
      "Cancel message",
      "POST /messages/:message/cancel",
      { path: [this.message.id] },
      ({ isOutcomeOpen }) =>
        isOutcomeOpen
          ? "Message stopped. An attempt in flight may still arrive."
          : "Message canceled.",
    );
    if (succeeded && this.message) this.loadMessage(this.message.id);
  }

  async removeSuppression({ address, scope }) {
    const { account } = this.message;
    const succeeded = await this.admin.confirmAndRequest(
      `Allow messages to ${address} again?`,
      `The entries for ${suppressionScopeLabels[scope] ?? scope} are removed from the suppression list of account ${account}. Other entries of the address stay. To send this message, resend it afterward.`,
      "Remove from list",
      "DELETE /accounts/:account/suppressions/*address",
      { path: [account, address], query: { scope } },
      "Entries removed from the suppression list.",
    );
    if (succeeded && this.message) this.loadContext();
  }

  /** fetchContent returns undefined if it fails, or if the message is no longer shown. */
  async fetchContent() {
    const { id } = this.message,
      content = await this.admin
        .request("GET /messages/:message/content", { path: [id] })
        .catch((error) => error);
    if (this.message?.id !== id) return undefined;
    if (!(content instanceof Error)) return content;
    setText($("message-note"), "Could not load the content: " + content.message);
    return undefined;
  }

  async toggleContent() {
    if (!$("message-content").hidden) return this.hideContent();
    const content = await this.fetchContent();
    if (!content) return undefined;
    $("message-content").replaceChildren(...renderContent(content, this.message.to));
    setAttr($("message-content"), "hidden", false);
    $("message-content").scrollIntoView({ block: "nearest" });
    return setText($("content-toggle"), "Hide content");
  }

  hideContent() {
    $("message-content").replaceChildren();
    setAttr($("message-content"), "hidden", true);
    setText($("content-toggle"), "Show content");
  }

  /** copyCurlCommand copies a curl command that submits the current message again. */
  async copyCurlCommand() {
    const message = this.message,
      content = await this.fetchContent();
    if (!content) return;

    const withName = (address) => formatAddress(content, address);
    const addresses = {
      to: content.to?.map(withName) ?? withName(message.to),
      reply_to: withName(content.reply_to),
      cc: content.cc?.map(withName),
      bcc: content.bcc?.map(withName),
      names: undefined,
    };

    const body = {
      channel: message.channel,
      type: message.type,
      ...content,
      ...addresses,
      priority: message.priority,
      client_ref: message.client_ref,
      metadata: message.metadata,
    };

    await copyToClipboard(curlCommand(this.admin.publicAPIURL, body), "Command");
  }
}

/** curlCommand returns a shell command that submits body as a message. */
function curlCommand(apiURL, body) {
  return `curl -sS -w '\\n' ${apiURL}/v1/messages -H "Authorization: Bearer $FOREBAY_KEY" -H 'Content-Type: application/json' -d '${JSON.stringify(body).replaceAll("'", "'\\''")}'`;
}

/** toDatetimeLocal formats a Date as the value of an <input type="datetime-local">. */
const toDatetimeLocal = (date) =>
  new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);

/** describeResults returns the summary line above the search results. */
function describeResults(count, page) {
  const substringNote = page.query.has("contains")
    ? ` with “${page.query.get("contains")}” in the reference or recipient`
    : "";
  if (count > 0)
    return `${count} shown${substringNote}, newest first${page.cursor ? "; more are available" : ""}.`;
  if (page.cursor) return "No recent messages match. Click “Show more” to search older messages.";
  return location.search ? "No messages match." : "There are no messages yet.";
}

const partsOf = (message) => [message, message.deliveries ?? message.fallback_message ?? []].flat();

/** deliveriesOf returns an event's deliveries as messages, those that have arrived last. */
function deliveriesOf({ deliveries = [], channel, accepted_at, ...event }) {
  const { account, type, test, scheduled_at, resends } = event,
    unlessErased = { account, type, test, scheduled_at, resends };
  return deliveries
    .map((d) => ({ channel, accepted_at, to: d.endpoint, ...(d.endpoint && unlessErased), ...d }))
    .sort((a, b) => hasFailed(b) - hasFailed(a) || isPending(b) - isPending(a));
}

const detailsOf = (message) => [
  ["ID", message.id],
  ["To", message.endpoint_url ?? message.to],
  ["Endpoint", message.endpoint_url && viewLink(searchURL({ endpoint: message.to }), message.to)],
  ["Event", messageLink(message.event)],
  message.callback
    ? ["Callback for", messageLink(message.client_ref)]
    : ["Reference", message.client_ref && viewLink(referenceURL(message), message.client_ref)],
  ["Fallback of", messageLink(message.fallback_of)],
  ["Resend of", messageLink(message.resend_of)],
  ["Duplicate of", messageLink(message.duplicate_of)],
  ["API status", [message.status, message.hold_reason].filter(Boolean).join(", ")],
  ["Error code", message.error?.code],
  ["Waiting", isPending(message) && message.hold_cause],
  ["Priority", message.priority],
  [
    "Provider",
    message.provider?.concat(message.provider_assumed ? " (the account’s current default)" : ""),
  ],
  ["Provider’s ID", message.provider_id],
  ["Trace ID", message.trace_id],
  ["Accepted by", "node " + message.node],
  ["Scheduled for", message.scheduled_at && formatToSecond(message.scheduled_at)],
  ["Expires", message.expires_at ? formatToSecond(message.expires_at) : "never"],
  ...Object.entries(message.metadata ?? {}),
];

/** describeResendRisks returns a sentence for each reason not to resend a message. */
function describeResendRisks(message, { suppressions, related }) {
  const risks = suppressions
    .filter((entry) => entry.blocks)
    .map(
      ({ address, reason }) =>
        `The copy will not be sent to ${address}, which is on the suppression list (${reason}).`,
    );
  if (hasWorkingFallback(message))
    risks.push(`Its fallback is ${message.fallback_message.status}. The copy has no fallback.`);

  // On the same channel, other recipients are probably other people, as with a newsletter.
  const replacement = related.find(
    (other) =>
      (other.sent_at ?? other.scheduled_at ?? other.accepted_at) >= message.accepted_at &&
      (other.channel !== message.channel || other.to === message.to) &&
      !hasFailed(other) &&
      other.status !== "canceled",
  );
  if (replacement)
    risks.push(
      `A later message with the same reference may have replaced this one: ${describeRoute(replacement)}, ${replacement.status}.`,
    );
  return risks;
}

const describeRoute = (message) =>
  [describeChannel(message), recipientOf(message)].filter(Boolean).join(" to ");
