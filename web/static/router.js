// Client-side routing between the status view and the messages view. Both views are in one
// document, so switching between them keeps the live feed and the chart history.
import { $, setAttr } from "./dom.js";

const viewIDForPath = (path) => (path.endsWith("/messages") ? "messages-view" : "status-view");

/** Router shows the view that matches the URL, and calls onNavigate after each navigation. */
export class Router {
  constructor(onNavigate) {
    this.onNavigate = onNavigate;
    addEventListener("popstate", () => this.showCurrentView());
    document.addEventListener("click", (event) => {
      const link = event.target.closest?.("a[data-view][href]");
      // Leave clicks that open a new tab or window to the browser.
      if (!link || event.ctrlKey || event.metaKey || event.shiftKey || event.button !== 0) return;
      event.preventDefault();
      this.navigate(link.getAttribute("href"));
      $("main").focus();
      scrollTo(0, 0);
    });
  }

  navigate(url) {
    if (new URL(url, location).href !== location.href) history.pushState(null, "", url);
    this.showCurrentView();
  }

  get isStatusView() {
    return viewIDForPath(location.pathname) === "status-view";
  }

  showCurrentView() {
    const viewID = viewIDForPath(location.pathname);
    for (const id of ["status-view", "messages-view"]) setAttr($(id), "hidden", id !== viewID);
    for (const link of document.querySelectorAll("nav a"))
      setAttr(link, "aria-current", viewIDForPath(link.pathname) === viewID ? "page" : false);
    this.onNavigate();
  }
}
