// How endpoints and deliveries are doing, in the words of a customer.
import { plural, took } from "../static/words.js";

const format = (options) => {
  const f = new Intl.DateTimeFormat([], { day: "numeric", month: "short", ...options });
  return (t) => f.format(new Date(t)).replaceAll(" ", "\u00a0"); // it stays on one line
};
export const minute = format({ hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
export const second = format({
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

const secondsUntil = (t) => (new Date(t) - Date.now()) / 1000;
const ago = (t) =>
  secondsUntil(t) > -60 ? "just now" : took(Math.max(120, -secondsUntil(t))) + " ago";
const soon = (t) => (secondsUntil(t) < 10 ? "in a moment" : "in " + took(secondsUntil(t)));

const statuses = {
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

/** answerOf names an answer. code is a status, or else says why there was none. */
function answerOf(code) {
  if (/^\d+$/.test(code)) return `${code} ${statuses[code] ?? ""}`.trim();
  return (
    { invalid_recipient: "Not a public address", unknown: "No answer" }[code] ?? "No connection"
  );
}

/** codeOf returns the code of an attempt or a test, with the error that came of it. */
export const codeOf = (attempt, error) =>
  attempt.channel_code ?? (attempt.outcome === "unknown" ? "unknown" : (error?.code ?? ""));

export const answerTo = (attempt, error) => answerOf(codeOf(attempt, error));

/** adviceFor says where to look after an answer that was not a success. */
export function adviceFor(code) {
  if (code === "401" || code === "403")
    return "Check that the address needs no login, and that your server has the current signing secret.";
  if (code === "404" || code === "405" || code === "410")
    return "Check the path of the address, and that it takes POST requests.";
  if (/^3/.test(code)) return "Redirects are not followed. Use the address that this one leads to.";
  if (/^\d/.test(code))
    return "Your server’s log should say why. Any answer from 200 to 299 counts as a success.";
  if (code === "invalid_recipient")
    return "The address must lead to a server on the public internet.";
  if (code === "unknown")
    return "Your server took the request, but did not answer in time. Answer first, and do the work afterwards.";
  return "Check the name in the address, that your server is running, and that its certificate is valid.";
}

const skipped = (d) => d.error?.code === "endpoint_disabled";
const unreachable = (d) => d.hold_reason === "breaker_open";

/** callsOf returns the attempts of a delivery in which the endpoint was called. */
export const callsOf = (d) => (d.attempts ?? []).slice(0, skipped(d) ? -1 : undefined);

/** standingOf says how a delivery stands: in a word, in a few, and in a sentence. */
export function standingOf(d) {
  const calls = callsOf(d),
    last = calls.at(-1);
  const answer = last ? answerTo(last, d.error) : "";
  const tries = last?.n > 1 ? plural(last.n, "attempt", "attempts") : "";
  const is = (kind, label, more, sentence) => ({ kind, label, answer, more, sentence });
  if (d.status === "delivered" || d.status === "sent")
    return is("ok", "Delivered", tries, "Your server has received this event.");
  if (d.status === "canceled")
    return is("", "Canceled", "", "This event was withdrawn before it was delivered.");
  if (skipped(d))
    return is(
      "",
      "Missed",
      "The endpoint was off",
      "This event was not sent, because the endpoint was switched off.",
    );
  if (d.final)
    return is(
      "bad",
      "Failed",
      tries,
      "This event could not be delivered, and is not tried again by itself.",
    );
  const next = d.next_attempt_at ? "next try " + soon(d.next_attempt_at) : "";
  if (last || unreachable(d)) {
    const more = [tries, next].filter(Boolean).join(", ").replace(/^n/, "N");
    return {
      ...is(
        "warn",
        "Retrying",
        more,
        "This event has not arrived yet. It is tried again by itself.",
      ),
      answer: answer || answerOf(""),
    };
  }
  return is(
    "",
    d.status === "scheduled" ? "Scheduled" : "On its way",
    next.replace("next try", "Is sent"),
    "This event has not been sent yet.",
  );
}

/**
 * failureOf returns since when an endpoint fails and what it has last answered, or undefined. The
 * endpoint itself says so only after ten minutes, so its latest deliveries count, too.
 */
function failureOf(e, deliveries) {
  const calls = deliveries
    .flatMap((d) => [
      ...callsOf(d)
        .filter((a) => a.at >= e.updated_at && a.outcome !== "throttled")
        .map((a) => ({
          at: a.at,
          ok: a.outcome === "sent",
          code: codeOf(a, d.error),
          said: a.response,
        })),
      ...(unreachable(d) ? [{ at: d.accepted_at, code: "" }] : []),
    ])
    .sort((a, b) => a.at.localeCompare(b.at));
  const failed = calls.slice(calls.findLastIndex((c) => c.ok) + 1);
  if (failed.length === 0 && !e.since) return undefined;
  const last = failed.at(-1) ?? { code: e.last_response ?? "" };
  return { since: e.since ?? failed[0].at, code: last.code, said: last.said };
}

const whyOff = {
  account: "It was switched off on",
  operator: "We switched it off on",
  gone: "It answered 410 Gone, which asks us to stop, so we switched it off on",
  failed: "It had failed for days, so we switched it off on",
};

/**
 * healthOf says how an endpoint is doing: with a label and a line for the list and, if something
 * is wrong, with a problem. deliveries are its latest, if they are known.
 */
export function healthOf(e, deliveries) {
  const failure = failureOf(e, deliveries ?? []);
  if (e.state === "disabled") {
    const wanted = e.reason === "account";
    const advice =
      e.reason === "operator"
        ? "Contact our support to have it switched on again."
        : "Events are listed below, but not sent. You can resend them when you switch it on.";
    const answer = failure && !wanted ? ` Its last answer was: ${answerOf(failure.code)}.` : "";
    const text = `${whyOff[e.reason]} ${minute(e.disabled_at)}.${e.reason === "gone" ? "" : answer}`;
    return {
      kind: wanted ? "" : "bad",
      label: "Switched off",
      line: "Since " + minute(e.disabled_at),
      problem: { title: "This endpoint is switched off", text, advice },
    };
  }
  if (failure) {
    const since = minute(failure.since),
      answer = answerOf(failure.code);
    return {
      kind: "bad",
      label: "Failing",
      line: `Since ${since}\n${answer}`,
      problem: {
        title: "Deliveries have been failing since " + since,
        text: `The last attempt: ${answer}.`,
        said: failure.said,
        advice:
          adviceFor(failure.code) +
          " We keep trying. After five days of failures, the endpoint is switched off.",
      },
    };
  }
  const arrived = (deliveries ?? [])
    .map((d) => d.delivered_at ?? "")
    .sort()
    .at(-1);
  const line = arrived
    ? "Last delivery " + ago(arrived)
    : deliveries?.length === 0
      ? "No events yet"
      : "";
  return { kind: "ok", label: "Active", line };
}
