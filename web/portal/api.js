// The link's key, and the requests that are made with it.

const v1 = new URL("../../../v1", import.meta.url).href;
const patience = 45_000; // ms; a test event waits for the customer's server

/**
 * currentKey takes the key out of the address, where it could be seen or bookmarked. The tab's
 * history keeps it, so it survives a reload, and other tabs and frames never get it.
 */
export function currentKey() {
  if (location.hash.length > 1) {
    history.replaceState({ key: location.hash.slice(1) }, "", location.pathname);
  }
  return history.state?.key ?? "";
}

export const key = currentKey();

/** news has the events "ended", when the key opens nothing any more, and "changed". */
export const news = new EventTarget();
export const changed = (detail) => news.dispatchEvent(new CustomEvent("changed", { detail }));

/** Refusal is a request that has failed. Its message is for the customer. */
export class Refusal extends Error {
  constructor(status, problem = {}, retryAfter = 0) {
    super(wordsFor(status, problem));
    Object.assign(this, { status, code: problem.code, fields: problem.errors ?? [], retryAfter });
  }
}

function wordsFor(status, problem) {
  if (status === 0) return "There is no connection. Check your network, and try again.";
  if (status === 429) return "Your account has reached a limit. Try again later.";
  if (status >= 500) return "Something went wrong on our side. Try again in a moment.";
  if (problem.code === "not_resendable") return "It is still on its way, or is too old to be sent.";
  return problem.detail ?? `The request was refused (${status}).`;
}

/** ask sends one request and returns its JSON, or throws a Refusal. */
export async function ask(method, path, body) {
  let answer, text;
  try {
    answer = await fetch(v1 + path, {
      method,
      cache: "no-store",
      redirect: "error",
      signal: AbortSignal.timeout(patience),
      headers: { Authorization: "Bearer " + key, "Content-Type": "application/json" },
      body: method === "GET" ? undefined : JSON.stringify(body ?? {}),
    });
    text = await answer.text();
  } catch {
    throw new Refusal(0);
  }
  if (answer.ok) return text ? JSON.parse(text) : {};
  let problem;
  try {
    problem = JSON.parse(text);
  } catch {
    /* it is a proxy's page */
  }
  const refusal = new Refusal(answer.status, problem, Number(answer.headers.get("Retry-After")));
  if (answer.status === 401 || refusal.code === "suspended") {
    news.dispatchEvent(new CustomEvent("ended", { detail: refusal.code }));
  }
  throw refusal;
}

/** deliveriesOf returns a page of an endpoint's deliveries, the newest first. */
export const deliveriesOf = (id, limit, cursor = "") =>
  ask("GET", "/messages?" + new URLSearchParams({ endpoint: id, limit, cursor }));

let types;
/** catalogue returns the types of events that the platform offers. */
export async function catalogue() {
  types ??= (await ask("GET", "/event-types")).data;
  return types;
}
