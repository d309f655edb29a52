// Failures of single customers: webhook receivers, and accounts with their own settings for a
// provider. Those with the most queued messages are listed below the deliveries. All other failing
// endpoints get only a one-line summary with an expandable list, because a few are always failing.
import { renderIfChanged } from "../portal/components.js";
import { explainCause } from "./causes.js";
import { markBound } from "./deliveries.js";
import { $, el, setAttr, setText } from "./dom.js";
import { formatCount, formatDateTime, pluralize } from "./format.js";
import { Latest } from "./latest.js";
import { accountLink } from "./router.js";
import { syncShortList } from "./shortlist.js";

const maxListedEndpoints = 200;
const formatOnOneLine = (time) => formatDateTime(time).replaceAll(" ", "\u00a0");

/** EndpointsPanel renders the webhook endpoints panel and the lists of failing customers. */
export class EndpointsPanel {
  latest = new Latest();

  constructor(admin) {
    this.admin = admin;
    $("endpoints-details").addEventListener("toggle", () => this.loadFailingEndpoints());
  }

  render(status) {
    this.isCluster = status.raft.members?.length > 1;
    const webhooks = status.webhooks ?? {},
      unhealthyCount = (webhooks.failing ?? 0) + (webhooks.disabled ?? 0);
    setAttr(
      $("panel-endpoints"),
      "hidden",
      !status.channels?.some((channel) => channel.name === "webhook"),
    );
    setText($("endpoints-summary"), summarizeEndpoints(webhooks));
    setAttr($("endpoints-details"), "hidden", unhealthyCount === 0);

    setAttr($("failing-receivers-section"), "hidden", !webhooks.backlog);
    this.renderReceivers($("failing-receivers"), webhooks.backlog?.top_receivers ?? [], {
      total: webhooks.backlog?.receivers,
      hint: "All failing endpoints are listed below the charts.",
    });

    const accounts = status.failing_accounts;
    setAttr($("failing-accounts-section"), "hidden", !accounts);
    this.renderReceivers($("failing-accounts"), accounts?.top.map(accountToReceiver) ?? [], {
      total: accounts?.count,
      hint: "Run forebay breaker list to see them all.",
    });
  }

  /** loadFailingEndpoints fills the expandable list. It does nothing while the list is collapsed. */
  loadFailingEndpoints() {
    if (!$("endpoints-details").open) return;
    if (!this.admin.isAllowed("GET /endpoints")) {
      this.renderReceivers($("endpoints"), []);
      setText($("endpoints-note"), this.admin.describeNoAccess("the endpoints"));
      return;
    }

    this.latest.run(
      (signal) => this.admin.request("GET /endpoints", { signal }),
      ({ data }) => this.renderFailingEndpoints(data ?? []),
      (error) => {
        this.renderReceivers($("endpoints"), []);
        setText($("endpoints-note"), "Could not load the endpoints: " + error.message);
      },
    );
  }

  renderFailingEndpoints(endpoints) {
    const listed = endpoints.slice(0, maxListedEndpoints);
    this.renderReceivers($("endpoints"), listed.map(endpointToReceiver));
    setText(
      $("endpoints-note"),
      endpoints.length > listed.length
        ? `Showing the first ${maxListedEndpoints} of ${formatCount(endpoints.length)}. ` +
            "Run forebay endpoint list to see them all."
        : listed.length === 0
          ? "No endpoints are failing now."
          : "",
    );
  }

  /**
   * renderReceivers shows each receiver's last error, a link to its messages and a retry button.
   * A failing account takes the place of a receiver if it has a provider; see accountToReceiver.
   */
  renderReceivers(list, receivers, options = { limit: maxListedEndpoints }) {
    syncShortList(
      list,
      receivers,
      options,
      (receiver) => receiver.name,
      (receiver) =>
        el(
          "li",
          {},
          el("span", { class: "grow" }, el("b"), el("small")),
          el("span", { class: "grow" }, el("span"), el("small", { class: "technical" })),
          el(
            "span",
            { class: "actions" },
            el("a", { "data-view": true }),
            el(
              "button",
              {
                class: "button small",
                type: "button",
                onclick: () =>
                  receiver.provider
                    ? this.admin.setBreaker(receiver.name, "auto")
                    : this.admin.retryReceiver(receiver),
              },
              "Retry now",
            ),
          ),
        ),
      (row, receiver) => {
        const [[host, state], [plain, technical], [link, button]] = [...row.children].map(
          (column) => column.children,
        );
        const cause = explainCause(receiver.cause);
        const account = accountLink(receiver.account),
          since = receiver.disabledNote || "failing since " + formatOnOneLine(receiver.since),
          notes = receiver.provider
            ? ["provider " + receiver.provider]
            : [account, receiver.endpoint, since].filter(Boolean);

        renderIfChanged(host, receiver.host, () => [receiver.provider ? account : receiver.host]);
        renderIfChanged(state, since, () => notes.flatMap((note) => [" · ", note]).slice(1));
        setText(plain, cause.plain);
        setText(technical, cause.technical);

        // The count is this node's. No filter selects exactly a host's URLs, or a provider.
        const count = pluralize(receiver.messages ?? 0, "queued message", "queued messages"),
          isPartial = this.isCluster || !receiver.endpoint;
        setAttr(link, "href", "messages?" + messageQueryFor(receiver));
        setText(link, receiver.messages ? markBound(count, isPartial) : "View messages");

        setAttr(button, "aria-label", "Retry now: " + receiver.host);
        // A disabled endpoint has no queued messages to retry.
        setAttr(
          button,
          "hidden",
          Boolean(receiver.disabledNote) ||
            !this.admin.shouldShowButton(
              receiver.provider ? "POST /breakers/:breaker/auto" : "POST /receivers/:receiver/retry",
            ),
        );
      },
    );
  }
}

const messageQueryFor = (receiver) =>
  new URLSearchParams(
    receiver.endpoint
      ? {
          endpoint: receiver.endpoint,
          ...(receiver.messages > 0 && { outcome: "waiting", callbacks: true }),
        }
      : receiver.provider
        ? { account: receiver.account, status: "queued" }
        : { contains: "//" + receiver.host, channel: "webhook", status: "queued", callbacks: true },
  );

const accountToReceiver = (account) => ({ ...account, host: account.account });

/** endpointToReceiver converts an endpoint to the shape of webhooks.backlog.top_receivers. */
function endpointToReceiver(endpoint) {
  const reason =
    { gone: " after 410 Gone", account: " by its account", operator: " by an operator" }[
      endpoint.reason
    ] ?? "";
  const lastResponse = endpoint.last_response ?? "";
  return {
    name: "webhook:" + endpoint.id,
    endpoint: endpoint.id,
    account: endpoint.account,
    host: endpoint.host,
    since: endpoint.since,
    // Word a status code like the webhook channel's error, so that explainCause recognizes it.
    cause: /^\d/.test(lastResponse) ? "the receiver responded with " + lastResponse : lastResponse,
    disabledNote: endpoint.disabled_at
      ? "disabled " + formatOnOneLine(endpoint.disabled_at) + reason
      : "",
  };
}

function summarizeEndpoints(webhooks) {
  const unhealthyCount = (webhooks.failing ?? 0) + (webhooks.disabled ?? 0);
  if (!webhooks.endpoints) return "No endpoints are registered yet.";
  if (!unhealthyCount)
    return webhooks.endpoints === 1
      ? "The endpoint is healthy."
      : `All ${formatCount(webhooks.endpoints)} endpoints are healthy.`;
  return `${pluralize(webhooks.endpoints, "endpoint", "endpoints")}: ${formatCount(webhooks.endpoints - unhealthyCount)} healthy, ${formatCount(webhooks.failing)} failing, ${formatCount(webhooks.disabled)} disabled. ${formatCount(webhooks.newly_failing)} became failing or disabled in the last 24 hours.`;
}
