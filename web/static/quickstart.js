// The quickstart box of a new node: it shows how to send a first message, and then its progress.
import { $, copyToClipboard, el, syncList, setAttr, setText } from "./dom.js";
import { hasAcceptedFewerThan } from "./health.js";
import { curlCommand } from "./messages.js";
import { sumValues, formatDuration } from "./format.js";

const hideAfterMessages = 10;

let commands = "";
$("quickstart-copy").addEventListener("click", () => copyToClipboard(commands, "Command"));

export function renderQuickstart(status, apiURL) {
  const noMessages = status.wal.last_seq === 0;
  const visible =
    hasAcceptedFewerThan(status, hideAfterMessages) &&
    status.health !== "unready" &&
    !status.draining;
  setAttr($("quickstart-section"), "hidden", !visible);
  if (!visible) return;
  const target = status.dev_key ? { type: "demo.hello" } : { to: "https://hooks.example.org/" };
  const sendCommand = curlCommand(
    apiURL,
    { channel: "webhook", ...target, payload: { order: 1042 } },
    status.dev_key,
  );
  commands = status.dev_key
    ? sendCommand
    : "forebay account create acme --plan premium\nFOREBAY_KEY=$(forebay key create acme)\n" +
      sendCommand;
  setText(
    $("quickstart-text"),
    status.dev_key
      ? "A development account is ready. Run this command on the server to send an event to the built-in receiver:"
      : "Run these commands on the server to create an account and an API key, and to send a webhook. Replace hooks.example.org with a public HTTPS receiver of yours:",
  );
  setText($("quickstart-code"), commands);
  const stored = !noMessages && sumValues(status.wal.backlog) === 0 && status.store.up;
  // Outcomes are forgotten after an hour or a restart, so this step never shows as outstanding.
  const sent = stored && status.deliveries.total.last_hour.sent > 0;
  syncList(
    $("quickstart-steps"),
    [
      [
        "accepted",
        !noMessages,
        "Accepted" +
          (noMessages || !status.intake.latency.p99
            ? ""
            : ` and written to disk in ${formatDuration(status.intake.latency.p99)}`),
      ],
      ["stored", stored, stored ? "Saved in the store" : "Stored"],
      ...(sent ? [["sent", true, "Sent"]] : []),
    ],
    ([key]) => key,
    () => el("li"),
    (item, [, done, text]) => {
      item.className = done ? "done" : "";
      setText(item, text);
    },
  );
  setAttr($("quickstart-link"), "hidden", !stored);
  setText(
    $("quickstart-title"),
    noMessages
      ? "Send your first message"
      : `Your message was ${sent ? "sent" : stored ? "stored" : "accepted"}`,
  );
}
