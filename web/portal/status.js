// Describes the status of endpoints and deliveries in terms that customers understand.
import { pluralize, formatCount, formatDuration } from "../static/format.js";

const createDateFormatter = (options) => {
  const formatter = new Intl.DateTimeFormat([], { day: "numeric", month: "short", ...options });
  // Non-breaking spaces keep the timestamp on one line.
  return (time) => formatter.format(new Date(time)).replaceAll(" ", "\u00a0");
};
export const formatToMinute = createDateFormatter({
  hour: "2-digit",
  minute: "2-digit",
  hourCycle: "h23",
});
export const formatToSecond = createDateFormatter({
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});
export const formatWithZone = createDateFormatter({
  hour: "2-digit",
  minute: "2-digit",
  hourCycle: "h23",
  timeZoneName: "short",
});

const secondsUntil = (time) => (new Date(time) - Date.now()) / 1000;
const formatTimeAgo = (time) =>
  secondsUntil(time) > -60
    ? "just now"
    : formatDuration(Math.max(120, -secondsUntil(time))) + " ago";
const formatTimeUntil = (time) =>
  secondsUntil(time) < 10 ? "in a moment" : "in " + formatDuration(secondsUntil(time));

const httpStatusTexts = {
  200: "OK",
  201: "Created",
  202: "Accepted",
  204: "No Content",
  301: "Moved Permanently",
  302: "Found",
  307: "Temporary Redirect",
  308: "Permanent Redirect",
  400: "Bad Request",
  401: "Unauthorized",
  403: "Forbidden",
  404: "Not Found",
  405: "Method Not Allowed",
  410: "Gone",
  413: "Content Too Large",
  422: "Unprocessable Content",
  429: "Too Many Requests",
  500: "Internal Server Error",
  502: "Bad Gateway",
  503: "Service Unavailable",
  504: "Gateway Timeout",
};

// The label and the advice for each value of no_response, and for two error codes.
const connectionFailures = {
  name_not_resolved: ["Host name not found", "Check the host name and its DNS records."],
  connection_refused: [
    "Connection refused",
    "Check that your server is running, and listens on the URL’s port.",
  ],
  certificate: [
    "Certificate not trusted",
    "Check that the TLS certificate has not expired, matches the host name, and comes with its intermediate certificates.",
  ],
  tls: ["TLS handshake failed", "Check that the URL’s port serves HTTPS with TLS 1.2 or newer."],
  timeout: [
    "Timed out",
    "Check that no firewall drops the connection. Respond first, and process the event afterward.",
  ],
  connection_dropped: [
    "Connection dropped",
    "Your server or a proxy closed the connection without a response. Check their logs.",
  ],
  invalid_recipient: [
    "Not a public address",
    "The URL must point to a server on the public internet.",
  ],
  unknown: ["No response", "Your server may have received the request. Check its logs."],
};

/** describeCode returns a label for the result of attemptCode. */
function describeCode(code) {
  if (/^\d+$/.test(code)) return `${code} ${httpStatusTexts[code] ?? ""}`.trim();
  if (code === "test") return "Nothing was sent";
  return connectionFailures[code]?.[0] ?? "Connection failed";
}

/**
 * attemptCode returns the HTTP status code of a delivery attempt or test, or else why there was no
 * response. If that is not known, it returns "unknown" if the request may have arrived, and
 * otherwise the code of error.
 */
export const attemptCode = (attempt, error) =>
  attempt.channel_code ??
  attempt.no_response ??
  (attempt.outcome === "unknown" ? "unknown" : (error?.code ?? ""));

export const describeAttempt = (attempt, error) => describeCode(attemptCode(attempt, error));

/** troubleshootingHint returns advice for a failed attempt, given the result of attemptCode. */
export function troubleshootingHint(code) {
  if (code === "401" || code === "403")
    return "Check that the URL does not require a login, and that your server uses the current signing secret.";
  if (code === "404" || code === "405" || code === "410")
    return "Check that the URL’s path is correct and accepts POST requests.";
  if (/^3/.test(code)) return "Redirects are not followed. Use the redirect’s target URL instead.";
  if (/^\d/.test(code))
    return "Check your server’s logs for the cause. Any 2xx response counts as a success.";
  return (
    connectionFailures[code]?.[1] ??
    "Check that the host name is correct, that your server is running, and that its TLS certificate is valid."
  );
}

/** eventName returns a delivery's event type, or else the end of its webhook-id. */
export const eventName = (delivery) =>
  delivery.type ?? "Webhook …" + (delivery.resend_of ?? delivery.id).slice(-8);

const wasEndpointDisabled = (delivery) => delivery.error?.code === "endpoint_disabled";
const isHostUnreachable = (delivery) => delivery.hold_reason === "breaker_open";
const expiredWhileUnreachable = (delivery) => delivery.error?.message?.endsWith("breaker_open");

/**
 * actualAttempts returns the attempts that tried to reach the customer's server. It omits the last
 * attempt if that attempt only found the endpoint disabled.
 */
export const actualAttempts = (delivery) =>
  (delivery.attempts ?? []).slice(0, wasEndpointDisabled(delivery) ? -1 : undefined);

/**
 * deliveryStatus returns {kind, label, response, detail, summary}: the CSS class and text of the
 * status tag, the last response, a short note for the table, and a sentence for the dialog.
 */
export function deliveryStatus(delivery) {
  const own = ownStatus(delivery),
    resent = delivery.resend?.outcome;
  if (own.kind === "ok") return resent ? { ...own, detail: resendNotes[resent] } : own;
  if (resent === "arrived")
    return {
      ...own,
      kind: "ok",
      label: "Resent",
      detail: "Delivered by a resend",
      summary: "This delivery did not succeed, but a resend has reached your server.",
    };
  if (resent === "pending")
    return {
      ...own,
      kind: "warn",
      label: "Resending",
      detail: resendNotes.pending,
      summary: "This delivery did not succeed. A resend is on its way.",
    };
  if (delivery.original_arrived)
    return {
      ...own,
      kind: "",
      label: "Not repeated",
      detail: "The original was delivered",
      summary: "This resend did not succeed, but your server had already received the event.",
    };
  return resent ? { ...own, detail: resendNotes.failed } : own;
}

/** resendNotes has a short note for each value of resend.outcome. */
export const resendNotes = {
  arrived: "A resend arrived too",
  pending: "A resend is pending",
  failed: "A resend failed",
};

/** ownStatus is deliveryStatus without regard to resends. */
export function ownStatus(delivery) {
  const attempts = actualAttempts(delivery),
    lastAttempt = attempts.at(-1);
  const response = lastAttempt ? describeAttempt(lastAttempt, delivery.error) : "";
  const attemptCount = lastAttempt?.n > 1 ? pluralize(lastAttempt.n, "attempt", "attempts") : "";
  const status = (kind, label, detail, summary) => ({ kind, label, response, detail, summary });

  if (lastAttempt?.channel_code === "test")
    return status("", "Simulated", "", "This event was simulated, and nothing was sent.");
  if (delivery.status === "delivered" || delivery.status === "sent")
    return status("ok", "Delivered", attemptCount, "Your server received this event.");
  if (delivery.maybe_sent)
    return status(
      delivery.status === "canceled" ? "" : "bad",
      delivery.status === "canceled" ? "Canceled" : "Failed",
      "May have arrived",
      "Your server may have received this event. It will not be retried automatically.",
    );
  if (delivery.status === "canceled")
    return status("", "Canceled", "", "This event was canceled before it was delivered.");
  if (wasEndpointDisabled(delivery))
    return status(
      "",
      "Missed",
      "Endpoint was disabled",
      "This event was not sent because the endpoint was disabled.",
    );
  if (delivery.status === "expired" && !lastAttempt)
    return status(
      "bad",
      "Failed",
      expiredWhileUnreachable(delivery) ? "Expired while the server was unreachable" : "Expired",
      expiredWhileUnreachable(delivery)
        ? "This event expired while your server could not be reached, and was never sent."
        : "This event expired while it was waiting, and was never sent.",
    );
  if (delivery.final)
    return status(
      "bad",
      "Failed",
      attemptCount,
      "This event could not be delivered and will not be retried automatically.",
    );

  const nextAttempt = delivery.next_attempt_at
    ? "next attempt " + formatTimeUntil(delivery.next_attempt_at)
    : "";
  if (lastAttempt) {
    const detail = [attemptCount, nextAttempt].filter(Boolean).join(", ").replace(/^n/, "N");
    return status(
      "warn",
      "Retrying",
      detail,
      attempts.some((attempt) => attempt.outcome === "unknown")
        ? "Your server may have received this event. It will be retried automatically."
        : "This event has not been delivered yet. It will be retried automatically.",
    );
  }
  return status(
    "",
    delivery.status === "scheduled" ? "Scheduled" : "Pending",
    isHostUnreachable(delivery)
      ? "Waiting for the server to be reachable again"
      : nextAttempt.replace("next attempt", "Sending"),
    "This event has not been sent yet.",
  );
}

// For each endpoint.reason, the start of a sentence that ends with the date.
const disabledExplanations = {
  account: "The endpoint was disabled on",
  operator: "We disabled the endpoint on",
  gone: "Your server responded with 410 Gone, so we disabled the endpoint on",
  failed: "Deliveries failed for several days, so we disabled the endpoint on",
};

/** formatBoundedCount formats {count, at_least}, such as the failed events of an endpoint. */
export const formatBoundedCount = ({ count, at_least }) =>
  formatCount(count) + (at_least ? "+" : "");

// For the values of hold_reason that a customer can understand, why events wait.
const holdExplanations = {
  breaker_open: "Your server could not be reached.",
  throttled: "Your server has asked for fewer requests.",
  retry: "Their last attempts failed.",
  retry_budget: "Retries slow down while many attempts fail.",
  backlog: "They are being sent in turn.",
};

/** describeWaiting says why events wait, and until when. It takes waiting from fetchHealth. */
export function describeWaiting({ hold_reason: reason = "backlog", next_attempt_at: at }) {
  const why = holdExplanations[reason] ?? "Delivery is delayed on our side.";
  if (at) return `${why} Next attempt ${formatTimeUntil(at)}.`;
  return reason === "breaker_open" ? "We have paused deliveries to your server." : why;
}

/**
 * endpointHealth returns {kind, label, summary, problem}: the CSS class and text of the status tag,
 * a note for the overview, and the content of the problem banner if the endpoint is failing or
 * disabled. health is the result of fetchHealth, or undefined if that is not loaded.
 */
export function endpointHealth(endpoint, health) {
  const { state, since } = health ?? endpoint,
    lastAttemptAt = health?.last_attempt?.at ?? endpoint.last_attempt_at,
    failure = health?.last_attempt?.delivered === false ? health.last_attempt : undefined,
    code = (failure ?? endpoint).no_response ?? failure?.code ?? endpoint.last_response ?? "";

  if (endpoint.state === "disabled") {
    const disabledByAccount = endpoint.reason === "account";
    const advice =
      endpoint.reason === "operator"
        ? "Contact support to have it enabled again."
        : "New events are listed below but not sent. You can resend them when you enable the endpoint.";
    const lastResponse = since && !disabledByAccount ? ` Last response: ${describeCode(code)}.` : "";
    const text = `${disabledExplanations[endpoint.reason]} ${formatToMinute(endpoint.disabled_at)}.${endpoint.reason === "gone" ? "" : lastResponse}`;
    return {
      kind: disabledByAccount ? "" : "bad",
      label: "Disabled",
      summary: "Since " + formatToMinute(endpoint.disabled_at),
      problem: { title: "This endpoint is disabled", text, advice },
    };
  }

  if (state === "failing")
    return {
      kind: "bad",
      label: "Failing",
      summary: `Since ${formatToMinute(since)}\n${describeCode(code)}`,
      problem: {
        title: "Deliveries have been failing since " + formatToMinute(since),
        text: `Last attempt: ${describeCode(code)}.`,
        responseBody: failure?.response,
        advice:
          troubleshootingHint(code) +
          (health?.waiting.count ? " We will keep retrying." : "") +
          " After five days of failures, the endpoint is disabled.",
      },
    };

  // Another endpoint's failures can hold up events for the same host, without an attempt here.
  if (["breaker_open", "throttled"].includes(health?.waiting.hold_reason))
    return { kind: "warn", label: "Delayed", summary: describeWaiting(health.waiting) };
  if (state === "untried" && endpoint.updated_at !== endpoint.created_at)
    return { kind: "", label: "No deliveries yet", summary: "None since the last change" };
  if (state === "untried") return { kind: "", label: "No deliveries yet", summary: "" };
  if (!lastAttemptAt) return { kind: "", label: "No recent deliveries", summary: "" };
  return { kind: "ok", label: "Healthy", summary: "Last delivery " + formatTimeAgo(lastAttemptAt) };
}
