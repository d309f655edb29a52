// The live feed: the node sends its status once per second as server-sent events. EventSource
// reconnects automatically when a connection closes. It does not notice a host that disappears
// without closing the connection, so a timer also checks the age of the last status.

import { basePath } from "./dom.js";

// How long the feed may be silent before the connection counts as delayed, counts as lost, and is
// replaced. Under resource pressure, the node sends a status only every 5 seconds.
const delayedAfterMs = 3500;
const lostAfterMs = 8000;
const reconnectAfterMs = 15000;
// The wait after a response that is not an event stream, such as a proxy's 502 during a restart.
const retryDelayMs = 2000;

/**
 * Feed calls onOpen when it connects, onError when the stream fails, onStatus with each status, and
 * onConnectionState with "live", "delayed" or "lost" and the age of the last status in seconds.
 */
export class Feed {
  constructor({ onStatus, onConnectionState, onOpen, onError }) {
    Object.assign(this, {
      onStatus,
      onConnectionState,
      onOpen,
      onError,
      connectionState: "",
      lastStatusAt: 0,
    });
  }

  /** start connects with the browser's current credentials, and keeps the feed connected. */
  start() {
    this.connect();
    if (this.timer) return;
    this.timer = setInterval(() => this.checkConnection(), 500);
    addEventListener("online", () => this.connect());
    document.addEventListener("visibilitychange", () => {
      if (!document.hidden) this.checkConnection();
    });
  }

  connect() {
    this.source?.close();
    this.openedAt = Date.now();
    this.retryAt = Infinity;
    this.source = new EventSource(basePath + "events");

    this.source.addEventListener("open", () => this.onOpen());
    this.source.addEventListener("error", () => {
      // Unlike silence, an error shows that the stream has ended, so there is no need to wait.
      this.setConnectionState("lost");
      this.onError();
      // EventSource gives up permanently after a response that is not an event stream.
      if (this.source.readyState === EventSource.CLOSED) this.retryAt = Date.now() + retryDelayMs;
    });

    this.source.addEventListener("message", (event) => {
      let status;
      try {
        status = JSON.parse(event.data);
      } catch {
        return;
      }
      this.lastStatusAt = Date.now();
      this.setConnectionState("live");
      this.onStatus(status);
    });
  }

  /** statusAge is the age of the last status in seconds, or undefined before the first status. */
  get statusAge() {
    return this.lastStatusAt ? (Date.now() - this.lastStatusAt) / 1000 : undefined;
  }

  checkConnection() {
    const silenceMs = Date.now() - (this.lastStatusAt || this.openedAt);
    if (silenceMs > lostAfterMs) this.setConnectionState("lost");
    else if (silenceMs > delayedAfterMs && this.connectionState === "live")
      this.setConnectionState("delayed");
    else this.setConnectionState(this.connectionState || "delayed");
    if (
      Date.now() > this.retryAt ||
      (silenceMs > reconnectAfterMs && Date.now() - this.openedAt > reconnectAfterMs)
    )
      this.connect();
  }

  setConnectionState(state) {
    this.connectionState = state;
    this.onConnectionState(state, this.statusAge);
  }
}
