// Entry point of the portal. It shows the view that the URL selects and refreshes it periodically.
import { $, setText, setVisible, showToast } from "../static/dom.js";
import { Latest } from "../static/latest.js";
import { APIError, readAPIKey, apiKey, appEvents } from "./api.js";
import * as catalogView from "./catalog.js";
import * as endpointView from "./endpoint.js";
import * as overviewView from "./overview.js";
import { platformName } from "./components.js";

const pollIntervalMs = 5000;

const refreshes = new Latest();
let renderedQuery; // the query string of the view that is on screen
let pollTimer;
let hasNavigated = false; // whether the customer has switched views since the page loaded
let sessionEnded = false;

function showSection(sectionID, title) {
  for (const id of ["loading", "session-ended", "overview", "endpoint", "event-catalog"])
    setVisible(id, id === sectionID);
  setVisible("footer", sectionID === "overview" || sectionID === "endpoint");
  document.title = [title, "Webhooks", platformName].filter(Boolean).join(" · ");
}

function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog[open]")) dialog.close();
}

/**
 * refresh loads and renders the current view, and schedules the next refresh. It passes the view's
 * load function an object with these members:
 *
 * - isNew is true if the view is not on screen yet.
 * - isCurrent() turns false when this refresh is superseded and must not render anymore.
 * - show(sectionID, headingID, title) reveals the view once it has content.
 *
 * After an error, it calls the view's clear function, which removes what may no longer be true.
 */
function refresh() {
  clearTimeout(pollTimer);
  if (sessionEnded) return;

  const query = location.search,
    endpointID = new URLSearchParams(query).get("endpoint"),
    page = endpointID ? endpointView : query === "?catalog" ? catalogView : overviewView,
    isNew = renderedQuery !== query;
  const show = (sectionID, headingID, title) => {
    showSection(sectionID, title);
    // Do not take the focus on the initial load: the portal may be embedded in another page.
    if (isNew && hasNavigated) $(headingID).focus({ preventScroll: true });
    renderedQuery = query;
  };

  refreshes.run(
    (signal) => page.load({ isNew, isCurrent: () => !signal.aborted, show }, endpointID),
    () => finishRefresh(""),
    (error) => {
      if (!(error instanceof APIError)) throw error;
      if (error.status === 404 && endpointID) {
        showToast("This endpoint no longer exists.");
        return navigate("./", "replaceState");
      }
      page.clear?.();
      return finishRefresh("This page could not be updated. Retrying automatically.");
    },
  );
}

function finishRefresh(errorMessage) {
  setText($("refresh-error"), errorMessage);
  setVisible("refresh-error", errorMessage);
  pollTimer = setTimeout(() => document.hidden || refresh(), pollIntervalMs);
}

function navigate(url, historyMethod = "pushState") {
  history[historyMethod]({ key: apiKey }, "", url);
  handleNavigation();
}

function handleNavigation() {
  // The key changes when an embedding page points its iframe at a new portal link.
  if (readAPIKey() !== apiKey) return location.reload();
  if (sessionEnded) return undefined;
  closeDialogs();
  showSection("loading");
  renderedQuery = undefined;
  hasNavigated = true;
  scrollTo(0, 0);
  return refresh();
}

/** endSession stops refreshing, clears the signing secret and replaces the view with a message. */
function endSession(title, text) {
  sessionEnded = true;
  refreshes.cancel();
  closeDialogs();
  setText($("secret"), "");
  setText($("session-ended-title"), title);
  setText($("session-ended-text"), text);
  setVisible("refresh-error", false);
  showSection("session-ended", title);
  if (document.hasFocus()) $("session-ended-title").focus();
}

const siteName = platformName || "the site you came from";

appEvents.addEventListener("changed", (event) =>
  event.detail ? navigate(event.detail) : refresh(),
);
appEvents.addEventListener("sessionended", (event) =>
  event.detail === "suspended"
    ? endSession(
        "Your account is suspended",
        "No events are being sent. Contact support for more information.",
      )
    : endSession(
        "This link has expired",
        `Links to this page are valid for a limited time. Open the page again from ${siteName}. Your endpoints are not affected.`,
      ),
);

addEventListener("popstate", handleNavigation);
document.addEventListener("visibilitychange", () => document.hidden || refresh());
document.addEventListener("click", (event) => {
  event.target.closest("[data-close]")?.closest("dialog").close();
  if (event.target.matches(".sheet")) event.target.close(); // a click on the side sheet's backdrop
  const link = event.target.closest("a[data-view]");
  if (!link) return;
  event.preventDefault(); // even for Ctrl+click, because a new tab would not have the API key
  navigate(link.href);
});

setText($("time-zone"), Intl.DateTimeFormat().resolvedOptions().timeZone.replaceAll("_", " "));
if (apiKey) refresh();
else
  endSession("An access link is required", `Sign in to ${siteName} and open this page from there.`);
