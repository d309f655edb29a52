// What several views of the page are made of.
import { $, el, mark, say, toast } from "../static/dom.js";

/** platform is the name of the product that the customer knows; it may be empty. */
export const platform = $("platform").textContent;

/** redraw fills an element anew, but only when what it shows has changed. */
export function redraw(e, what, children) {
  const shown = JSON.stringify(what);
  if (e.dataset.shown === shown) return;
  e.dataset.shown = shown;
  e.replaceChildren(...children());
}

/** drawAddress sets the host apart, by which people know an address. */
export function drawAddress(e, url) {
  const [, scheme, host, path] = url.match(/^(\w+:\/\/)([^/?]*)(.*)$/);
  redraw(e, url, () => [el("span", {}, scheme), host, el("span", {}, path)]);
}

export function drawTag(e, { kind, label }) {
  mark(e, "class", "tag " + kind);
  say(e, label);
}

/** drawTypes lists the events that an endpoint gets, or the first few of them. */
export function drawTypes(ul, types, most = Infinity) {
  const word = (text) => el("li", { class: "words" }, text);
  redraw(ul, types, () => {
    if (types.includes("*")) return [word("All events")];
    if (types.length === 0) return [word("No events")];
    const more = types.length > most ? [word(`${types.length - most} more`)] : [];
    return [...types.slice(0, most).map((type) => el("li", {}, type)), ...more];
  });
}

/**
 * working does what a button stands for, once at a time, and says in wrong or in a toast why it
 * has failed. The button is not disabled meanwhile, as it would lose the focus.
 */
export async function working(button, work, wrong) {
  if (button.hasAttribute("aria-busy")) return;
  mark(button, "aria-busy", "true");
  if (wrong) say(wrong, "");
  try {
    await work();
  } catch (e) {
    if (wrong) say(wrong, e.message);
    else toast(e.message);
  } finally {
    mark(button, "aria-busy", false);
  }
}

export const onClick = (id, work, wrong) =>
  $(id).addEventListener("click", () => working($(id), work, wrong && $(wrong)));

export function onSubmit(form, button, wrong, work) {
  $(form).addEventListener("submit", (e) => {
    e.preventDefault();
    working($(button), work, $(wrong));
  });
}

const mostColoured = 50_000; // characters; more would keep a phone busy
const keywords =
  "import|from|const|try|catch|except|return|def|func|package|if|require|do|end|rescue";
const token = new RegExp(
  `("(?:[^"\\\\\\n]|\\\\.)*"(?=:))|("(?:[^"\\\\\\n]|\\\\.)*")|((?://|#) .*)|\\b(${keywords})\\b`,
);

/** coloured returns code or JSON with its names, texts, comments and keywords marked. */
export function coloured(code) {
  if (code.length > mostColoured) return [code];
  const kinds = ["", "name", "text", "comment", "keyword"];
  return code.split(token).flatMap((part, i) => {
    if (!part) return [];
    return i % kinds.length ? el("span", { class: "t-" + kinds[i % kinds.length] }, part) : part;
  });
}

/** indented lays JSON out. Numbers stay as they are written, which JSON.parse would not do. */
export function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = (by) => "\n" + "  ".repeat(Math.min((depth += by), 20));
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (part) => {
    if (part === "{" || part === "[") return part + line(1);
    if (part === "}" || part === "]") return line(-1) + part;
    if (part === ",") return part + line(0);
    return part === ":" ? ": " : part.trim();
  });
}
