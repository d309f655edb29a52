// @ts-check
// The page of a single message: loading it, and the actions on it.
import { formatAddress, renderContent } from "./content.js";
import { $, copyToClipboard, setText, setVisible, showToast } from "./dom.js";
import { Latest } from "./latest.js";
import { partsOf, renderContext, renderMessage, scopeLabels } from "./message-details.js";
import { describeResend } from "./message-resend.js";
import { isErased, isPending } from "./outcome.js";
import { messageURL } from "./router.js";
import { foldFallbacks } from "./table.js";

/**
 * @import { Admin, AdminMessage, MessageContext, MessageSuppression } from "../api"
 * @import { Router } from "./router.js"
 */

const pollIntervalMs = 2000;
const maxRelated = 25;
const maxResendsShown = 10;

/** MessagePage discards every response that arrives after it has left the message. */
export class MessagePage {
  #loads = new Latest();
  #contextLoads = new Latest();
  #contentLoads = new Latest();
  #resendChecks = new Latest();
  #pollTimer = 0;

  /** @type {{message: AdminMessage, callbacks: AdminMessage[], resends: AdminMessage[]}} */
  #shown;
  /** @type {MessageContext} It is undefined until it has been loaded. */
  #context;

  /**
   * @param {Admin} admin
   * @param {Router} router
   */
  constructor(admin, router) {
    this.admin = admin;
    this.router = router;

    for (const [id, action] of Object.entries({
      "message-resend": () => this.#resend(false),
      "message-resend-all": () => this.#resend(true),
      "message-cancel": () => this.#cancel(),
      "message-link": () => this.#copyLink(),
      "message-curl": () => this.#copyCurlCommand(),
      "content-toggle": () => this.#toggleContent(),
    }))
      $(id).addEventListener("click", action);
  }

  /** @param {string} id */
  show(id) {
    for (const part of ["message", "suppressions-card", "related-card"]) setVisible(part, false);
    setText($("message-note"), "");
    hideContent();
    this.#load(id);
  }

  stop() {
    for (const loads of [this.#loads, this.#contextLoads, this.#contentLoads, this.#resendChecks])
      loads.cancel();
    clearTimeout(this.#pollTimer);
    this.#shown = this.#context = undefined;
  }

  /**
   * load shows a message, and polls until the message, its callbacks, its deliveries and its copies
   * all have a final status.
   *
   * @param {string} id
   */
  #load(id) {
    const pollAgain = () => (this.#pollTimer = setTimeout(() => this.#load(id), pollIntervalMs));
    clearTimeout(this.#pollTimer);

    this.#loads.run(
      async () => {
        const message = await this.#fetchMessage(id),
          callbacks = await this.#fetchCallbacks(message);
        return { message, callbacks, resends: await this.#fetchResends(message) };
      },
      (loaded) => {
        const { message, callbacks, resends } = loaded,
          hasChanged = this.#shown?.message.status !== message.status;
        this.#shown = loaded;
        setText($("message-note"), "");
        this.#render();
        if (hasChanged && !isErased(message)) this.#loadContext();

        const isFinal = [...partsOf(message), ...callbacks].every((part) => part.final);
        if (!isFinal || resends.some(isPending)) pollAgain();
      },
      (error) => {
        setVisible("message", false);
        setText(
          $("message-note"),
          error.status === 404
            ? "No message has this ID. It may be older than database.retention."
            : `Could not load the message: ${error.message}. This page retries automatically.`,
        );
        if (error.status !== 404) pollAgain();
      },
    );
  }

  #render() {
    renderMessage(this.admin, this.#shown, this.#context);
  }

  /**
   * @param {string} id
   * @returns {Promise<AdminMessage>}
   */
  #fetchMessage(id) {
    return this.admin.request("GET /messages/:message", { path: [id] });
  }

  /**
   * @param {Record<string, string | number | boolean>} query
   * @returns {Promise<AdminMessage[]>}
   */
  async #fetchList(query) {
    return (await this.admin.request("GET /messages", { query })).data ?? [];
  }

  /** @param {AdminMessage} message */
  async #fetchCallbacks(message) {
    if (message.callback || isErased(message)) return [];
    const query = { channel: "webhook", account: message.account, client_ref: message.id };
    return (await this.#fetchList({ ...query, limit: 20 })).filter((other) => other.callback);
  }

  /**
   * fetchResends returns the copies that a message, its deliveries or its recipients link to, with
   * the pending ones first.
   *
   * @param {AdminMessage} message
   */
  #fetchResends(message) {
    const resends = [message, ...(message.deliveries ?? []), ...(message.left_out ?? [])]
      .map((part) => part.resend)
      .filter(Boolean)
      .sort((a, b) => Number(b.outcome === "pending") - Number(a.outcome === "pending"));
    const ids = [...new Set(resends.map((resend) => resend.id))].slice(0, maxResendsShown);
    return Promise.all(ids.map((id) => this.#fetchMessage(id)));
  }

  /**
   * @param {AdminMessage} message
   * @returns {Promise<MessageContext>}
   */
  async #fetchContext({ id, account, client_ref, callback }) {
    const [list, listed] = await Promise.all([
      this.admin.request("GET /messages/:message/suppressions", { path: [id] }),
      client_ref && !callback
        ? this.#fetchList({ account, client_ref, callbacks: false, limit: maxRelated })
        : [],
    ]);
    const related = foldFallbacks(listed).filter(
      (/** @type {AdminMessage} */ other) => other.id !== id,
    );
    return { suppressions: list.data, related };
  }

  #loadContext() {
    const { message } = this.#shown;
    this.#contextLoads.run(
      () => this.#fetchContext(message),
      (context) => this.#showContext(context),
      (error) => {
        this.#showContext(undefined);
        showToast("Could not load suppressions and related messages: " + error.message);
      },
    );
  }

  /** @param {MessageContext} context */
  #showContext(context) {
    this.#context = context;
    renderContext(this.#shown.message, context, (entry) => this.#removeSuppression(entry));
    this.#render();
  }

  /**
   * resend first loads the message again, because the page may have been open for hours.
   *
   * @param {boolean} toEveryone
   */
  #resend(toEveryone) {
    const { message } = this.#shown;
    this.#resendChecks.run(
      () => Promise.all([this.#fetchMessage(message.id), this.#fetchContext(message)]),
      ([current, context]) => {
        this.#shown.message = current;
        this.#showContext(context);
        const { title, text, label, query } = describeResend(current, context, toEveryone);
        this.admin.confirmAndRequest(
          title,
          text,
          label,
          "POST /messages/:message/resend",
          { path: [message.id], query },
          (/** @type {{id?: string}} */ copy) => this.#showCopy(message.id, copy.id),
        );
      },
      (error) => showToast("Could not check whether the message can be resent: " + error.message),
    );
  }

  /**
   * showCopy returns the text of the toast after a resend.
   *
   * @param {string} originalID
   * @param {string} copyID undefined if no copy was made
   */
  #showCopy(originalID, copyID) {
    if (!copyID) return "This message has already been resent.";
    if (this.#shown?.message.id !== originalID) return "Resent as a new message.";
    this.router.navigate(messageURL(copyID));
    return "Resent as a new message, which is shown here.";
  }

  async #cancel() {
    const succeeded = await this.admin.confirmAndRequest(
      "Cancel this message?",
      "No further attempt will be made to send the message.",
      "Cancel message",
      "POST /messages/:message/cancel",
      { path: [this.#shown.message.id] },
      (/** @type {{isOutcomeOpen?: boolean}} */ { isOutcomeOpen }) =>
        isOutcomeOpen
          ? "Message stopped. An attempt in flight may still arrive."
          : "Message canceled.",
    );
    if (succeeded && this.#shown) this.#load(this.#shown.message.id);
  }

  /** @param {MessageSuppression} entry */
  async #removeSuppression({ address, scope }) {
    const { account } = this.#shown.message;
    const succeeded = await this.admin.confirmAndRequest(
      `Allow messages to ${address} again?`,
      `The entries for ${scopeLabels[scope] ?? scope} are removed from the suppression list of account ${account}. Other entries of the address stay. To send this message, resend it afterward.`,
      "Remove from list",
      "DELETE /accounts/:account/suppressions/*address",
      { path: [account, address], query: { scope } },
      "Entries removed from the suppression list.",
    );
    if (succeeded && this.#shown) this.#loadContext();
  }

  #copyLink() {
    copyToClipboard(new URL(messageURL(this.#shown.message.id), location.href).href, "Link");
  }

  /** @param {(content: Content, message: AdminMessage) => void} use */
  #withContent(use) {
    const { message } = this.#shown;
    this.#contentLoads.run(
      () => this.admin.request("GET /messages/:message/content", { path: [message.id] }),
      (content) => use(content, message),
      (error) => setText($("message-note"), "Could not load the content: " + error.message),
    );
  }

  #toggleContent() {
    if (!$("message-content").hidden) {
      hideContent();
      return;
    }

    this.#withContent((content, message) => {
      $("message-content").replaceChildren(...renderContent(content, message.to));
      setVisible("message-content", true);
      $("message-content").scrollIntoView({ block: "nearest" });
      setText($("content-toggle"), "Hide content");
    });
  }

  #copyCurlCommand() {
    this.#withContent((content, message) =>
      copyToClipboard(curlCommand(this.admin.publicAPIURL, message, content), "Command"),
    );
  }
}

/** @typedef {{to?: string[], cc?: string[], bcc?: string[], reply_to?: string}} Content */

function hideContent() {
  $("message-content").replaceChildren();
  setVisible("message-content", false);
  setText($("content-toggle"), "Show content");
}

/**
 * curlCommand returns a shell command that submits a message again.
 *
 * @param {string} apiURL
 * @param {AdminMessage} message
 * @param {Content} content
 */
function curlCommand(apiURL, { channel, type, to, priority, client_ref, metadata }, content) {
  const withName = (/** @type {string} */ address) => formatAddress(content, address);
  const body = JSON.stringify({
    channel,
    type,
    ...content,
    to: content.to?.map(withName) ?? withName(to),
    reply_to: withName(content.reply_to),
    cc: content.cc?.map(withName),
    bcc: content.bcc?.map(withName),
    names: undefined,
    priority,
    client_ref,
    metadata,
  });
  return `curl -sS -w '\\n' ${apiURL}/v1/messages -H "Authorization: Bearer $FOREBAY_KEY" -H 'Content-Type: application/json' -d '${body.replaceAll("'", "'\\''")}'`;
}
