// UI components and helpers that several views of the portal share.
import { $, el, setAttr, setText, showToast } from "../static/dom.js";
import { Latest } from "../static/latest.js";

/** platformName is the product name that customers know (the setting portal.name), or "". */
export const platformName = $("platform").textContent;

/** renderIfChanged replaces an element's children if data differs from the last call's data. */
export function renderIfChanged(element, data, createChildren) {
  const fingerprint = JSON.stringify(data);
  if (element.dataset.fingerprint === fingerprint) return;
  element.dataset.fingerprint = fingerprint;
  element.replaceChildren(...createChildren());
}

/** renderURL shows a URL with its host emphasized, because people recognize URLs by their host. */
export function renderURL(element, url) {
  const [, scheme, host, path] = url.match(/^(\w+:\/\/)([^/?]*)(.*)$/);
  renderIfChanged(element, url, () => [el("span", {}, scheme), host, el("span", {}, path)]);
}

export function renderTag(element, { kind, label }) {
  setAttr(element, "class", "tag " + kind);
  setText(element, label);
}

/** renderEventTypes lists up to maxShown of the event types that an endpoint subscribes to. */
export function renderEventTypes(list, types, maxShown = Infinity) {
  const textChip = (text) => el("li", { class: "text-chip" }, text);
  renderIfChanged(list, types, () => {
    if (types.includes("*")) return [textChip("All events")];
    if (types.length === 0) return [textChip("No events")];
    const overflow = types.length > maxShown ? [textChip(`${types.length - maxShown} more`)] : [];
    return [...types.slice(0, maxShown).map((type) => el("li", {}, type)), ...overflow];
  });
}

/**
 * runButtonAction runs a button's action unless it is already running. It shows any error in
 * errorElement, or else in a toast. The button is marked aria-busy instead of disabled, because a
 * disabled button loses the focus.
 */
export async function runButtonAction(button, action, errorElement) {
  if (button.hasAttribute("aria-busy")) return;
  setAttr(button, "aria-busy", "true");
  if (errorElement) setText(errorElement, "");
  try {
    await action();
  } catch (error) {
    if (errorElement) setText(errorElement, error.message);
    else showToast(error.message);
  } finally {
    setAttr(button, "aria-busy", false);
  }
}

export const onClick = (buttonID, action, errorID) =>
  $(buttonID).addEventListener("click", () =>
    runButtonAction($(buttonID), action, errorID && $(errorID)),
  );

/**
 * onSubmit runs action when a dialog's form is submitted. The action gets a signal that is aborted
 * when the dialog closes. From then on, the dialog may be about something else.
 */
export function onSubmit(formID, buttonID, errorID, action) {
  const submissions = new Latest(),
    dialog = $(formID).closest("dialog");
  const finish = (error) => {
    setText($(errorID), error?.message);
    setAttr($(buttonID), "aria-busy", false);
  };

  $(formID).addEventListener("submit", (event) => {
    event.preventDefault();
    if (submissions.isBusy) return;
    setText($(errorID), "");
    setAttr($(buttonID), "aria-busy", "true");
    submissions.run(action, () => finish(), finish);
  });
  dialog.addEventListener("close", () => {
    submissions.cancel();
    finish();
  });
}

const maxHighlightLength = 50_000; // characters; highlighting longer text is too slow on phones
const keywords =
  "import|from|const|try|catch|except|return|def|func|package|if|require|do|end|rescue";
// The four capture groups match a JSON key, a string, a comment and a keyword.
const tokenPattern = new RegExp(
  `("(?:[^"\\\\\\n]|\\\\.)*"(?=:))|("(?:[^"\\\\\\n]|\\\\.)*")|((?://|#) .*)|\\b(${keywords})\\b`,
);

/** highlightSyntax splits source code or JSON into plain strings and colored <span> elements. */
export function highlightSyntax(code) {
  if (code.length > maxHighlightLength) return [code];
  const kinds = ["", "key", "string", "comment", "keyword"];
  return code.split(tokenPattern).flatMap((part, i) => {
    if (!part) return [];
    return i % kinds.length ? el("span", { class: "t-" + kinds[i % kinds.length] }, part) : part;
  });
}

/**
 * indentJSON pretty-prints JSON, and returns any other text unchanged. It preserves numbers exactly
 * as written, which a round trip through JSON.parse and JSON.stringify would not.
 */
export function indentJSON(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const newline = (depthChange) => "\n" + "  ".repeat(Math.min((depth += depthChange), 20));
  return text.replace(/"(?:[^"\\]|\\.)*"|\{\}|\[\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    return token === ":" ? ": " : token.trim();
  });
}
