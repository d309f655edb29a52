// The dialog that resends all failed and missed events to an endpoint.
import { $, setAttr, setText, setVisible, confirmAction, showToast } from "../static/dom.js";
import { formatCount, pluralize } from "../static/format.js";
import { fetchHealth, request } from "./api.js";
import { goToFirstPage } from "./deliveries.js";
import { onSubmit } from "./components.js";

// A longer Retry-After means that a quota is exhausted, which is reported instead of waited out.
const maxRetryAfterSeconds = 90;
const countLimit = 100_000;

let endpoint;

export function openResendDialog(target) {
  endpoint = target;
  setText(
    $("resend-text"),
    (target.state === "disabled" ? "This also enables the endpoint. " : "") +
      "Events that never arrived are resent, oldest first, and pending events are retried. " +
      "Each event keeps its webhook-id header, so your server can detect duplicates.",
  );
  setText($("resend-progress"), "");
  setText($("resend-error"), "");
  updateCustomPeriodFields();
  $("resend-dialog").showModal();
}

function updateCustomPeriodFields() {
  const isCustom = $("resend-period").value === "";
  setVisible("resend-custom-period", isCustom);
  setAttr($("resend-since"), "required", isCustom);
}
$("resend-period").addEventListener("change", updateCustomPeriodFields);

/** readPeriod returns {since, until} as RFC 3339 times. until may be undefined. */
function readPeriod() {
  const hours = $("resend-period").value;
  const since = new Date(
    hours ? Date.now() - hours * 3600_000 : $("resend-since").value,
  ).toISOString();
  const untilText = hours ? "" : $("resend-until").value,
    until = untilText ? new Date(untilText).toISOString() : undefined;
  if (until && until <= since) throw new Error("The end of the period must be after its start.");
  return { since, until };
}

/**
 * resumeDeliveries makes the pending events due. It enables a disabled endpoint only if the dialog
 * has said so, or the customer agrees. It returns false if they do not.
 */
async function resumeDeliveries(shown) {
  const path = "/endpoints/" + shown.id,
    isDisabled = (await request("GET", path)).state === "disabled",
    question = "It has been disabled since this page was loaded. Resending enables it again.";
  if (isDisabled && shown.state !== "disabled") {
    if (!(await confirmAction("Enable this endpoint?", question, "Enable and resend"))) return false;
  }
  try {
    await request("POST", path + (isDisabled ? "/enable" : "/retry"));
  } catch (error) {
    // The pending events have just been retried, which is no reason not to resend the failed ones.
    if (isDisabled || error.status !== 429) throw error;
  }
  return true;
}

/** describeProgress takes the count of failed events from before the first resend. */
function describeProgress(resent, { count, at_least }) {
  const bound = at_least ? "at least " : "",
    remaining = Math.max(count - resent, 0);
  if (!remaining) return resent ? `${formatCount(resent)} resent. Looking for more…` : "";
  return `${formatCount(resent)} of ${bound}${formatCount(count)} resent, ${bound}${formatCount(remaining)} to go. Your plan limits the rate. Keep this page open.`;
}

onSubmit("resend-form", "resend-submit", "resend-error", async (signal) => {
  const { id } = endpoint,
    { since, until } = readPeriod(),
    setProgress = (text) => signal.aborted || setText($("resend-progress"), text);
  if (!(await resumeDeliveries(endpoint))) return undefined;

  let resent = 0,
    health;
  setProgress("Looking for missed events…");
  try {
    const period = { accepted_after: since, accepted_before: until ?? "" };
    health = await fetchHealth(id, { ...period, limit: countLimit });
    for (let batch = { has_more: true }; batch.has_more && !signal.aborted;) {
      setProgress(describeProgress(resent, health.failed) || "Looking for missed events…");
      batch = await resendBatch(
        "/endpoints/" + id,
        { since, until, status: "failed", cursor: batch.next_cursor },
        signal,
      );
      resent += batch.resent;
    }
  } catch (error) {
    setProgress(
      resent
        ? `${formatCount(resent)} resent before the error. If you try again, those events are skipped.`
        : "",
    );
    throw error;
  } finally {
    goToFirstPage();
  }

  const summary = pluralize(resent, "event", "events") + " resent.";
  if (signal.aborted) return showToast("Stopped. " + summary);
  $("resend-dialog").close();
  const tooOld = health.failed.count - resent;
  return showToast(
    [
      resent || tooOld ? summary : "There were no failed events to resend.",
      tooOld > 0 && `${formatCount(tooOld)} could not be, because they are too old or were just resent.`,
      health.waiting.count && "Pending events are being retried.",
    ]
      .filter(Boolean)
      .join(" "),
  );
});

/**
 * resendBatch resends as many events as the account's rate limit currently allows. If the request
 * is rate limited, it waits for Retry-After and returns an empty batch with the same cursor.
 */
async function resendBatch(path, body, signal) {
  try {
    return await request("POST", path + "/resend", body);
  } catch (error) {
    if (!error.retryAfter || error.retryAfter > maxRetryAfterSeconds) throw error;
    await new Promise((resolve) => {
      setTimeout(resolve, error.retryAfter * 1000);
      signal.addEventListener("abort", resolve);
    });
    return { resent: 0, has_more: true, next_cursor: body.cursor };
  }
}
