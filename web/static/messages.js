// The messages view: the search, or the page of the message that the URL names.
import { $, setText, setVisible } from "./dom.js";
import { MessagePage } from "./message-page.js";
import { MessageSearch } from "./message-search.js";

export class MessagesView {
  constructor(admin, router) {
    Object.assign(this, {
      admin,
      router,
      search: new MessageSearch(admin, router),
      page: new MessagePage(admin, router),
    });
  }

  /** show renders the search or the message that the URL selects, or a login hint if logged out. */
  show() {
    this.search.stop();
    this.page.stop();
    if (this.router.view !== "messages") return;

    const id = new URLSearchParams(location.search).get("id"),
      loggedIn = this.admin.loggedIn;
    setVisible("messages-login-hint", !loggedIn);
    setVisible("search-section", loggedIn && !id);
    setVisible("message-section", loggedIn && id);
    setText($("messages-title"), id ? "Message" : "Messages");
    setVisible("messages-header", !loggedIn || !id);
    if (!loggedIn) return;

    if (id) this.page.show(id);
    else this.search.show();
  }

  refreshIfChanged(status) {
    this.search.refreshIfChanged(status);
  }
}
