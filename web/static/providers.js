// @ts-check
// The node view's panel of providers.
import { breakerTagClasses, indexBreakerStates } from "./breakers.js";
import { isPartial, markBound, queryForFailed } from "./deliveries.js";
import { $, el, setAttr, setText, setVisible } from "./dom.js";
import { formatCount, formatDateTime, formatRate } from "./format.js";
import { searchURL } from "./router.js";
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
    failing = new Set([
      ...(status.failing_providers ?? []).map(({ provider }) => provider),
      ...[...(status.alerts ?? []), ...(status.silenced_alerts ?? [])]
        .filter((alert) => alert.name === "messages_rejected" && !alert.ended)
        .map((alert) => alert.subject),
    ]);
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
    const [name, rate, queued, deferred, failed] = row.children,
      [tag, note] = name.children;
    tag.className = "tag " + provider.tag[0];
    setText(tag, provider.tag[1]);
    setText(note, provider.note);

    setText(rate, formatRate(provider.rate));
    setText(queued, formatCount(provider.queued + provider.in_flight));
    setText(deferred, formatCount(provider.deferred));

    // Messages can be searched by channel, but not by provider or by node. So only the failures
    // have a link, and only if they are all of the channel's.
    const { deliveries } = status,
      link = failed.firstElementChild,
      channel = deliveries.channels.find(({ name }) => name === provider.channel),
      query =
        provider.failed > 0 &&
        provider.failed === channel?.last_hour.failed &&
        queryForFailed(channel.name, deliveries);
    setText(link, markBound(formatCount(provider.failed), isPartial(deliveries.hour)));
    setAttr(link, "href", query && searchURL(query));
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
    ...Array.from({ length: 3 }, () => el("td", { class: "numeric" })),
    el("td", { class: "numeric" }, el("a", { "data-view": true })),
  );
