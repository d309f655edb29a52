// The custom headers in the endpoint form. The API never returns a header's value, so a saved
// header has an empty value field, and keeps its value unless the customer enters a new one.
import { $, el, setAttr, setText, setVisible } from "../static/dom.js";
import { platformName } from "./components.js";

let savedNames = [];
let areLocked = false; // whether the platform has set headers, which customers cannot change
let isURLChanged = false;

const rows = () =>
  [...$("header-rows").children].map((row) => {
    const [name, value] = row.querySelectorAll("input");
    return { name, value, isSaved: name.readOnly };
  });

/** resetHeaderFields shows the headers of endpoint, or no headers if endpoint is undefined. */
export function resetHeaderFields(endpoint) {
  areLocked = endpoint?.headers_locked ?? false;
  savedNames = areLocked ? [] : (endpoint?.headers ?? []);
  $("header-rows").replaceChildren(...savedNames.map(createRow));
  for (const id of ["header-add", "headers-optional"]) setVisible(id, !areLocked);
  setURLChanged(false);
}

/** setURLChanged records whether the form has a new URL, to which saved values are never sent. */
export function setURLChanged(isChanged) {
  isURLChanged = isChanged;
  updateHints();
}

function updateHints() {
  let hint = "Sent with every request. Values are not shown again after you save.";
  if (areLocked) hint = `This endpoint’s headers are managed by ${platformName || "us"}.`;
  else if (isURLChanged && rows().some((row) => row.isSaved))
    hint = "Saved values are never sent to a new URL. Enter them again.";
  setText($("headers-hint"), hint);
  setText($("headers-error"), "");
  for (const { name, value, isSaved } of rows()) {
    if (isSaved) value.placeholder = isURLChanged ? "Enter the value again" : "Unchanged";
    for (const input of [name, value]) setAttr(input, "aria-invalid", false);
  }
}

/** createRow returns the fields of a saved header or, if savedName is undefined, of a new one. */
function createRow(savedName) {
  const input = (label, attributes) =>
    el("input", {
      "aria-label": label,
      "aria-describedby": "headers-error",
      autocomplete: "off",
      autocapitalize: "off",
      spellcheck: "false",
      oninput: updateHints,
      ...attributes,
    });
  const removeRow = () => {
    row.remove();
    updateHints();
    $("header-add").focus();
  };

  const subject = savedName ?? "the new header";
  const row = el(
    "div",
    { class: "header-row" },
    input("Header name", { placeholder: "Name", value: savedName, readonly: Boolean(savedName) }),
    input("Value of " + subject, { placeholder: "Value" }),
    el(
      "button",
      { type: "button", class: "button", "aria-label": "Remove " + subject, onclick: removeRow },
      "Remove",
    ),
  );
  return row;
}

$("header-add").addEventListener("click", () => {
  $("header-rows").append(createRow());
  $("header-add").scrollIntoView({ block: "nearest" });
  rows().at(-1).name.focus();
});

function showError(message, input) {
  setText($("headers-error"), message);
  $("header-add").scrollIntoView({ block: "nearest" });
  input?.setAttribute("aria-invalid", "true");
  input?.focus();
}

/** showHeaderError shows a field error of the API whose pointer starts with "#/headers". */
export function showHeaderError({ pointer, detail }) {
  const name = pointer.slice("#/headers/".length).toLowerCase();
  const input = rows().find((row) => name && row.name.value.trim().toLowerCase() === name)?.name;
  showError(`${input?.value.trim() ?? "The headers"} ${detail}.`, input);
}

/**
 * readHeaderChanges returns the field "headers" for the API, in which null removes a header. If a
 * row is invalid, the function shows an error and returns undefined.
 */
export function readHeaderChanges() {
  const changes = new Map(savedNames.map((name) => [name.toLowerCase(), null]));
  const seenNames = new Set();
  for (const row of rows()) {
    const name = row.name.value.trim(),
      value = row.value.value.trim(),
      key = name.toLowerCase();
    if (!name && !value) continue;

    if (!/^[a-z\d-]+$/.test(key))
      return showError("Enter a name that has only letters, digits and hyphens.", row.name);
    if (seenNames.has(key)) return showError(`${name} is listed twice.`, row.name);
    seenNames.add(key);
    if (value) changes.set(key, value);
    else if (row.isSaved && !isURLChanged) changes.delete(key);
    else return showError(`Enter a value for ${name}.`, row.value);
  }
  return Object.fromEntries(changes);
}
