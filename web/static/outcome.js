// Says whether a message arrived, why not, and what happens next. The words for a webhook are the
// portal's, so that support and the customer read the same.
import {
  actualAttempts,
  describeAttempt,
  formatToMinute,
  formatToSecond,
  ownStatus,
  resendNotes,
} from "../portal/status.js";
import { explainCause, explainTrailingCause } from "./causes.js";
import { formatCount, formatDuration, pluralize, sumValues } from "./format.js";
import { scheduleEntries } from "./timeline.js";

export const channelLabels = {
  archive: "Archive",
  email: "Email",
  http: "HTTP",
  sms: "SMS",
  webhook: "Webhook",
  whatsapp: "WhatsApp",
};
export const channelNoun = ({ channel }) =>
  channel === "email" ? channel : (channelLabels[channel] ?? channel);

const failedStatuses = ["failed", "undelivered", "rejected", "suppressed", "expired"];
export const hasFailed = ({ status }) => failedStatuses.includes(status);
export const isPending = ({ status }) =>
  ["accepted", "scheduled", "queued", "sending"].includes(status);
export const isEvent = (message) => Boolean(message.type) && !message.to;
export const isErased = (message) => message.status === "stored" && !message.account;

const isUnusedFallback = ({ fallback_of, status, attempts }) =>
  Boolean(fallback_of) && ["scheduled", "canceled"].includes(status) && !attempts;

/** hasWorkingFallback reports whether a message's fallback has succeeded, or still may. */
export const hasWorkingFallback = (message) =>
  [message.fallback_message ?? []].flat().some((f) => !hasFailed(f) && f.status !== "canceled");

const hasSucceeded = ({ status }) => ["sent", "delivered", "read"].includes(status);

/** missedRecipients returns those whom an email has not reached, if it has reached others. */
export const missedRecipients = (message) =>
  hasSucceeded(message) ? (message.left_out ?? []).filter((r) => !hasSucceeded(r)) : [];

/** failedDeliveries returns those of an event that have not arrived, and are not being resent. */
const failedDeliveries = ({ deliveries = [] }) =>
  deliveries
    .filter((d) => hasFailed(d) && (d.resend?.outcome ?? "failed") === "failed")
    .map((d) => ({ to: d.endpoint, ...d }));

/** suppressedAddressOf returns the address that an error with the code suppressed is about. */
export const suppressedAddressOf = (error) =>
  error?.message?.match(/^(.+) is on the .*suppression list/)?.[1];

/** explainError returns an error's message, in plainer words where the page has some. */
function explainError(error, { lifted }) {
  if (lifted?.includes(suppressedAddressOf(error)))
    return `${suppressedAddressOf(error)} was on the suppression list then, and has since been removed`;

  const hold = holdReasonLabels[error?.message?.match(/last hold_reason was (\w+)/)?.[1]];
  return hold ? "It expired while it was waiting for " + hold : (error?.message ?? error?.code);
}

// For each value of resend_refusal, the next step.
const resendRefusals = {
  account_deleted: "It cannot be resent, because its account has been deleted.",
  endpoint_deleted: "It cannot be resent, because its endpoint has been deleted.",
  endpoint_disabled: "It can be resent once the endpoint is enabled.",
};

const hasAttempt = (message, outcome) => message.attempts?.some((a) => a.outcome === outcome);
const isSimulatedAttempt = (attempt) => attempt?.channel_code === "test";
// A test key's callbacks are really sent. Only its attempts show that a message was captured.
const isSimulated = (message) =>
  (message.test && !message.callback && message.channel !== "archive") ||
  isSimulatedAttempt(message.attempts?.at(-1));
const endedWithEndpointDisabled = ({ error, to, attempts }) =>
  error?.code === "endpoint_disabled" ||
  (to?.startsWith("ep_") && attempts?.at(-1)?.channel_code === "410");

const capitalize = (text) => text.replace(/^./, (letter) => letter.toUpperCase());
const sentences = (...parts) =>
  [...new Set(parts)]
    .filter(Boolean)
    .map((part) => part.replace(/\.?$/, "."))
    .join(" ");

// For each hold_reason but retry and scheduled, the words that complete "It is waiting for …".
const holdReasonLabels = {
  breaker_open: "the server to be reachable again",
  throttled: "a rate limit",
  channel_stopped: "its provider to work again, or for delivery to be resumed",
  channel_disabled: "its provider or channel to be enabled",
  suspended: "its suspended account to be resumed",
  retry_budget: "its turn, because retries slow down while many attempts fail",
  disk_space: "disk space for its attachments",
  store_down: "the database",
  backlog: "the messages ahead of it in the queue",
  node_unreachable: "its node, which is unreachable",
};

export const suppressionReasonLabels = {
  bounce: "A message to this address bounced",
  complaint: "The recipient reported an email as spam",
  unsubscribe: "The recipient opted out",
  manual: "The account added the address",
};

const attemptLabels = {
  sent: "Accepted by the provider",
  permanent_failure: "Refused",
  temporary_failure: "Deferred",
  throttled: "Throttled",
  channel_stopped: "Provider stopped",
  unknown: "No response",
};

// The tag's class and the answer to "Did it arrive?", for each label that does not mean a plain no.
const answers = {
  Delivered: ["ok", "This message arrived"],
  Read: ["ok", "This message arrived and was read"],
  Sent: ["ok", "The provider accepted this message"],
  "Partly sent": ["warn", "This message has not reached all of its recipients"],
  Complaint: ["warn", "This message arrived, and was reported as spam"],
  Retrying: ["warn", "This message has not arrived yet"],
  Pending: ["", "This message has not been sent yet"],
  Scheduled: ["", "This message has not been sent yet"],
  Canceled: ["", "This message was canceled"],
  Duplicate: ["", "This message was submitted twice, and only the first one counts"],
  Stored: ["", "This message was archived, not sent"],
};

// A bounce is recorded in the attempt, and does not change the status of a delivered email.
const bouncePrefix = /^the email bounced(: )?/;
const isBounced = (attempt) => bouncePrefix.test(attempt.cause);

/** describeResponse returns what the receiver or provider said to an attempt, in a few words. */
function describeResponse(attempt, message) {
  if (isSimulatedAttempt(attempt)) return "Simulated attempt";
  if (message.channel === "webhook") return describeAttempt(attempt, message.error);
  if (isBounced(attempt)) return "Accepted by the provider, then bounced";
  const label = attemptLabels[attempt.outcome] ?? "Failed";
  if (attempt.outcome === "sent") return label;
  if (attempt.channel_code) return `${label} with ${attempt.channel_code}`;
  return attempt.outcome === "temporary_failure" ? describeAttempt(attempt) : label;
}

/** quoteOf returns the other side's own words, as far as the role may read them. */
const quoteOf = ({ cause = "", response }) =>
  response ||
  cause.replace(bouncePrefix, "").replace(/^the receiver responded with \d+[\w ]*$/, "");

function labelOf(message, portalLabel) {
  if (message.error?.code === "complaint") return "Complaint";
  if (message.left_out && !hasFailed(message) && (message.sent_at || hasAttempt(message, "sent")))
    return "Partly sent";
  if (isPending(message) || portalLabel === "Missed") return portalLabel;
  if (message.error?.code === "bounce" || message.attempts?.some(isBounced)) return "Bounced";
  return capitalize(message.status);
}

function describeNextStep(message, label) {
  if (message.resend_refusal) return resendRefusals[message.resend_refusal];
  if (label === "Sent") return "Its delivery has not been confirmed, and no failure was reported.";
  if (label === "Expired") return "It has expired, and will not be retried.";
  if (!isPending(message)) return answers[label] ? "" : "It will not be retried automatically.";
  if (message.status === "sending") return "It is being sent now.";
  if (label === "Scheduled" && message.hold_reason === "scheduled")
    return `It will be sent on ${formatToSecond(message.scheduled_at)}.`;

  const hold = holdReasonLabels[message.hold_reason],
    until = message.expires_at ? " until " + formatToMinute(message.expires_at) : "";
  return sentences(
    message.attempts && "It will be retried automatically" + until,
    hold && "It is waiting for " + hold,
    label === "Scheduled"
      ? "It will not be sent before " + formatToSecond(message.scheduled_at)
      : message.next_attempt_at && "Next attempt: " + formatToSecond(message.next_attempt_at),
  );
}

/**
 * explainAttempt explains the cause of an attempt. If an HTTP provider has refused a message for
 * good, a rule has read the response, and its error says more than the status code: Firebase's 404
 * is about a device, not about the URL.
 */
function explainAttempt(attempt, { channel, error }, cause) {
  const isByRule = ["http", "sms"].includes(channel) && attempt?.outcome === "permanent_failure";
  return (isByRule && error?.message) || explainCause(cause).plain;
}

/** explain returns the receiver's last word on a message, and the sentences that explain it. */
function explain(message, attempt, label) {
  const channelCode = message.error?.channel_code,
    error = explainError(message.error, message),
    plain = explainAttempt(attempt, message, `${attempt?.cause} ${channelCode}`),
    suffix = channelCode ? ` (${channelCode})` : "";

  if (label === "Bounced")
    return ["The email bounced" + suffix, plain || error?.replace("The email bounced. ", "")];
  if (label === "Suppressed")
    return [suppressionReasonLabels[message.error?.message?.match(/list \((\w+)/)?.[1]] ?? error, error];
  if (label === "Missed")
    return attempt
      ? [describeResponse(attempt, message), plain, "The endpoint was then disabled"]
      : ["", "It was not sent because the endpoint was disabled"];

  if (!attempt)
    return [error, isPending(message) && explainTrailingCause(message.hold_cause ?? "").plain];
  // If the provider accepted the message, its later report matters more than that response.
  if (attempt.outcome === "sent" && hasFailed(message))
    return [(error ?? label).replace(/\.?$/, suffix)];

  const isErrorOfAttempt = channelCode === attempt.channel_code;
  return [
    describeResponse(attempt, message),
    plain,
    attempt.outcome !== "sent" && !(plain && isErrorOfAttempt) && error,
  ];
}

/**
 * outcomeOf returns the class and text of a message's tag (kind, label), two notes for a table
 * (response, detail), and the content of the banner on its page (answer, reason, quote, next).
 * resendID is the copy to link to, and isResent means that no other copy is needed.
 * message.lifted, which the API does not have, may list the addresses that are no longer suppressed.
 */
export function outcomeOf(message) {
  if (isErased(message))
    return {
      kind: "",
      label: "Erased",
      answer: "This message was erased",
      reason: "Its recipient, content and outcome are no longer known.",
    };
  if (isUnusedFallback(message) && !message.maybe_sent) return outcomeOfUnusedFallback(message);
  if (isSimulated(message) && !message.no_endpoint_matched)
    return { ...outcomeOfSimulation(message), resendID: message.resend?.id };
  const hasDeliveries = isEvent(message) && message.status === "stored";
  return hasDeliveries ? outcomeOfEvent(message) : withResends(outcomeOfPair(message), message);
}

const outcomeOfUnusedFallback = (message) =>
  isPending(message)
    ? {
        kind: "",
        label: "Scheduled",
        answer: "This fallback has not been needed so far",
        next: `Unless the first message arrives, it is sent by ${formatToSecond(message.scheduled_at)}.`,
      }
    : { kind: "", label: "Not used", answer: "This fallback was not used" };

/** fallbackInUse returns a message's fallback if that is in use, and the first has not arrived. */
export const fallbackInUse = ({ fallback_message: fallback, status }) =>
  fallback && !isUnusedFallback(fallback) && !["delivered", "read"].includes(status)
    ? fallback
    : undefined;

/** outcomeOfPair lets a fallback that is in use answer for its first message. */
function outcomeOfPair(first, outcomeOfFallback = outcomeOf) {
  const own = outcomeOfMessage(first),
    fallback = fallbackInUse(first);
  if (!fallback) return own;

  const outcome = outcomeOfFallback(fallback),
    [noun, label] = [channelNoun(fallback), outcome.label.toLowerCase()],
    delay = isPending(first) ? "could not be sent yet" : "was not confirmed in time",
    cause = hasFailed(first) ? "did not arrive" : delay,
    ending = outcome.kind === "ok" ? `${label} by ${noun}` : `${noun} ${label}`,
    answer = `${channelLabels[first.channel]} ${cause}; ${isPending(fallback) ? "trying " + noun : ending}`;
  return {
    ...outcome,
    kind: isPending(fallback) ? "warn" : outcome.kind,
    answer,
    response: answer,
    reason: own.reason,
    quote: own.quote,
    next: outcome.next && `${capitalize(noun)}: ${outcome.next}`,
  };
}

const nounOf = (message) => (isEvent(message) ? "event" : "message");

function outcomeOfSimulation(message) {
  const { status, error } = message.delivery_summary?.worst ?? message,
    result = fallbackInUse(message) ? outcomeOfPair(message, outcomeOfMessage).answer : status,
    detail = "Simulated status: " + result;
  return {
    kind: "",
    label: "Simulated",
    // Only development mode gives a text. Its user knows that nothing is sent.
    ...(message.text ? { response: capitalize(result) } : { response: "Nothing was sent", detail }),
    answer: `This ${nounOf(message)} was simulated, and nothing was sent`,
    reason: sentences(
      message.test
        ? "It was submitted with a test key"
        : "Its channel had no provider, and channels.capture was on",
      detail,
    ),
    quote: error?.message,
  };
}

/** withResends tells a message's outcome together with that of its copies. */
function withResends(outcome, message) {
  const missed = missedRecipients(message),
    resends = missed.length ? missed.map((recipient) => recipient.resend) : [message.resend],
    latest = resends.find((resend) => resend?.outcome === "pending") ?? resends.find(Boolean),
    isResent = resends.every((resend) => resend && resend.outcome !== "failed");

  if (message.original_arrived && !isResent)
    return {
      ...outcome,
      kind: "",
      isResent: true,
      detail: "The original arrived",
      answer: "This copy did not arrive, but the original had",
    };
  if (outcome.kind === "ok" || !isResent) {
    const resend = message.resend ?? latest;
    if (!resend) return outcome;
    const note = resendNotes[resend.outcome];
    return { ...outcome, resendID: resend.id, detail: note, next: sentences(note, outcome.next) };
  }

  const isOnItsWay = latest.outcome === "pending",
    success = message.channel === "webhook" ? "arrived" : "was sent",
    result = isOnItsWay ? "is on its way" : success;
  return {
    ...outcome,
    kind: isOnItsWay ? "warn" : "ok",
    label: isOnItsWay ? "Resending" : "Resent",
    isResent,
    resendID: latest.id,
    detail: "The copy " + result,
    answer: `This message was resent${missed.length ? " to those who missed it" : ""}, and the copy ${result}`,
    reason: missed.length
      ? outcome.reason
      : sentences(outcome.response && "The original ended with: " + outcome.response),
    quote: "",
    next: "There is no need to resend it again.",
  };
}

function outcomeOfMessage(message) {
  const portal = ownStatus({ ...message, maybe_sent: false, final: !isPending(message) }),
    label = labelOf(message, portal.label),
    [kind, answer] = answers[label] ?? ["bad", "This message did not arrive"];

  const attempt = message.attempts?.findLast(isBounced) ?? actualAttempts(message).at(-1),
    [response, ...explanations] = explain(message, attempt, label),
    isOfAttempt = attempt && response === describeResponse(attempt, message),
    hold = !(attempt && portal.detail) && holdReasonLabels[message.hold_reason],
    detail = label === "Expired" && !attempt ? "" : portal.detail; // would repeat the response

  const mayHaveArrived =
    message.maybe_sent ||
    (label === "Retrying" && hasAttempt(message, "unknown")) ||
    // An address can be suppressed while a message to it is in flight.
    (label === "Suppressed" && attempt?.outcome === "sent");

  return {
    kind,
    label,
    response: response ?? portal.response,
    detail: mayHaveArrived ? "May have arrived" : hold ? "Waiting for " + hold : detail,
    answer: mayHaveArrived ? "This message may have arrived" : answer,
    reason: sentences(
      label !== "Sent" && (isOfAttempt ? "Last attempt: " + response : response),
      ...explanations,
      ...(message.left_out ?? []).map(
        (r) => `${r.address ?? "A recipient"} (${r.status}): ${explainError(r.error, message)}`,
      ),
    ),
    quote: attempt && kind !== "ok" ? quoteOf(attempt) : "",
    next: describeNextStep(message, label),
  };
}

// The tag's class for each key of delivery_summary.counts, worst first.
const summaryKinds = {
  failed: "bad",
  retrying: "warn",
  pending: "",
  canceled: "",
  erased: "",
  delivered: "ok",
};

/** outcomeOfEvent is green only if all of the event's deliveries are known to have arrived. */
function outcomeOfEvent(event) {
  if (event.no_endpoint_matched)
    return {
      kind: "warn",
      label: "No endpoint subscribed",
      answer: "This event was not sent to anyone",
      reason: `When it was created, the account had no endpoint that subscribed to ${event.type}.`,
      next: "An endpoint that subscribes now receives only new events.",
    };
  if (!event.delivery_summary)
    return { kind: "", label: "See deliveries", answer: "Each delivery has its own outcome" };

  const { counts, partial, worst } = event.delivery_summary,
    name = Object.keys(summaryKinds).find((key) => counts[key]),
    total = sumValues(counts),
    share = (count = 0) => `${formatCount(count)} of ${formatCount(total)}${partial ? "+" : ""}`,
    outcome = outcomeOf(worst);
  return {
    ...outcome,
    resendID: total === 1 ? outcome.resendID : undefined,
    kind: partial && name === "delivered" ? "" : summaryKinds[name],
    label: total === 1 && !partial ? outcome.label : `${share(counts[name])} ${name}`,
    answer:
      total === 1
        ? outcome.answer.replace("message", name === "erased" ? "event’s delivery" : "event")
        : `This event has reached ${share(counts.delivered)} endpoints`,
    next: sentences(
      counts.failed
        ? "A failed delivery is not retried automatically. To resend it, open it below"
        : outcome.next,
      failedDeliveries(event).some(endedWithEndpointDisabled) &&
        "A disabled endpoint must be enabled first",
    ),
  };
}

/** arrivalEntry returns the timeline entry for the latest of an event's successful deliveries. */
function arrivalEntry({ deliveries = [] }) {
  const times = deliveries
    .filter(({ status }) => status === "delivered")
    .map(({ attempts }) => attempts?.at(-1)?.at);
  const title = "Delivered to " + pluralize(times.length, "endpoint", "endpoints");
  return { at: times.sort().at(-1), title, kind: "ok" };
}

/** attemptEntries returns one timeline entry for each run of attempts with the same result. */
function attemptEntries(message) {
  const runs = [];
  for (const attempt of actualAttempts(message)) {
    const title = describeResponse(attempt, message),
      plain = explainAttempt(attempt, message, attempt.cause ?? attempt.channel_code),
      run = runs.at(-1);
    // The quotes cannot be compared: they may have a request ID, and old attempts lose theirs.
    if (run?.title === title && (!run.plain || !plain || run.plain === plain))
      Object.assign(run, { plain: plain || run.plain }).attempts.push(attempt);
    else runs.push({ title, plain, attempts: [attempt] });
  }

  return runs.map(({ title, plain, attempts }, i) => {
    const [first, last] = [attempts[0], attempts.at(-1)];
    const numbers =
      first === last
        ? `Attempt ${last.n}, ${formatDuration(last.duration_ms / 1000)}`
        : `${pluralize(attempts.length, "attempt", "attempts")} since ${formatToSecond(first.at)}`;
    return {
      at: last.at,
      title,
      detail: sentences(
        numbers,
        i === 0 && first.n > 1 && `${formatCount(first.n - 1)} more before that, no longer stored`,
        plain,
      ),
      quote: attempts.map(quoteOf).findLast(Boolean),
      kind: last.outcome === "sent" && !isBounced(last) ? "ok" : "bad",
    };
  });
}

// A timeline tells only of the message itself.
const withoutOtherMessages = {
  fallback_message: undefined,
  resend: undefined,
  original_arrived: false,
};

/** timelineEntries returns the past and upcoming steps of a message, for renderTimeline. */
export function timelineEntries(message) {
  const { kind, label } = outcomeOf({ ...message, ...withoutOtherMessages }),
    isRetryDue = isPending(message) && message.next_attempt_at !== message.scheduled_at;
  const results = [
    ...attemptEntries(message),
    { at: !message.attempts && message.sent_at, title: "Sent", kind: "ok" },
    { at: message.delivered_at, title: "Delivered", kind: "ok" },
    arrivalEntry(message),
    { at: message.read_at, title: "Read", kind: "ok" },
    { at: message.failed_at, title: label, detail: message.error?.message, kind },
  ];

  return [
    { at: message.accepted_at, title: message.resend_of ? "Resend requested" : "Created" },
    { at: message.stored_at, title: "Stored" },
    ...scheduleEntries(message),
    ...(isSimulated(message) ? attemptEntries(message).map((e) => ({ ...e, kind })) : results),
    { at: isRetryDue && message.next_attempt_at, title: "Next attempt", kind: "upcoming" },
  ].filter((entry) => entry.at);
}
