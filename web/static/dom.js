// DOM helpers shared by the status page and the portal. No function here parses a string as HTML,
// so untrusted values such as host names and recipients can only ever become text nodes.

/** basePath is the URL path of the status page. It is "/" unless a proxy adds a path prefix. */
export const basePath = new URL("../..", import.meta.url).pathname;

export const $ = (id) => document.getElementById(id);

/**
 * el creates an HTML element. Attributes whose names start with "on" become event listeners, and
 * attributes that are false or undefined are omitted. Children are elements or strings.
 */
export function el(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "class") element.className = value;
    else if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (value !== false && value !== undefined)
      element.setAttribute(name, value === true ? "" : value);
  }
  element.append(...children.filter((child) => child !== null && child !== undefined));
  return element;
}

const svgNamespace = "http://www.w3.org/2000/svg";

/** svg creates an SVG element. */
export function svg(tag, attributes = {}, ...children) {
  const element = document.createElementNS(svgNamespace, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

/** setText sets an element's text only if it differs, so screen readers do not announce it again. */
export function setText(element, text) {
  text = String(text ?? "");
  if (element.textContent !== text) element.textContent = text;
}

/** setAttr sets an attribute only if it differs. null, undefined and false remove the attribute. */
export function setAttr(element, name, value) {
  if (value === null || value === undefined || value === false) {
    if (element.hasAttribute(name)) element.removeAttribute(name);
    return;
  }
  const text = value === true ? "" : String(value);
  if (element.getAttribute(name) !== text) element.setAttribute(name, text);
}

export const setVisible = (id, visible) => setAttr($(id), "hidden", !visible);

/**
 * syncList makes the children of parent match items. It calls create once for each new key and
 * update for every item. Reusing elements preserves the focus and a screen reader's position.
 */
export function syncList(parent, items, keyOf, create, update) {
  // Remove obsolete elements first. Moving the others past them would take the focus away.
  const keys = new Set(items.map((item) => String(keyOf(item))));
  for (const child of [...parent.children]) if (!keys.has(child.dataset.key)) child.remove();

  const unused = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let next = parent.firstElementChild;
  for (const item of items) {
    const key = String(keyOf(item));
    let element = unused.get(key);
    if (element) unused.delete(key);
    else {
      element = create(item);
      element.dataset.key = key;
    }

    update?.(element, item);
    if (element === next) next = next.nextElementSibling;
    else parent.insertBefore(element, next);
  }
}

/** syncDescriptionList fills a <dl> with [term, value] pairs, omitting pairs with an empty value. */
export function syncDescriptionList(dl, pairs) {
  const rows = pairs.filter(([, value]) => value !== undefined && value !== null && value !== "");
  if (
    dl.children.length !== rows.length * 2 ||
    rows.some(([term], i) => dl.children[2 * i].textContent !== term)
  ) {
    dl.replaceChildren(...rows.flatMap(([term]) => [el("dt", {}, term), el("dd")]));
  }
  rows.forEach(([, value], i) => setText(dl.children[2 * i + 1], value));
}

// Each word gets its own span, so that a command wraps at spaces and never after a flag's hyphen.
const createCode = (command) =>
  el(
    "code",
    {},
    ...command
      .split(/( )/)
      .map((word) => (word === " " ? word : el("span", { class: "code-word" }, word))),
  );

/** setTextWithCode sets an element's text, rendering `text in backticks` as <code> elements. */
export function setTextWithCode(element, text) {
  if (element.dataset.text === text) return;
  element.dataset.text = text;
  element.replaceChildren(...text.split("`").map((part, i) => (i % 2 ? createCode(part) : part)));
}

let toastTimer;

/** showToast shows a notification for 5 seconds plus 70 ms of reading time per character. */
export function showToast(text) {
  setText($("toast"), text);
  setAttr($("toast"), "hidden", false);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => setAttr($("toast"), "hidden", true), 5000 + 70 * text.length);
}

/**
 * copyToClipboard copies text and confirms it in a toast that starts with label. The Clipboard API
 * exists only in secure contexts, so pages served over plain HTTP fall back to execCommand.
 */
export async function copyToClipboard(text, label) {
  try {
    await navigator.clipboard.writeText(text);
  } catch {
    const textarea = el("textarea", { class: "sr-only", "aria-hidden": "true" });
    textarea.value = text;
    document.body.append(textarea);
    textarea.select();
    const copied = document.execCommand("copy");
    textarea.remove();
    if (!copied) return showToast("Your browser blocked access to the clipboard.");
  }
  return showToast(label + " copied to clipboard.");
}

let latestConfirmationID = 0;

/** confirmAction opens the confirmation dialog and resolves to true if the user confirms. */
export function confirmAction(title, text, buttonLabel) {
  const id = ++latestConfirmationID;
  const dialog = $("confirm-dialog");
  setText($("confirm-title"), title);
  setText($("confirm-text"), text);
  setText($("confirm-yes"), buttonLabel);
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", function onClose() {
      if (dialog.open) return; // a late close event from the previous confirmation
      dialog.removeEventListener("close", onClose);
      resolve(id === latestConfirmationID && dialog.returnValue === "yes");
    });
  });
}
