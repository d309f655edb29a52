// What an operator does from the page. Whoever has shown a token has a session, which the browser
// keeps where no script can read it. Operations are named by their routes in the appliance's table,
// which also says which of them the operator's role may use.
import { $, mark, root, say, sure, toast } from "./dom.js";

/** authorization shows the token; with a name beside it, so that the history says who it was and not only "token". */
function authorization(token, name) {
  if (!name) return "Bearer " + token;
  return "Basic " + btoa(String.fromCharCode(...new TextEncoder().encode(name + ":" + token)));
}

/** call sends one request and returns its JSON, or throws an Error with the refusal's words. */
async function call(method, path, body, shown) {
  let answer;
  try {
    answer = await fetch(root + path, {
      method, cache: "no-store", redirect: "error",
      headers: { ...(shown ? { Authorization: shown } : {}), ...(body ? { "Content-Type": "application/json" } : {}) },
      body: body ? JSON.stringify(body) : undefined,
    });
  } catch {
    throw new Error("The appliance does not answer.");
  }
  const text = await answer.text();
  let value;
  try { value = text ? JSON.parse(text) : {}; } catch { value = {}; }
  if (answer.ok) return value;
  const refused = new Error(value.detail || reasons(value.rejected) || value.title || `The appliance answers ${answer.status}.`);
  refused.status = answer.status;
  throw refused;
}

/** reasons says what is wrong with a configuration, the first three things of it. */
function reasons(rejected) {
  const said = (rejected ?? []).slice(0, 3).map((p) => [p.key, p.reason].filter(Boolean).join(" "));
  return said.join("; ") + (rejected?.length > 3 ? `; and ${rejected.length - 3} more` : "");
}

/** cameOf says what a rollback to a version has done: also what it could not do yet. */
function cameOf(version, answer) {
  const waits = (answer.needs_restart ?? []).map((k) => k.key).join(", ");
  return [
    answer.outcome === "unchanged" ? `Nothing to change: the running configuration is the same as version ${version}.` : `Configuration ${version} is running again, as version ${answer.version}.`,
    waits ? `These need a restart: ${waits}.` : "",
    answer.detail ? answer.detail[0].toUpperCase() + answer.detail.slice(1) + "." : "",
  ].filter(Boolean).join(" ");
}

/** forcing has the route, and the words of the question, for each position of a breaker. */
const forcing = {
  open: ["POST /breakers/:breaker/open", (name) => [`Pause ${name}?`, "Nothing is sent to it until you set it back to automatic. Its messages wait.", "Pause"]],
  close: ["POST /breakers/:breaker/close", (name) => [`Never pause ${name}?`, "Every message is sent, even if the service keeps failing, until you set it back to automatic.", "Never pause"]],
  auto: ["POST /breakers/:breaker/auto", (name) => [`Send to ${name} now?`, "What waits is sent at once. After repeated failures it is paused automatically.", "Send at once"]],
};

export class Admin {
  constructor(onChange) {
    this.onChange = onChange;
    for (const id of ["login", "login-messages"]) $(id).addEventListener("click", () => (this.loggedIn ? this.logOut() : this.ask()));
    $("login-cancel").addEventListener("click", () => $("login-dialog").close());
    $("login-form").addEventListener("submit", (e) => { e.preventDefault(); this.logIn($("token").value.trim(), $("name").value.replaceAll(":", " ").trim()); });
    $("login-dialog").addEventListener("close", () => { $("token").value = ""; });
  }

  allowed = new Set(); // the routes that the operator may use; none while nobody is logged in

  get loggedIn() { return this.allowed.size > 0; }

  may(route) { return this.allowed.has(route); }

  /** offers says whether to show a button that asks for the login if there is none yet. */
  offers(route) { return !this.loggedIn || this.may(route); }

  mayForce() { return Object.values(forcing).some(([route]) => this.may(route)); }

  /** resume finds out whether this browser has a session. */
  async resume() {
    const answer = await call("GET", "login").catch(() => ({}));
    if (answer.admin) await this.enter().catch(() => {}); // the operator can log in anew
  }

  /** enter finds out what the operator may do who has a session. */
  async enter() {
    this.changed((await this.call("GET /operations")).data);
  }

  /** call asks for an operation; path has the values for its route. Who is not known any more is logged out. */
  async call(route, { path = [], query, body } = {}) {
    const [method, pattern] = route.split(" "), values = [...path];
    const filled = pattern.replace(/[:*]\w+/g, () => encodeURIComponent(values.shift()));
    try {
      return await call(method, "admin/v1" + filled + (query ? "?" + new URLSearchParams(query) : ""), body);
    } catch (e) {
      if (e.status === 401) this.changed([]);
      throw e;
    }
  }

  ask() {
    say($("login-wrong"), "");
    $("login-dialog").showModal();
    $("token").focus();
  }

  async logIn(text, who) {
    try {
      await call("POST", "login", undefined, authorization(text, who));
      await this.enter();
    } catch (e) {
      say($("login-wrong"), e.status === 401 ? "That is not a token." : e.message);
      $("token").select();
      return;
    }
    $("login-dialog").close();
  }

  async logOut() {
    await call("DELETE", "login").catch(() => {});
    this.changed([]);
  }

  changed(routes) {
    this.allowed = new Set(routes);
    say($("login"), this.loggedIn ? "Log out" : "Log in");
    this.onChange();
  }

  /** act does one change, after the operator has said yes, and says what came of it. */
  async act(title, text, verb, route, given, done) {
    if (!this.loggedIn) { this.ask(); return false; }
    if (!(await sure(title, text, verb))) return false;
    try {
      const answer = await this.call(route, given);
      toast(typeof done === "function" ? done(answer) : done);
      return true;
    } catch (e) {
      toast("Not done: " + e.message);
      return false;
    }
  }

  force(name, verb) {
    const [route, question] = forcing[verb];
    return this.act(...question(name), route, { path: [name] }, "Done; all nodes follow.");
  }

  tryNow(receiver) {
    return this.act(`Try ${receiver.host} now?`, "What waits for it is sent at once. If it still fails, the messages wait again.", "Try now",
      "POST /receivers/:receiver/retry", { path: [receiver.name] },
      (answer) => (answer.unreachable_nodes ? "It is being tried, but not by all nodes: " + answer.unreachable_nodes.join("; ") : "It is being tried."));
  }

  /** offer makes a button do what an alert asks for, or hides it if this page cannot do that. */
  offer(button, alert) {
    const text = { breaker_open: "Try now", channel_stopped: "Try now", breaker_forced: "Set to automatic" }[alert?.name];
    mark(button, "hidden", !text || !this.offers(forcing.auto[0]));
    say(button, text);
    mark(button, "aria-label", text && `${text}: ${alert.subject}`);
    button.onclick = () => this.force(alert.subject, "auto");
  }

  rollback(version) {
    return this.act(`Go back to configuration ${version}?`, "It is validated, then applied as a new version. You will be told which keys need a restart.", "Go back", "POST /config/rollback", { body: { version } }, (answer) => cameOf(version, answer));
  }
}
