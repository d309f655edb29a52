// @ts-check
// The node view's panel of providers.
import { breakerTagClasses, indexBreakerStates } from "./breakers.js";
import { isChannelName } from "./deliveries.js";
import { $, el, setAttr, setText, setVisible } from "./dom.js";
import { formatCount, formatDateTime, formatRate } from "./format.js";
import { syncShortList } from "./shortlist.js";

/** @import { Provider, Status } from "../status.js" */
/** @typedef {Provider & {tag: string[], note?: string}} TaggedProvider */

/**
 * providerTag returns the CSS class and the label for a provider's state. A provider whose breaker
 * is closed is labeled "healthy", because "closed" would suggest that it is off.
 *
 * @param {Provider} provider
 * @param {string} breakerState
 * @param {boolean} isFailing
 */
function providerTag(provider, breakerState, isFailing) {
  if (provider.stop_reason) return ["bad", "stopped"];
  if (breakerState !== "closed")
    return [breakerTagClasses[breakerState], "breaker " + breakerState];
  return isFailing ? ["bad", "failing"] : ["ok", "healthy"];
}

/** @param {TaggedProvider} provider */
const isHealthy = (provider) => provider.tag[0] === "ok" && !provider.note;

/** @param {TaggedProvider} provider */
const urgency = (provider) => (isHealthy(provider) ? -1 : provider.queued + provider.deferred);

/**
 * renderProviders lists the providers and the webhook channel, or those that need attention.
 *
 * @param {Status} status
 */
export function renderProviders(status) {
  const breakerStateOf = indexBreakerStates(status),
    failing = new Set(
      [...(status.alerts ?? []), ...(status.silenced_alerts ?? [])]
        .filter((alert) => alert.name === "messages_rejected")
        .map((alert) => alert.subject),
    );
  const providers = (status.channels ?? []).map((provider) => ({
    ...provider,
    tag: providerTag(provider, breakerStateOf(provider), failing.has(provider.name)),
    note:
      provider.stop_reason ||
      provider.mailbox_error ||
      (provider.throttled_until && "throttled until " + formatDateTime(provider.throttled_until)),
  }));
  providers.sort((a, b) => urgency(b) - urgency(a));

  /** @type {(row: Element, provider: TaggedProvider) => void} */
  const renderRow = (row, provider) => {
    const [tag, note] = row.firstElementChild.children;
    tag.className = "tag " + provider.tag[0];
    setText(tag, provider.tag[1]);
    setText(note, provider.note);

    const topFailure = status.deliveries.channels.find(({ name }) => name === provider.name)
      ?.last_hour.top_failure;
    [
      [formatRate(provider.rate)],
      [formatCount(provider.queued + provider.in_flight), "queued"],
      [formatCount(provider.deferred)],
      [formatCount(provider.failed), topFailure || "failed"],
    ].forEach(([text, messageStatus], i) => {
      const link = row.children[i + 1].firstElementChild;
      setText(link, text);
      // Messages can be searched by channel, but not by provider. Any provider can be named sms.
      setAttr(
        link,
        "href",
        messageStatus && text !== "0" && isChannelName(provider.name) && provider.name !== "sms"
          ? `messages?channel=${provider.name}&status=${messageStatus}` +
              (provider.name === "webhook" && messageStatus === "queued" ? "&callbacks=true" : "")
          : false,
      );
    });
  };

  setVisible("panel-channels", providers.length);
  const nameOf = (/** @type {Provider} */ provider) => provider.name;
  syncShortList($("channels"), providers, { isHealthy }, nameOf, createRow, renderRow);
}

/** @param {Provider} provider */
const createRow = (provider) =>
  el(
    "tr",
    {},
    el("th", { scope: "row" }, provider.name, " ", el("span"), el("small")),
    ...Array.from({ length: 4 }, () =>
      el("td", { class: "numeric" }, el("a", { "data-view": true })),
    ),
  );
