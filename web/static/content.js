// Renders the content of a message: its text fields, a sandboxed HTML preview, and its attachments.
import { el, basePath } from "./dom.js";
import { formatBytes } from "./format.js";

/** formatAddress returns `"Name" <address>` if the content has a display name for the address. */
export const formatAddress = (content, address) =>
  content.names?.[address] ? `${JSON.stringify(content.names[address])} <${address}>` : address;

/** renderContent returns a heading and an element for each non-empty field of a message's content. */
export function renderContent(content, recipient) {
  const textBlock = (value) =>
    value &&
    el(
      "pre",
      { tabindex: "0" },
      typeof value === "string" ? value : JSON.stringify(value, null, 2),
    );
  const addressBlock = (addresses) =>
    textBlock(addresses?.map((address) => formatAddress(content, address)).join(", "));

  return [
    ["From", textBlock(content.from)],
    // The content has a "to" list unless the To header consists of just the message's recipient.
    ["To", addressBlock(content.to ?? (content.names?.[recipient] ? [recipient] : []))],
    ["Cc", addressBlock(content.cc)],
    ["Bcc", addressBlock(content.bcc)],
    ["Reply-To", content.reply_to && addressBlock([content.reply_to])],
    ["Subject", textBlock(content.subject)],
    ["Text", textBlock(content.body)],
    ["Data", textBlock(content.data)],
    ["HTML preview", content.html && renderEmailPreview(content)],
    [
      "Attachments",
      content.attachments &&
        el("ul", { class: "rows" }, ...content.attachments.map(renderAttachment)),
    ],
    ["Template", textBlock(content.template)],
    ["Media", textBlock(content.media)],
    ["Headers", textBlock(content.headers)],
  ]
    .filter(([, element]) => element)
    .flatMap(([heading, element]) => [el("h3", {}, heading), element]);
}

function renderAttachment(attachment) {
  if (attachment.url)
    return el(
      "li",
      {},
      el(
        "span",
        { class: "grow" },
        attachment.filename,
        el("small", {}, "Fetched from " + attachment.url),
      ),
    );

  // Ignore the declared content type: the browser must download the file, never open it in this
  // page's origin.
  const link = el(
    "a",
    {
      href: "data:application/octet-stream;base64," + attachment.content,
      download: attachment.filename,
    },
    attachment.filename,
  );
  return el(
    "li",
    {},
    el(
      "span",
      { class: "grow" },
      link,
      el(
        "small",
        {},
        [attachment.content_type, formatBytes(atob(attachment.content).length)]
          .filter(Boolean)
          .join(" · "),
      ),
    ),
  );
}

/**
 * renderEmailPreview shows an email's untrusted HTML in an iframe. The sandbox blocks scripts and
 * forms, and the Content-Security-Policy of email-preview.html blocks all network requests.
 * allow-same-origin is set only so that this page can write into the frame.
 */
function renderEmailPreview(content) {
  const frame = el("iframe", {
    sandbox: "allow-same-origin",
    src: basePath + "assets/static/email-preview.html",
    title: "Email preview",
    class: "email-preview",
  });

  frame.addEventListener(
    "load",
    () => {
      const email = new frame.contentWindow.DOMParser().parseFromString(content.html, "text/html");
      sanitizeEmail(email, content.attachments ?? []);
      frame.contentDocument.documentElement.replaceWith(email.documentElement);
      const fitHeight = () => {
        frame.style.height = frame.contentDocument.documentElement.scrollHeight + "px";
      };
      fitHeight();
      frame.contentDocument.addEventListener("load", fitHeight, true); // after each image loads
    },
    { once: true },
  );

  return el(
    "div",
    {},
    frame,
    el("p", { class: "hint" }, "Remote images are not loaded, and links are disabled."),
    el("details", {}, el("summary", {}, "HTML source"), el("pre", { tabindex: "0" }, content.html)),
  );
}

/**
 * sanitizeEmail removes what a Content-Security-Policy cannot block, such as <link rel=preconnect>.
 * It also disables links and replaces cid: image references with the attached images.
 */
function sanitizeEmail(email, attachments) {
  for (const element of email.querySelectorAll(
    "script, link, meta, base, iframe, frame, object, embed, source, animate, set",
  ))
    element.remove();

  for (const link of email.querySelectorAll("[*|href]")) {
    link.setAttribute("title", link.getAttribute("href") ?? "");
    link.removeAttribute("xlink:href");
    link.setAttribute("href", "#"); // keeps the link styling
  }

  for (const image of email.querySelectorAll("img")) {
    const source = image.getAttribute("src") ?? "";
    const attachment = attachments.find((a) => a.content && source === "cid:" + a.content_id);
    image.removeAttribute("srcset");
    if (attachment)
      image.src = `data:${attachment.content_type ?? "image/png"};base64,${attachment.content}`;
    else if (!source.startsWith("data:")) image.removeAttribute("src");
  }
}
