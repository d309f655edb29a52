// An endpoint's secret, and servers that verify signatures with the libraries of Standard Webhooks.
import { $, copy, el, mark, say, sure, toast } from "../static/dom.js";
import { ask } from "./api.js";
import { coloured, onClick } from "./parts.js";
import { minute } from "./state.js";

let path; // of the secret
let shown; // the secret, while the customer wants to see it

/** showSecretOf turns to an endpoint. Its secret is fetched only when somebody asks for it. */
export function showSecretOf(id) {
  path = `/endpoints/${id}/secret`;
  draw(undefined);
}

function draw(secret) {
  shown = secret;
  say($("secret"), secret?.secret ?? "whsec_" + "•".repeat(20));
  mark($("secret"), "aria-hidden", secret ? false : "true");
  say($("secret-show"), secret ? "Hide" : "Show");
  mark($("secret-show"), "aria-label", secret ? "Hide the secret" : "Show the secret");
  const both = new Date(secret?.previous_until) > Date.now();
  say(
    $("secret-note"),
    both
      ? `The old secret works, too, until ${minute(secret.previous_until)}.`
      : "Keep it on your server only.",
  );
}

/** reveal shows the secret that a request returns, unless another endpoint is shown by then. */
async function reveal(method, more = "") {
  const asked = path,
    secret = await ask(method, asked + more);
  if (asked === path) draw(secret);
}

onClick("secret-show", () => (shown ? draw(undefined) : reveal("GET")));
onClick("secret-copy", async () => copy((shown ?? (await ask("GET", path))).secret, "The secret"));
onClick("secret-rotate", async () => {
  const text =
    "For 24 hours, events are signed with both the old secret and the new one. Put the new one on your server within that time.";
  if (!(await sure("Replace the signing secret?", text, "Replace secret"))) return;
  await reveal("POST", "/rotate");
  toast("The secret is replaced.");
});
onClick("to-verify", () => {
  $("verify-title").scrollIntoView();
  $("verify-title").focus();
});

const servers = {
  "Node.js": `// npm install standardwebhooks express
import express from "express";
import { Webhook } from "standardwebhooks";

const webhook = new Webhook(process.env.WEBHOOK_SECRET);
const app = express();

// The signature covers the body exactly as it arrives, so keep it raw.
app.post("/webhooks", express.raw({ type: "*/*", limit: "1mb" }), (req, res) => {
  try {
    const event = webhook.verify(req.body, req.headers);
    console.log(req.get("webhook-id"), event); // a repeated event has the same id
  } catch {
    return res.sendStatus(401);
  }
  res.sendStatus(204);
});

app.listen(3000);
`,
  Python: `# pip install standardwebhooks flask
import os
from flask import Flask, request
from standardwebhooks.webhooks import Webhook, WebhookVerificationError

webhook = Webhook(os.environ["WEBHOOK_SECRET"])
app = Flask(__name__)

@app.post("/webhooks")
def receive():
    try:
        # The signature covers the body exactly as it arrives.
        event = webhook.verify(request.get_data(), dict(request.headers))
    except WebhookVerificationError:
        return "", 401
    print(request.headers["webhook-id"], event)  # a repeated event has the same id
    return "", 204

app.run(port=3000)
`,
  Go: `// go get github.com/standard-webhooks/standard-webhooks/libraries/go
package main

import (
	"io"
	"log"
	"net/http"
	"os"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

func main() {
	webhook, err := standardwebhooks.NewWebhook(os.Getenv("WEBHOOK_SECRET"))
	if err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("POST /webhooks", func(w http.ResponseWriter, r *http.Request) {
		// The signature covers the body exactly as it arrives.
		event, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
		if err != nil || webhook.Verify(event, r.Header) != nil {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		log.Printf("%s %s", r.Header.Get("webhook-id"), event) // a repeated event has the same id
		w.WriteHeader(http.StatusNoContent)
	})
	log.Fatal(http.ListenAndServe(":3000", nil))
}
`,
  Ruby: `# gem install standardwebhooks sinatra rackup puma
require "sinatra"
require "standardwebhooks"

webhook = StandardWebhooks::Webhook.new(ENV.fetch("WEBHOOK_SECRET"))
set :port, 3000

post "/webhooks" do
  signed = %w[id timestamp signature].to_h do |name|
    ["webhook-#{name}", request.env["HTTP_WEBHOOK_#{name.upcase}"]]
  end
  # The signature covers the body exactly as it arrives.
  event = webhook.verify(request.body.read, signed)
  puts signed["webhook-id"], event # a repeated event has the same id
  204
rescue StandardWebhooks::WebhookVerificationError
  401
end
`,
};

const chosen = () => servers[$("languages").querySelector(":checked").value];
const drawCode = () => $("code").replaceChildren(...coloured(chosen()));

$("languages").append(
  ...Object.keys(servers).map((name, i) =>
    el(
      "label",
      {},
      el("input", {
        type: "radio",
        name: "language",
        value: name,
        checked: i === 0,
        onchange: drawCode,
      }),
      name,
    ),
  ),
);
drawCode();
onClick("code-copy", () => copy(chosen(), "The code"));
