// One endpoint: how it is doing, a test event, switching it off and deleting it.
import { $, el, mark, say, show, sure, toast } from "../static/dom.js";
import { took } from "../static/words.js";
import { ask, catalogue, changed } from "./api.js";
import * as deliveries from "./deliveries.js";
import { openForm, wants } from "./form.js";
import { coloured, drawAddress, drawTag, drawTypes, onClick, onSubmit } from "./parts.js";
import { openResend } from "./resend.js";
import { showSecretOf } from "./signing.js";
import { adviceFor, answerTo, codeOf, healthOf } from "./state.js";

let endpoint; // that is shown
const path = () => "/endpoints/" + endpoint.id;

/** load draws an endpoint with its deliveries. view is as in app.js. */
export async function load(view, id) {
  const e = await ask("GET", "/endpoints/" + encodeURIComponent(id));
  if (!view.current()) return;
  endpoint = e;
  if (view.isNew) {
    // what is known is shown at once, as the deliveries may take a while
    showSecretOf(e.id);
    deliveries.begin(e.id);
    draw(healthOf(e));
    view.show("endpoint", "address", e.host);
  }
  const latest = await deliveries.load(view, e);
  if (!view.current()) return;
  draw(healthOf(e, latest));
  show("resend", latest.length > 0);
}

function draw(health) {
  const off = endpoint.state === "disabled",
    locked = endpoint.reason === "operator";
  drawAddress($("address"), endpoint.url);
  mark($("address"), "data-long", endpoint.url.length > 70);
  drawTag($("state"), health);
  say($("description"), endpoint.description);
  drawTypes($("types"), endpoint.types);

  show("problem", health.problem);
  mark($("problem"), "class", "banner " + health.kind);
  say($("problem-title"), health.problem?.title);
  say($("problem-text"), health.problem?.text);
  say($("problem-answer"), health.problem?.said);
  say($("problem-advice"), health.problem?.advice);
  say($("problem-resend"), off ? "Switch on and resend" : "It is fixed: resend now");
  show("problem-actions", !locked);
  show("problem-edit", health.kind === "bad");
  mark($("resend"), "disabled", locked);

  say($("switch-title"), off ? "Switch this endpoint on" : "Switch this endpoint off");
  say(
    $("switch-text"),
    off
      ? "New events are sent to it again."
      : "Events are kept meanwhile, and you can resend them later.",
  );
  say($("switch"), off ? "Switch on" : "Switch off");
  mark($("switch"), "disabled", locked);
}

for (const id of ["edit", "problem-edit"]) onClick(id, () => openForm(endpoint));
for (const id of ["resend", "problem-resend"]) onClick(id, () => openResend(endpoint));

onClick("switch", async () => {
  const off = endpoint.state !== "disabled";
  const text =
    "Nothing is sent to it until you switch it on again. You can then resend what it has missed.";
  if (off && !(await sure("Switch this endpoint off?", text, "Switch off"))) return;
  await ask("POST", path() + (off ? "/disable" : "/enable"));
  toast(off ? "The endpoint is switched off." : "The endpoint is switched on.");
  changed();
});

onClick("delete", async () => {
  const text = `Nothing more is sent to ${endpoint.host}, not even the events that wait. This cannot be undone.`;
  if (!(await sure("Delete this endpoint?", text, "Delete"))) return;
  await ask("DELETE", path());
  toast("The endpoint is deleted.");
  changed("./");
});

let examples = new Map(); // by type

onClick("test", async () => {
  const wanted = (await catalogue()).filter((t) => wants(endpoint.types, t.name));
  examples = new Map(wanted.map((t) => [t.name, t.example]));
  const names = wanted.length ? [...examples.keys()] : ["test"];
  $("test-type").replaceChildren(...names.map((name) => el("option", {}, name)));
  chooseTest();
  $("test-dialog").showModal();
});

$("test-type").addEventListener("change", chooseTest);

function chooseTest() {
  const example = examples.get($("test-type").value);
  $("test-example").replaceChildren(...coloured(JSON.stringify(example, null, 2) ?? ""));
  show("test-example", example !== undefined);
  show("test-result", false);
  say($("test-wrong"), "");
}

onSubmit("test-form", "test-send", "test-wrong", async () => {
  show("test-result", false);
  const test = await ask("POST", path() + "/test", { type: $("test-type").value });
  const arrived = test.outcome === "sent";
  const answer = `${answerTo(test, test.error)}, after ${took(test.duration_ms / 1000)}.`;
  mark($("test-result"), "class", "result " + (arrived ? "ok" : "bad"));
  say($("test-verdict"), arrived ? "Your server has received it" : "The test has failed");
  say($("test-text"), arrived ? answer : answer + " " + adviceFor(codeOf(test, test.error)));
  say($("test-answer"), test.response);
  show("test-result", true);
});
