// What a message says: its text, a picture of its HTML, and its attachments as files.
import { el, root } from "./dom.js";
import { bytes } from "./words.js";

/** named returns an address with the name that the message has for it. */
export const named = (content, address) => (content.names?.[address] ? `${JSON.stringify(content.names[address])} <${address}>` : address);

/** contentOf returns the elements that show the content of a message to an address. */
export function contentOf(c, to) {
  const text = (value) => value && el("pre", { tabindex: "0" }, typeof value === "string" ? value : JSON.stringify(value, null, 2));
  const people = (all) => text(all?.map((address) => named(c, address)).join(", "));
  return [
    ["To", c.names?.[to] && people([to])], ["Copy to", people(c.cc)], ["Blind copy to", people(c.bcc)],
    ["Replies to", c.reply_to && people([c.reply_to])], ["Subject", text(c.subject)], ["Text", text(c.body)],
    ["As a mail program shows it", c.html && pictureOf(c)],
    ["Attachments", c.attachments && el("ul", { class: "rows" }, ...c.attachments.map(fileOf))],
    ["Template", text(c.template)], ["Media", text(c.media)], ["Headers", text(c.headers)],
  ].filter(([, shown]) => shown).flatMap(([name, shown]) => [el("h2", {}, name), shown]);
}

function fileOf(a) {
  if (a.url) return el("li", {}, el("span", { class: "grow" }, a.filename, el("small", {}, "Fetched from " + a.url)));
  // Whatever type the sender names, the browser must save the file and never open it on this site.
  const link = el("a", { href: "data:application/octet-stream;base64," + a.content, download: a.filename }, a.filename);
  return el("li", {}, el("span", { class: "grow" }, link, el("small", {}, [a.content_type, bytes(atob(a.content).length)].filter(Boolean).join(" · "))));
}

/**
 * pictureOf shows HTML that a customer has written. The sandbox lets it run no script and send no
 * form, and the policy of mail.html lets it load nothing. The frame keeps this page's origin only
 * so that this page can write into it.
 */
function pictureOf(c) {
  const frame = el("iframe", { sandbox: "allow-same-origin", src: root + "assets/mail.html", title: "The mail", class: "mail" });
  frame.addEventListener("load", () => {
    const mail = new frame.contentWindow.DOMParser().parseFromString(c.html, "text/html");
    disarm(mail, c.attachments ?? []);
    frame.contentDocument.documentElement.replaceWith(mail.documentElement);
    const fit = () => { frame.style.height = frame.contentDocument.documentElement.scrollHeight + "px"; };
    fit();
    frame.contentDocument.addEventListener("load", fit, true); // of its pictures
  }, { once: true });
  return el("div", {}, frame, el("p", { class: "hint" }, "Pictures from other sites are not loaded, and links lead nowhere."),
    el("details", {}, el("summary", {}, "Its HTML"), el("pre", { tabindex: "0" }, c.html)));
}

/** disarm takes out what no policy stops, such as connecting in advance, and puts in attached pictures. */
function disarm(mail, attachments) {
  for (const e of mail.querySelectorAll("script, link, meta, base, iframe, frame, object, embed, source, animate, set")) e.remove();
  for (const link of mail.querySelectorAll("[*|href]")) {
    link.setAttribute("title", link.getAttribute("href") ?? "");
    link.removeAttribute("xlink:href");
    link.setAttribute("href", "#"); // it still looks like a link
  }
  for (const image of mail.querySelectorAll("img")) {
    const source = image.getAttribute("src") ?? "";
    const file = attachments.find((a) => a.content && source === "cid:" + a.content_id);
    image.removeAttribute("srcset");
    if (file) image.src = `data:${file.content_type ?? "image/png"};base64,${file.content}`;
    else if (!source.startsWith("data:")) image.removeAttribute("src");
  }
}
