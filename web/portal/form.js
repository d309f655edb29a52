// The form for adding or editing an endpoint.
import { $, el, setAttr, setText, setVisible, showToast } from "../static/dom.js";
import { request, fetchEventTypes, notifyChanged } from "./api.js";
import { groupByPrefix } from "./catalog.js";
import { onSubmit } from "./components.js";
import { readHeaderChanges, resetHeaderFields, setURLChanged, showHeaderError } from "./headers.js";

let editedEndpoint; // undefined when adding an endpoint
let initialFields; // {description, types} as the form first showed them

/** matchesEventType reports whether any pattern, such as "*" or "invoice.*", matches the type. */
export const matchesEventType = (patterns, type) =>
  patterns.some((p) => p === type || (p.endsWith("*") && type.startsWith(p.slice(0, -1))));

/** openEndpointForm opens the form to edit endpoint or, if it is undefined, to add an endpoint. */
export async function openEndpointForm(endpoint) {
  const catalog = await fetchEventTypes(),
    types = endpoint?.types ?? ["*"];
  const selected = types.filter((type) => type !== "*");
  editedEndpoint = endpoint;

  setText($("form-title"), endpoint ? "Edit endpoint" : "Add an endpoint");
  setText($("save"), endpoint ? "Save changes" : "Add endpoint");

  $("url").value = endpoint?.url ?? "";
  setAttr($("url"), "readonly", endpoint?.headers_locked);
  setText(
    $("url-hint"),
    endpoint?.headers_locked
      ? "We have set headers for this URL. To use another URL, add a new endpoint."
      : "The URL must start with https:// and be reachable from the internet.",
  );
  resetHeaderFields(endpoint);

  $("description-input").value = endpoint?.description ?? "";
  $(types.includes("*") ? "all-events" : "selected-events").checked = true;
  $("types-input").value = selected.join(", ");
  $("catalog").replaceChildren(...(catalog.length ? createCheckboxGroups(catalog, selected) : []));

  setURLError("");
  updateEventSelection();
  initialFields = { description: $("description-input").value.trim(), types: selectedEventTypes() };
  $("form-dialog").showModal();
}

/**
 * createCheckboxGroups returns checkboxes for the catalog's event types, grouped by prefix. Selected
 * types that are not in the catalog get a checkbox too, so that saving the form does not drop them.
 */
function createCheckboxGroups(catalog, selected) {
  const checkbox = (name, description, className = "") =>
    el(
      "label",
      { class: "type " + className },
      el("input", { type: "checkbox", value: name, checked: selected.includes(name) }),
      el("span", {}, el("code", {}, name), description ? el("small", {}, description) : null),
    );
  const wildcardCheckbox = (prefix) =>
    prefix
      ? [checkbox(prefix + ".*", `All ${prefix} events, including types added later`, "wildcard")]
      : [];

  const groups = [...groupByPrefix(catalog)].map(([prefix, types]) =>
    el(
      "div",
      {},
      ...wildcardCheckbox(prefix),
      ...types.map((type) => checkbox(type.name, type.description)),
    ),
  );

  const listedTypes = groups.flatMap((group) =>
    [...group.querySelectorAll("input")].map((input) => input.value),
  );
  const extraCheckboxes = selected
    .filter((name) => !listedTypes.includes(name))
    .map((name) => checkbox(name));
  return extraCheckboxes.length ? [...groups, el("div", {}, ...extraCheckboxes)] : groups;
}

const hasCatalog = () => $("catalog").childElementCount > 0;

/**
 * updateEventSelection shows the catalog, or a text field if there is no catalog. A checked wildcard
 * such as "invoice.*" checks and disables the event types that it covers, which get their own
 * state back when it is unchecked.
 */
function updateEventSelection() {
  setText($("form-error"), "");
  setVisible("catalog", $("selected-events").checked && hasCatalog());
  setVisible("types-field", $("selected-events").checked && !hasCatalog());
  for (const wildcard of $("catalog").querySelectorAll(".wildcard input")) {
    for (const checkbox of wildcard.closest("div").querySelectorAll(".type:not(.wildcard) input")) {
      if (checkbox.disabled === wildcard.checked) continue;
      const ownState = checkbox.checked;
      checkbox.checked = wildcard.checked || checkbox.dataset.ownState === "true";
      checkbox.dataset.ownState = ownState;
      checkbox.disabled = wildcard.checked;
    }
  }
}
$("form").addEventListener("change", updateEventSelection);
$("url").addEventListener("input", () => {
  setURLError("");
  setURLChanged($("url").value.trim() !== editedEndpoint?.url);
});
// Header values are secrets, and must not stay in the document.
$("form-dialog").addEventListener("close", () => $("form-dialog").open || resetHeaderFields());

function selectedEventTypes() {
  if ($("all-events").checked) return ["*"];
  if (!hasCatalog())
    return $("types-input")
      .value.split(/[\s,]+/)
      .filter(Boolean);
  return [...$("catalog").querySelectorAll("input:checked:enabled")].map((input) => input.value);
}

/** setURLError shows a validation error below the URL field. An empty message clears the error. */
function setURLError(message) {
  setText($("url-error"), message);
  setVisible("url-hint", !message);
  setAttr($("url"), "aria-invalid", message ? "true" : false);
  if (message) $("url").focus();
}

/**
 * describeURLError turns the API's validation error for the URL into a sentence for customers. It
 * matches wording from the Go packages raftstate/endpoint, wal/message and sink/channel/webhook.
 */
function describeURLError(detail) {
  if (detail.startsWith("is already used by endpoint"))
    return "You already have an endpoint with this URL.";
  if (detail.includes("https URL")) return "The URL must start with https://.";
  if (detail.includes("public host"))
    return "This URL is not reachable from the internet. To test with your own computer, use a tunneling service.";
  return `The URL ${detail}.`;
}

/**
 * changedTypes returns the endpoint's current event types with the customer's changes to them, or
 * undefined if there are none. The API replaces the whole list, which another tab may have changed.
 */
async function changedTypes(id, selected) {
  const added = selected.filter((type) => !initialFields.types.includes(type)),
    removed = initialFields.types.filter((type) => !selected.includes(type));
  if (added.length + removed.length === 0) return undefined;

  const { types } = await request("GET", "/endpoints/" + id);
  if ([...types, ...selected].includes("*")) return selected;
  return [...new Set([...types.filter((type) => !removed.includes(type)), ...added])];
}

/** saveChanges sends only what the customer has changed, so that it undoes nobody else's change. */
async function saveChanges(endpoint, { url, description, types, headers }) {
  const changes = {
    url: url === endpoint.url ? undefined : url,
    description: description === initialFields.description ? undefined : description,
    headers: Object.keys(headers).length ? headers : undefined,
    types: await changedTypes(endpoint.id, types),
  };
  if (Object.values(changes).every((value) => value === undefined)) return endpoint;
  return request("PATCH", "/endpoints/" + endpoint.id, changes);
}

onSubmit("form", "save", "form-error", async (signal) => {
  const url = $("url").value.trim(),
    types = selectedEventTypes();
  if (!url) return setURLError("Enter the URL that should receive events.");
  if (types.length === 0) throw new Error("Select at least one event type.");
  const headers = readHeaderChanges();
  if (!headers) return undefined;

  const endpoint = editedEndpoint,
    fields = { url, description: $("description-input").value.trim(), types, headers };
  let saved;
  try {
    saved = await (endpoint ? saveChanges(endpoint, fields) : request("POST", "/endpoints", fields));
  } catch (error) {
    if (signal.aborted) return showToast("The endpoint was not saved. " + error.message);
    const [fieldError] = error.fieldErrors;
    if (fieldError?.pointer === "#/url") return setURLError(describeURLError(fieldError.detail));
    if (fieldError?.pointer.startsWith("#/headers")) return showHeaderError(fieldError);
    if (fieldError)
      error.message = `${fieldError.pointer === "#/description" ? "The description" : "The event types"} ${fieldError.detail}.`;
    throw error;
  }

  showToast(
    endpoint ? "Changes saved." : "Endpoint added. Send a test event to check that it works.",
  );
  if (signal.aborted) return notifyChanged();
  $("form-dialog").close();
  return notifyChanged(endpoint ? undefined : "?endpoint=" + saved.id);
});
