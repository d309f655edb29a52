// The portal's client for the public API. It authenticates with the API key from the portal link.

const apiBaseURL = new URL("../../../v1", import.meta.url).href;
const requestTimeoutMs = 45_000; // long, because sending a test event waits for the customer's server

/**
 * readAPIKey returns the portal link's API key, or "". It moves the key from the URL fragment,
 * where it could be seen or bookmarked, into history.state. There the key survives a reload, but is
 * not available to other tabs or frames.
 */
export function readAPIKey() {
  if (location.hash.length > 1) {
    history.replaceState({ key: location.hash.slice(1) }, "", location.pathname);
  }
  return history.state?.key ?? "";
}

export const apiKey = readAPIKey();

/**
 * appEvents dispatches "sessionended" when the API key stops working, with the problem code as its
 * detail, and "changed" when the current view is out of date.
 */
export const appEvents = new EventTarget();

/** notifyChanged makes the portal refresh the current view or, if url is given, navigate to it. */
export const notifyChanged = (url) =>
  appEvents.dispatchEvent(new CustomEvent("changed", { detail: url }));

/**
 * APIError is a failed request, with a message that is suitable for customers. status is 0 if there
 * was no response, and retryAfter is in seconds.
 */
export class APIError extends Error {
  constructor(status, problem = {}, retryAfter = 0) {
    super(errorMessageFor(status, problem));
    Object.assign(this, {
      status,
      code: problem.code,
      fieldErrors: problem.errors ?? [],
      retryAfter,
    });
  }
}

function errorMessageFor(status, problem) {
  if (status === 0) return "Could not connect. Check your network and try again.";
  if (status === 429 && problem.detail?.includes("retried too often")) return problem.detail;
  if (status === 429) return "Your account has reached a usage limit. Try again later.";
  if (status >= 500) return "Something went wrong on our side. Try again in a moment.";
  if (problem.code === "not_resendable" && !problem.detail?.includes("disabled"))
    return "This event cannot be resent because it is still pending or is too old.";
  return problem.detail ?? `The request failed with status ${status}.`;
}

// The last change whose outcome is unknown: {request, key, startedAt}.
let unconfirmedChange;
const retryWindowMs = 10 * 60_000; // after this time, the same action counts as a new change

/**
 * idempotencyKeyFor returns the Idempotency-Key for a change. If the customer repeats an action
 * whose response was lost, the key is the same, so that the server applies the change only once.
 */
function idempotencyKeyFor(request) {
  const isRetry =
    unconfirmedChange?.request === request &&
    Date.now() - unconfirmedChange.startedAt < retryWindowMs;
  if (!isRetry) {
    // crypto.randomUUID is not available on a page that is served over plain HTTP.
    const random = crypto.getRandomValues(new Uint32Array(4)).join("-");
    const key = `${Date.now()}-portal-${random}`; // the time makes the key cheap to index
    unconfirmedChange = { request, key, startedAt: Date.now() };
  }
  return unconfirmedChange.key;
}

/**
 * request sends a request to a path below /v1 and returns the parsed response, or throws APIError.
 * signal aborts the request, and reviver is passed to JSON.parse.
 */
export async function request(method, path, fields, { signal, reviver } = {}) {
  const isChange = method !== "GET",
    body = isChange ? JSON.stringify(fields ?? {}) : undefined,
    headers = { Authorization: "Bearer " + apiKey, "Content-Type": "application/json" };
  if (isChange) headers["Idempotency-Key"] = idempotencyKeyFor(`${method} ${path} ${body}`);

  let response, text;
  try {
    response = await fetch(apiBaseURL + path, {
      method,
      cache: "no-store",
      redirect: "error",
      signal: AbortSignal.any([AbortSignal.timeout(requestTimeoutMs), signal ?? []].flat()),
      headers,
      body,
    });
    text = await response.text();
  } catch {
    throw new APIError(0);
  }

  if (isChange && response.ok) unconfirmedChange = undefined;
  if (response.ok) return text ? JSON.parse(text, reviver) : {};

  let problem;
  try {
    problem = JSON.parse(text);
  } catch {
    // The body is not JSON, for example because it is a proxy's error page.
  }
  const error = new APIError(response.status, problem, Number(response.headers.get("Retry-After")));
  if (response.status === 401 || error.code === "suspended") {
    appEvents.dispatchEvent(new CustomEvent("sessionended", { detail: error.code }));
  }
  throw error;
}

/** fetchHealth returns an endpoint's latest attempt, and counts its waiting and failed events. */
export const fetchHealth = (endpointID, parameters = {}) =>
  request("GET", `/endpoints/${endpointID}/health?` + new URLSearchParams(parameters));

/** keepNumbers makes JSON.stringify write numbers as they were parsed, where the browser can. */
const keepNumbers = (_, value, context) =>
  (typeof value === "number" && JSON.rawJSON?.(context.source)) || value;

let cachedEventTypes;

/** fetchEventTypes returns the catalog of event types that customers can subscribe to. */
export async function fetchEventTypes() {
  cachedEventTypes ??= (await request("GET", "/event-types", {}, { reviver: keepNumbers })).data;
  return cachedEventTypes;
}
