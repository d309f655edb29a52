// Sending again all that an endpoint has missed.
import { $, mark, say, show, toast } from "../static/dom.js";
import { count, plural } from "../static/words.js";
import { ask } from "./api.js";
import { showNewest } from "./deliveries.js";
import { onSubmit } from "./parts.js";

const longestPause = 90; // seconds; a longer one is that of a quota, for which nobody waits here

let endpoint;
let opening = new AbortController(); // ends when the dialog is closed

export function openResend(e) {
  endpoint = e;
  opening = new AbortController();
  say(
    $("resend-text"),
    (e.state === "disabled" ? "This switches the endpoint on. " : "") +
      "Events that have failed or were missed are sent again, and those that wait are tried at once. " +
      "Each keeps its webhook-id, so your server can tell if it has had one before.",
  );
  say($("resend-progress"), "");
  say($("resend-wrong"), "");
  drawSpan();
  $("resend-dialog").showModal();
}

function drawSpan() {
  const chosen = $("resend-span").value === "";
  show("resend-moment", chosen);
  mark($("resend-since"), "required", chosen);
}
$("resend-span").addEventListener("change", drawSpan);
$("resend-dialog").addEventListener("close", () => $("resend-dialog").open || opening.abort());

onSubmit("resend-form", "resend-go", "resend-wrong", async () => {
  const hours = $("resend-span").value,
    path = "/endpoints/" + endpoint.id,
    { signal } = opening;
  const since = new Date(
    hours ? Date.now() - hours * 3600_000 : $("resend-since").value,
  ).toISOString();
  await ask("POST", path + "/enable"); // which also has all tried that waits
  let resent = 0;
  say($("resend-progress"), "Looking for missed events…");
  try {
    for (let part = { has_more: true }; part.has_more && !signal.aborted;) {
      part = await resendPart(path, { since, status: "failed", cursor: part.next_cursor }, signal);
      resent += part.resent;
      say(
        $("resend-progress"),
        `${count(resent)} sent again so far, as fast as your plan allows. Keep this page open.`,
      );
    }
  } catch (e) {
    say(
      $("resend-progress"),
      resent ? `${count(resent)} were sent again. They are left out if you repeat this today.` : "",
    );
    throw e;
  } finally {
    showNewest();
  }
  const sent = plural(resent, "event is", "events are") + " sent again.";
  if (signal.aborted) return toast("Stopped. " + sent);
  $("resend-dialog").close();
  return toast(resent ? sent : "Events that wait are tried now. There were no others to resend.");
});

/** resendPart sends as many as the account's plan allows now. If that is none, it waits. */
async function resendPart(path, order, signal) {
  try {
    return await ask("POST", path + "/resend", order);
  } catch (e) {
    if (!e.retryAfter || e.retryAfter > longestPause) throw e;
    await new Promise((resume) => {
      setTimeout(resume, e.retryAfter * 1000);
      signal.addEventListener("abort", resume);
    });
    return { resent: 0, has_more: true, next_cursor: order.cursor };
  }
}
