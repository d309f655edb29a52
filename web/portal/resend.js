// The dialog that resends all failed and missed events to an endpoint.
import { $, setAttr, setText, setVisible, showToast } from "../static/dom.js";
import { formatCount, pluralize } from "../static/format.js";
import { request } from "./api.js";
import { goToFirstPage } from "./deliveries.js";
import { onSubmit } from "./components.js";

// A longer Retry-After means that a quota is exhausted, which is reported instead of waited out.
const maxRetryAfterSeconds = 90;

let endpoint;
let abortController = new AbortController(); // aborted when the dialog closes

export function openResendDialog(target) {
  endpoint = target;
  abortController = new AbortController();
  setText(
    $("resend-text"),
    (target.state === "disabled" ? "This also enables the endpoint. " : "") +
      "Events that never arrived are resent, oldest first, and pending events are retried. " +
      "If your server was unreachable, they may wait until we next check the connection. " +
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
$("resend-dialog").addEventListener(
  "close",
  () => $("resend-dialog").open || abortController.abort(),
);

onSubmit("resend-form", "resend-submit", "resend-error", async () => {
  const hours = $("resend-period").value,
    path = "/endpoints/" + endpoint.id,
    { signal } = abortController;
  const since = new Date(
    hours ? Date.now() - hours * 3600_000 : $("resend-since").value,
  ).toISOString();
  const untilText = hours ? "" : $("resend-until").value,
    until = untilText ? new Date(untilText).toISOString() : undefined;
  if (until && until <= since) throw new Error("The end of the period must be after its start.");

  await request("POST", path + "/enable"); // also makes all pending deliveries due

  let resent = 0;
  setText($("resend-progress"), "Looking for missed events…");
  try {
    for (let batch = { has_more: true }; batch.has_more && !signal.aborted;) {
      batch = await resendBatch(
        path,
        { since, until, status: "failed", cursor: batch.next_cursor },
        signal,
      );
      resent += batch.resent;

      setText(
        $("resend-progress"),
        resent
          ? `${formatCount(resent)} resent so far, at the maximum rate your plan allows. Keep this page open.`
          : "Looking for missed events…",
      );
    }
  } catch (error) {
    setText(
      $("resend-progress"),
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
  return showToast(
    resent ? summary : "Pending events are being retried. There were no other events to resend.",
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
