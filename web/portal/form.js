// Adding an endpoint, and changing one.
import { $, el, mark, say, show, toast } from "../static/dom.js";
import { ask, catalogue, changed } from "./api.js";
import { onSubmit } from "./parts.js";

let editing; // the endpoint; undefined for a new one

/** wants reports whether an endpoint with these patterns gets events of a type. */
export const wants = (patterns, type) =>
  patterns.some((p) => p === type || (p.endsWith("*") && type.startsWith(p.slice(0, -1))));

export async function openForm(endpoint) {
  const offered = await catalogue(),
    types = endpoint?.types ?? ["*"];
  const chosen = types.filter((type) => type !== "*");
  editing = endpoint;
  say($("form-title"), endpoint ? "Edit endpoint" : "Add an endpoint");
  say($("save"), endpoint ? "Save changes" : "Add endpoint");
  $("url").value = endpoint?.url ?? "";
  $("about").value = endpoint?.description ?? "";
  $(types.includes("*") ? "all" : "some").checked = true;
  $("typed").value = chosen.join(", ");
  $("catalogue").replaceChildren(...(offered.length ? groupsOf(offered, chosen) : []));
  refuseAddress("");
  drawChoice();
  $("form-dialog").showModal();
}

/** groupsOf lays out the catalogue. What is chosen and not in there is offered, too: it must stay. */
function groupsOf(offered, chosen) {
  const box = (name, about, kind = "") =>
    el(
      "label",
      { class: "type " + kind },
      el("input", { type: "checkbox", value: name, checked: chosen.includes(name) }),
      el("span", {}, el("code", {}, name), about ? el("small", {}, about) : null),
    );
  const groups = new Map();
  for (const t of offered) {
    const group = t.name.includes(".") ? t.name.split(".")[0] : "";
    groups.set(group, [...(groups.get(group) ?? []), box(t.name, t.description)]);
  }
  const whole = (group) =>
    group ? [box(group + ".*", `All ${group} events, also those added later`, "whole")] : [];
  const all = [...groups].map(([group, boxes]) => el("div", {}, ...whole(group), ...boxes));
  const known = all.flatMap((div) =>
    [...div.querySelectorAll("input")].map((input) => input.value),
  );
  const others = chosen.filter((name) => !known.includes(name)).map((name) => box(name));
  return others.length ? [...all, el("div", {}, ...others)] : all;
}

const hasCatalogue = () => $("catalogue").childElementCount > 0;

function drawChoice() {
  say($("form-wrong"), "");
  show("catalogue", $("some").checked && hasCatalogue());
  show("typed-field", $("some").checked && !hasCatalogue());
  for (const whole of $("catalogue").querySelectorAll(".whole input")) {
    for (const one of whole.closest("div").querySelectorAll(".type:not(.whole) input")) {
      if (whole.checked || one.disabled) one.checked = whole.checked;
      one.disabled = whole.checked;
    }
  }
}
$("form").addEventListener("change", drawChoice);
$("url").addEventListener("input", () => refuseAddress(""));

function chosenTypes() {
  if ($("all").checked) return ["*"];
  if (!hasCatalogue())
    return $("typed")
      .value.split(/[\s,]+/)
      .filter(Boolean);
  return [...$("catalogue").querySelectorAll("input:checked:enabled")].map((input) => input.value);
}

function refuseAddress(why) {
  say($("url-wrong"), why);
  show("url-hint", !why);
  mark($("url"), "aria-invalid", why ? "true" : false);
  if (why) $("url").focus();
}

/** sentenceOf turns the rule that an address breaks into a sentence. */
function sentenceOf(rule) {
  if (rule.startsWith("is the address of endpoint"))
    return "You have an endpoint with this address already.";
  if (rule.includes("https URL")) return "The address must begin with https://.";
  if (rule.includes("public host"))
    return "This address cannot be reached from the internet. To try your own computer, use a tunnel.";
  return `The address ${rule}.`;
}

onSubmit("form", "save", "form-wrong", async () => {
  const url = $("url").value.trim(),
    types = chosenTypes();
  if (!url) return refuseAddress("Enter the address that events are sent to.");
  if (types.length === 0) throw new Error("Choose at least one event.");
  // An address that stays is not sent: the platform may have set one that a customer cannot.
  const body = {
    url: url === editing?.url ? undefined : url,
    description: $("about").value.trim(),
    types,
  };
  let saved;
  try {
    saved = await (editing
      ? ask("PATCH", "/endpoints/" + editing.id, body)
      : ask("POST", "/endpoints", body));
  } catch (e) {
    const [field] = e.fields;
    if (field?.pointer === "#/url") return refuseAddress(sentenceOf(field.detail));
    if (field)
      e.message = `${field.pointer === "#/description" ? "The description" : "The events"} ${field.detail}.`;
    throw e;
  }
  $("form-dialog").close();
  toast(
    editing ? "Your changes are saved." : "The endpoint is added. Send a test event to try it.",
  );
  return changed(editing ? undefined : "?endpoint=" + saved.id);
});
