// Describes the status of endpoints and deliveries in terms that customers understand.
import { pluralize, formatDuration } from "../static/format.js";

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

/** describeCode returns a label for an HTTP status code, or for an error code if there is none. */
function describeCode(code) {
  if (/^\d+$/.test(code)) return `${code} ${httpStatusTexts[code] ?? ""}`.trim();
  if (code === "test") return "Nothing was sent";
  return (
    { invalid_recipient: "Not a public address", unknown: "No response" }[code] ??
    "Connection failed"
  );
}

/**
 * attemptCode returns the HTTP status code of a delivery attempt or test. Without a response, it
 * returns "unknown" if the request may have arrived, and otherwise the code of error.
 */
export const attemptCode = (attempt, error) =>
  attempt.channel_code ?? (attempt.outcome === "unknown" ? "unknown" : (error?.code ?? ""));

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
  if (code === "invalid_recipient") return "The URL must point to a server on the public internet.";
  if (code === "unknown")
    return "Your server received the request but did not respond in time. Respond first, and process the event afterward.";
  return "Check that the host name is correct, that your server is running, and that its TLS certificate is valid.";
}

const wasEndpointDisabled = (delivery) => delivery.error?.code === "endpoint_disabled";
const isHostUnreachable = (delivery) => delivery.hold_reason === "breaker_open";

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

/**
 * currentFailure returns {since, code, responseBody} if an endpoint is failing, and otherwise
 * undefined. The server decides the state. The recent deliveries only supply the latest response.
 */
function currentFailure(endpoint, deliveries) {
  if (!endpoint.since) return undefined;
  const attempts = deliveries
    .flatMap((delivery) => [
      ...actualAttempts(delivery)
        .filter((attempt) => attempt.at >= endpoint.updated_at && attempt.outcome !== "throttled")
        .map((attempt) => ({
          at: attempt.at,
          ok: attempt.outcome === "sent",
          code: attemptCode(attempt, delivery.error),
          responseBody: attempt.response,
        })),
      ...(isHostUnreachable(delivery) ? [{ at: delivery.accepted_at, code: "" }] : []),
    ])
    .sort((a, b) => a.at.localeCompare(b.at));

  const failures = attempts.slice(attempts.findLastIndex((attempt) => attempt.ok) + 1);
  const lastFailure = failures.at(-1) ?? { code: endpoint.last_response ?? "" };
  return {
    since: endpoint.since,
    code: lastFailure.code,
    responseBody: lastFailure.responseBody,
  };
}

// For each endpoint.reason, the start of a sentence that ends with the date.
const disabledExplanations = {
  account: "The endpoint was disabled on",
  operator: "We disabled the endpoint on",
  gone: "Your server responded with 410 Gone, so we disabled the endpoint on",
  failed: "Deliveries failed for several days, so we disabled the endpoint on",
};

/**
 * endpointHealth returns {kind, label, summary, problem}: the CSS class and text of the status tag,
 * a note for the overview, and the content of the problem banner if the endpoint is failing or
 * disabled. deliveries are the endpoint's recent deliveries, or undefined if not loaded yet.
 */
export function endpointHealth(endpoint, deliveries) {
  const failure = currentFailure(endpoint, deliveries ?? []);
  if (endpoint.state === "disabled") {
    const disabledByAccount = endpoint.reason === "account";
    const advice =
      endpoint.reason === "operator"
        ? "Contact support to have it enabled again."
        : "New events are listed below but not sent. You can resend them when you enable the endpoint.";
    const lastResponse =
      failure && !disabledByAccount ? ` Last response: ${describeCode(failure.code)}.` : "";
    const text = `${disabledExplanations[endpoint.reason]} ${formatToMinute(endpoint.disabled_at)}.${endpoint.reason === "gone" ? "" : lastResponse}`;
    return {
      kind: disabledByAccount ? "" : "bad",
      label: "Disabled",
      summary: "Since " + formatToMinute(endpoint.disabled_at),
      problem: { title: "This endpoint is disabled", text, advice },
    };
  }

  if (endpoint.state === "failing") {
    const since = formatToMinute(failure.since),
      response = describeCode(failure.code);
    return {
      kind: "bad",
      label: "Failing",
      summary: `Since ${since}\n${response}`,
      problem: {
        title: "Deliveries have been failing since " + since,
        text: `Last attempt: ${response}.`,
        responseBody: failure.responseBody,
        advice:
          troubleshootingHint(failure.code) +
          " We will keep retrying. After five days of failures, the endpoint is disabled.",
      },
    };
  }

  const lastDeliveredAt = (deliveries ?? [])
    .map((delivery) => delivery.delivered_at ?? "")
    .sort()
    .at(-1);
  const summary = lastDeliveredAt
    ? "Last delivery " + formatTimeAgo(lastDeliveredAt)
    : deliveries?.length === 0
      ? "No events yet"
      : "";
  return { kind: "ok", label: "Healthy", summary };
}
