// The status page's client for the admin API. Logging in exchanges a token for an HttpOnly session
// cookie, which scripts cannot read. Operations are identified by their routes in the server's table
// of operations, and GET /operations lists the routes that the operator's role may use.
import { $, setAttr, basePath, setText, setVisible, confirmAction, showToast } from "./dom.js";

const unusualCharacter = /[^ -~]/u;

/**
 * authorizationHeader returns the Authorization header for a token. If the operator entered a name,
 * it uses Basic authentication, so that the audit log records the name instead of only "token".
 * So it does for a token that a header cannot hold, which fetch would report as a network error.
 */
function authorizationHeader(token, name) {
  if (!name && !unusualCharacter.test(token)) return "Bearer " + token;
  return "Basic " + btoa(String.fromCharCode(...new TextEncoder().encode(name + ":" + token)));
}

/** describeInvalidToken points out what a word processor or a chat may have added to a token. */
function describeInvalidToken(token) {
  const [character] = token.match(unusualCharacter) ?? [];
  if (!character) return "Invalid token.";
  const code = character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0");
  return `Invalid token. It contains the character ${character} (U+${code}), so copy it again.`;
}

/**
 * fetchJSON sends a request and returns the parsed response. On failure it throws an Error with a
 * message for the operator and, if there was a response, the HTTP status in error.status.
 */
async function fetchJSON(method, path, body, { authorization, signal } = {}) {
  let response;
  try {
    response = await fetch(basePath + path, {
      method,
      signal,
      cache: "no-store",
      redirect: "error",
      headers: {
        "Forebay-Page": "1", // shows that the request is from this origin; see checkCrossOrigin
        ...(authorization ? { Authorization: authorization } : {}),
        ...(body ? { "Content-Type": "application/json" } : {}),
      },
      body: body ? JSON.stringify(body) : undefined,
    });
  } catch {
    throw new Error("The node is not responding.");
  }

  const text = await response.text();
  let result;
  try {
    result = text ? JSON.parse(text) : {};
  } catch {
    result = {};
  }
  if (response.status === 202) return { ...result, isOutcomeOpen: true };
  if (response.ok) return result;

  const error = new Error(
    result.detail ||
      describeConfigProblems(result.rejected) ||
      result.title ||
      `The server responded with status ${response.status}.`,
  );
  error.status = response.status;
  error.code = result.code;
  throw error;
}

/** describeConfigProblems lists the first three reasons why a configuration was rejected. */
function describeConfigProblems(problems) {
  const descriptions = (problems ?? [])
    .slice(0, 3)
    .map((problem) => [problem.key, problem.reason].filter(Boolean).join(" "));
  return (
    descriptions.join("; ") + (problems?.length > 3 ? `; and ${problems.length - 3} more` : "")
  );
}

/** describeRollback summarizes the result of a rollback, including keys that need a restart. */
function describeRollback(version, result) {
  const restartKeys = (result.needs_restart ?? []).map((change) => change.key).join(", ");
  return [
    result.outcome === "unchanged"
      ? `Nothing changed: the running configuration is the same as version ${version}.`
      : `Rolled back to version ${version}, which is now running as version ${result.version}.`,
    restartKeys ? `These keys need a restart: ${restartKeys}.` : "",
    result.detail ? result.detail[0].toUpperCase() + result.detail.slice(1) + "." : "",
  ]
    .filter(Boolean)
    .join(" ");
}

/**
 * breakerActions maps each circuit breaker action to its route and to a function that returns the
 * title, text and button label of the confirmation dialog.
 */
const breakerActions = {
  open: [
    "POST /breakers/:breaker/open",
    (name) => [
      `Force the circuit breaker for ${name} open?`,
      "No requests are sent. Messages stay queued until you set the breaker back to automatic.",
      "Force open",
    ],
  ],
  close: [
    "POST /breakers/:breaker/close",
    (name) => [
      `Force the circuit breaker for ${name} closed?`,
      "Messages are sent even if requests keep failing, until you set the breaker back to automatic.",
      "Force closed",
    ],
  ],
  auto: [
    "POST /breakers/:breaker/auto",
    (name) => [
      `Send to ${name} now?`,
      "Queued messages are sent immediately. The circuit breaker opens automatically after repeated failures.",
      "Send now",
    ],
  ],
};

/**
 * fetchLoginState returns {required, logged_in, admin}, or undefined if there is no response. If
 * the node would accept no token on this connection, the field refusal says why.
 */
function fetchLoginState() {
  return fetchJSON("GET", "login", undefined, { signal: AbortSignal.timeout(8000) }).catch(
    (error) => {
      if (error.code === "forbidden") return { required: true, refusal: error.message };
      // A proxy rejects this request when its own login has ended.
      return [401, 403].includes(error.status) ? { required: true } : undefined;
    },
  );
}

/** reloadPage discards everything that the page has loaded, so that no view has to clear itself. */
export function reloadPage() {
  document.body.hidden = true;
  location.reload();
}

/**
 * AdminClient manages the operator's session. It calls onAccess when the page may start to load
 * data, and after each login. When that access ends, it reloads the page.
 */
export class AdminClient {
  constructor(onAccess) {
    this.onAccess = onAccess;
    $("login").addEventListener("click", () =>
      this.loginState.logged_in ? this.logOut() : this.openLoginDialog(),
    );
    for (const id of ["login-accounts", "login-messages"])
      $(id).addEventListener("click", () => this.openLoginDialog());
    this.otherTabs.addEventListener("message", () => this.reloadIfAccessEnded());

    $("login-cancel").addEventListener("click", () => $("login-dialog").close());
    $("login-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.logIn($("token").value.trim(), $("name").value.replaceAll(":", " ").trim());
    });
    $("login-dialog").addEventListener("close", () => {
      $("token").value = "";
    });
  }

  loginState = {};
  allowedRoutes = new Set(); // empty while logged out, and for the role metrics
  otherTabs = new BroadcastChannel("logout");

  get loggedIn() {
    return this.allowedRoutes.size > 0;
  }

  isAllowed(route) {
    return this.allowedRoutes.has(route);
  }

  /**
   * shouldShowButton reports whether to show the button for a route. The button is also shown while
   * logged out, and then opens the login dialog.
   */
  shouldShowButton(route) {
    return (!this.loggedIn && !this.loginState.logged_in) || this.isAllowed(route);
  }

  /** describeNoAccess says why the page does not show something, such as "the accounts". */
  describeNoAccess(subject) {
    return this.loginState.logged_in
      ? `Your role cannot view ${subject}.`
      : `Log in to view ${subject}.`;
  }

  canForceBreakers() {
    return Object.values(breakerActions).some(([route]) => this.isAllowed(route));
  }

  /** loadSession shows what the browser's credentials allow, which may be only the login form. */
  async loadSession() {
    const state = (await fetchLoginState()) ?? {};
    const routes = state.admin ? await this.request("GET /operations").catch(() => ({})) : {};
    this.loginState = state;
    this.allowedRoutes = new Set(routes.data);
    setText($("login"), state.logged_in ? "Log out" : "Log in");
    for (const view of ["accounts", "messages"]) {
      $(view + "-login-hint").firstChild.textContent = this.describeNoAccess("the " + view) + " ";
      setVisible("login-" + view, !state.logged_in);
    }
    document.body.classList.toggle("login-required", Boolean(state.required));
    if (state.refusal) {
      for (const part of $("login-form").querySelectorAll(".fields, .buttons")) part.hidden = true;
      setText($("login-error"), `You cannot log in here: ${state.refusal}.`);
    }
    if (!state.required) this.onAccess();
    else if (!$("login-dialog").open) $("login-dialog").show();
  }

  /** reloadIfAccessEnded asks the node for the login state, and returns that state. */
  async reloadIfAccessEnded() {
    const before = this.loginState,
      state = await fetchLoginState();
    if (state && !state.logged_in && (before.logged_in || (state.required && !before.required)))
      reloadPage();
    return state;
  }

  /**
   * request calls an admin operation. path holds the values of the route's parameters, in order.
   * A 401 response logs the operator out.
   */
  async request(route, { path = [], query, body, signal } = {}) {
    const [method, pattern] = route.split(" "),
      params = [...path];
    const expandedPath = pattern.replace(/[:*]\w+/g, () => encodeURIComponent(params.shift()));
    // URLSearchParams writes a space as "+", which the server would first read as a plus sign.
    const search = query ? `?${new URLSearchParams(query)}`.replaceAll("+", "%20") : "";
    try {
      return await fetchJSON(method, "admin/v1" + expandedPath + search, body, { signal });
    } catch (error) {
      if (error.status === 401) this.reloadIfAccessEnded();
      throw error;
    }
  }

  openLoginDialog() {
    setText($("login-error"), "");
    $("login-dialog").showModal();
    $("token").focus();
  }

  async logIn(token, name) {
    try {
      const authorization = authorizationHeader(token, name);
      await fetchJSON("POST", "login", undefined, { authorization });
      await this.loadSession();
      if (!this.loginState.logged_in)
        throw new Error("The session was lost. Allow cookies, and connect to a single node.");
    } catch (error) {
      const text = error.status === 401 ? describeInvalidToken(token) : error.message;
      setText($("login-error"), text);
      $("token").select();
      return;
    }
    $("login-dialog").close();
  }

  async logOut() {
    // Only the resulting state counts, because a proxy may handle this request or add a token.
    await fetchJSON("DELETE", "login").catch(() => {});
    this.otherTabs.postMessage("");
    const state = await this.reloadIfAccessEnded();
    if (!state) showToast("You may still be logged in, because the node is not responding.");
    else if (state.logged_in)
      showToast("You are still logged in. If you use single sign-on, log out there.");
  }

  /**
   * confirmAndRequest asks for confirmation, calls an admin operation and shows the result in a
   * toast. successMessage is a string or a function of the response. It returns true on success.
   */
  async confirmAndRequest(title, text, buttonLabel, route, options, successMessage) {
    if (!this.loggedIn) {
      this.openLoginDialog();
      return false;
    }
    if (!(await confirmAction(title, text, buttonLabel))) return false;
    try {
      const result = await this.request(route, options);
      showToast(typeof successMessage === "function" ? successMessage(result) : successMessage);
      return true;
    } catch (error) {
      showToast("Failed: " + error.message);
      return false;
    }
  }

  /** setBreaker applies an action from breakerActions to the named circuit breaker. */
  setBreaker(name, action) {
    const [route, dialogTexts] = breakerActions[action];
    return this.confirmAndRequest(
      ...dialogTexts(name),
      route,
      { path: [name] },
      "Circuit breaker updated. The change applies to all nodes.",
    );
  }

  retryReceiver(receiver) {
    return this.confirmAndRequest(
      `Retry ${receiver.host} now?`,
      "Its queued messages are sent immediately. If the receiver is still failing, they stay queued.",
      "Retry now",
      "POST /receivers/:receiver/retry",
      { path: [receiver.name] },
      (result) =>
        result.unreachable_nodes
          ? "Retry started, but some nodes are unreachable: " + result.unreachable_nodes.join("; ")
          : "Retry started.",
    );
  }

  /** bindAlertButton makes a button run an alert's remediation, or hides it if the page cannot. */
  bindAlertButton(button, alert) {
    const label = {
      channel_stopped: "Retry now",
      breaker_forced: "Set to automatic",
    }[alert?.name];
    setAttr(button, "hidden", !label || !this.shouldShowButton(breakerActions.auto[0]));
    setText(button, label);
    setAttr(button, "aria-label", label && `${label}: ${alert.subject}`);
    button.onclick = () => this.setBreaker(alert.subject, "auto");
  }

  rollBackConfig(version) {
    return this.confirmAndRequest(
      `Roll back to configuration version ${version}?`,
      "The configuration is validated and then applied as a new version. The result lists any keys that need a restart.",
      "Roll back",
      "POST /config/rollback",
      { body: { version } },
      (result) => describeRollback(version, result),
    );
  }
}
