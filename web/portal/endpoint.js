// The view of one endpoint: its health, and the actions to test, enable, disable and delete it.
import { $, el, setAttr, setText, setVisible, confirmAction, showToast } from "../static/dom.js";
import { formatDuration } from "../static/format.js";
import { request, fetchEventTypes, fetchHealth, notifyChanged } from "./api.js";
import { exampleBody } from "./catalog.js";
import * as deliveries from "./deliveries.js";
import { openEndpointForm, matchesEventType } from "./form.js";
import {
  highlightSyntax,
  renderURL,
  renderTag,
  renderEventTypes,
  onClick,
  onSubmit,
  renderIfChanged,
} from "./components.js";
import { openResendDialog } from "./resend.js";
import { refreshSecret, resetSecret } from "./signing.js";
import {
  troubleshootingHint,
  describeAttempt,
  describeWaiting,
  attemptCode,
  endpointHealth,
  formatBoundedCount,
} from "./status.js";

let endpoint; // the endpoint on screen
const endpointPath = () => "/endpoints/" + endpoint.id;

/** load fetches and renders an endpoint and its deliveries. For view, see refresh in app.js. */
export async function load(view, id) {
  const fetched = await request("GET", "/endpoints/" + encodeURIComponent(id));
  setVisible("types-catalog-link", (await fetchEventTypes()).length > 0);
  if (!view.isCurrent()) return;

  const hasChanged = fetched.updated_at !== endpoint?.updated_at;
  endpoint = fetched;
  if (view.isNew) {
    // Show the endpoint immediately, because its deliveries can take a while to load.
    resetSecret(fetched.id);
    deliveries.reset(fetched.id);
    render(endpointHealth(fetched));
    renderCounts();
    view.show("endpoint", "endpoint-url", fetched.host);
  } else if (hasChanged) {
    await refreshSecret();
  }

  const health = await fetchHealth(fetched.id);
  if (!view.isCurrent()) return;
  render(endpointHealth(fetched, health));
  renderCounts(health);
  await deliveries.load(view, fetched, health);
}

/** clear removes the endpoint's health and its deliveries. */
export function clear() {
  if (!endpoint) return;
  render(endpoint.state === "disabled" ? endpointHealth(endpoint) : { kind: "", label: "Unknown" });
  renderCounts();
  deliveries.clear();
}

/** renderCounts shows how many events wait or have failed, given the result of fetchHealth. */
function renderCounts({ waiting = {}, failed = {} } = {}) {
  const hasFailed = failed.count || failed.at_least;
  setVisible("waiting-detail", waiting.count);
  setText($("waiting-count"), countEvents(waiting));
  setText($("waiting-note"), describeWaiting(waiting));
  setVisible("retry", endpoint.state !== "disabled" && waiting.next_attempt_at);

  setVisible("failed-detail", hasFailed);
  setText($("failed-count"), countEvents(failed));
  setVisible("failed-resend", endpoint.reason !== "operator");
}

const countEvents = (bound) =>
  formatBoundedCount(bound) + (bound.count === 1 && !bound.at_least ? " event" : " events");

function render(health) {
  const disabled = endpoint.state === "disabled",
    disabledByOperator = endpoint.reason === "operator";
  renderURL($("endpoint-url"), endpoint.url);
  setAttr($("endpoint-url"), "data-long", endpoint.url.length > 70);
  renderTag($("state"), health);
  setText($("description"), endpoint.description);
  setText($("endpoint-id"), endpoint.id);
  renderEventTypes($("types"), endpoint.types);
  const headerNames = endpoint.headers ?? [];
  renderIfChanged($("header-names"), headerNames, () =>
    headerNames.map((name) => el("li", {}, name)),
  );
  setVisible("headers-detail", headerNames.length > 0);

  setVisible("problem", health.problem);
  setAttr($("problem"), "class", "banner " + health.kind);
  setText($("problem-title"), health.problem?.title);
  setText($("problem-text"), health.problem?.text);
  setText($("problem-response"), health.problem?.responseBody);
  setText($("problem-advice"), health.problem?.advice);
  setText($("problem-resend"), disabled ? "Enable and resend" : "Resend now");
  setVisible("problem-actions", !disabledByOperator);
  setVisible("problem-edit", health.kind === "bad" && !endpoint.headers_locked);
  setAttr($("resend"), "disabled", disabledByOperator);
  setAttr($("test"), "disabled", disabled);
  setAttr($("delete"), "disabled", disabledByOperator);

  setText($("toggle-title"), disabled ? "Enable this endpoint" : "Disable this endpoint");
  setText(
    $("toggle-text"),
    disabled
      ? "Start sending new events to this endpoint again."
      : "Events are saved while the endpoint is disabled, and you can resend them later.",
  );
  setText($("toggle"), disabled ? "Enable" : "Disable");
  setAttr($("toggle"), "disabled", disabledByOperator);
}

for (const id of ["edit", "problem-edit"]) onClick(id, () => openEndpointForm(endpoint));
for (const id of ["resend", "problem-resend", "failed-resend"])
  onClick(id, () => openResendDialog(endpoint));
for (const status of ["waiting", "failed"])
  onClick(status + "-count", () => deliveries.showOnly(status));

const attemptDelayMs = 1500; // after which most attempts that were asked for have a result

onClick("retry", async () => {
  await request("POST", endpointPath() + "/retry");
  showToast("Trying now.");
  await new Promise((resolve) => setTimeout(resolve, attemptDelayMs));
  notifyChanged();
});

onClick("toggle", async () => {
  const disabling = endpoint.state !== "disabled";
  const text =
    "No events will be sent to this endpoint until you enable it again. You can then resend the events it missed.";
  if (disabling && !(await confirmAction("Disable this endpoint?", text, "Disable"))) return;
  await request("POST", endpointPath() + (disabling ? "/disable" : "/enable"));
  showToast(disabling ? "Endpoint disabled." : "Endpoint enabled.");
  notifyChanged();
});

onClick("delete", async () => {
  const text = `This endpoint at ${endpoint.host} will receive no more events, including pending ones. This cannot be undone.`;
  if (!(await confirmAction("Delete this endpoint?", text, "Delete"))) return;
  await request("DELETE", endpointPath());
  showToast("Endpoint deleted.");
  notifyChanged("./");
});

let examplesByType = new Map();

onClick("test", async () => {
  const subscribed = (await fetchEventTypes()).filter((type) =>
    matchesEventType(endpoint.types, type.name),
  );
  examplesByType = new Map(subscribed.map((type) => [type.name, type.example]));
  const names = subscribed.length ? [...examplesByType.keys()] : ["test"];
  $("test-type").replaceChildren(...names.map((name) => el("option", {}, name)));
  renderTestExample();
  $("test-dialog").showModal();
});

$("test-type").addEventListener("change", renderTestExample);

function renderTestExample() {
  const type = $("test-type").value,
    body = exampleBody(type, examplesByType.get(type));
  $("test-example").replaceChildren(...highlightSyntax(body));
  setVisible("test-result", false);
  setText($("test-error"), "");
}

const notSentText =
  "No request was made, because deliveries to this endpoint are paused. Try again later.";

onSubmit("test-form", "test-send", "test-error", async (signal) => {
  setVisible("test-result", false);
  const attempt = await request("POST", endpointPath() + "/test", { type: $("test-type").value });
  notifyChanged();
  if (signal.aborted) return;

  const delivered = attempt.outcome === "sent",
    wasNotSent = attempt.outcome === "not_attempted" || attempt.error?.code === "endpoint_disabled";
  const summary = `${describeAttempt(attempt, attempt.error)} (${formatDuration(attempt.duration_ms / 1000)}).`;
  setAttr($("test-result"), "class", "result " + (delivered ? "ok" : "bad"));
  setText($("test-outcome"), delivered ? "Test event delivered" : "Test event failed");
  const hint = delivered ? "" : " " + troubleshootingHint(attemptCode(attempt, attempt.error));
  setText($("test-text"), wasNotSent ? notSentText : summary + hint);
  setText($("test-response"), attempt.response);
  setVisible("test-result", true);
  $("test-result").scrollIntoView({ block: "nearest" });
});
