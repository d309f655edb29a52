// An endpoint's signing secret, and sample code that verifies signatures with the Standard Webhooks
// libraries.
import {
  $,
  copyToClipboard,
  el,
  setAttr,
  setText,
  confirmAction,
  showToast,
} from "../static/dom.js";
import { request } from "./api.js";
import { highlightSyntax, onClick } from "./components.js";
import { formatToMinute } from "./status.js";

const gracePeriodMs = 24 * 3600_000; // message.RotationGracePeriod

let secretPath; // the API path of the current endpoint's secret
let revealedSecret; // undefined while the secret is masked
// Whether webhooks are also signed in the platform's own scheme, which uses the key as text.
const usesSecretText = !$("secret-text-detail").hidden;

/** resetSecret switches to another endpoint and masks the secret, which is fetched only on demand. */
export function resetSecret(endpointID) {
  secretPath = `/endpoints/${endpointID}/secret`;
  renderSecret(undefined);
}

/** refreshSecret fetches the secret again if it is shown, because it may have been rotated. */
export async function refreshSecret() {
  if (revealedSecret) await fetchSecret();
}

function renderSecret(secret) {
  revealedSecret = secret;
  setText($("secret"), secret?.secret ?? "whsec_" + "•".repeat(20));
  setAttr($("secret"), "aria-hidden", secret ? false : "true");
  setText($("secret-show"), secret ? "Hide" : "Show");
  setAttr($("secret-show"), "aria-label", secret ? "Hide the secret" : "Show the secret");
  const previousStillValid = new Date(secret?.previous_until) > Date.now();
  setText(
    $("secret-note"),
    previousStillValid
      ? `The previous secret remains valid until ${formatToMinute(secret.previous_until)}.`
      : "Keep this secret private, and store it only on your server.",
  );
  renderSecretText(secret, previousStillValid);
}

function renderSecretText(secret, previousStillValid) {
  setText($("secret-text"), secret ? (secret.secret_text ?? "Not available") : "•".repeat(26));
  setAttr($("secret-text"), "aria-hidden", secret ? false : "true");
  let note =
    "Use this form if your server verifies our own signature header, not webhook-signature.";
  if (secret && !secret.secret_text) {
    note = "This secret works, but cannot be shown as text. Rotate it to get one that can.";
  } else if (previousStillValid) {
    note += " That header may already use only the new secret.";
  }
  setText($("secret-text-note"), note);
}

/**
 * revealSecret sends a request and shows the secret in the response, unless the customer has opened
 * another endpoint in the meantime.
 */
async function revealSecret(method, pathSuffix = "") {
  const requestedPath = secretPath,
    secret = await request(method, requestedPath + pathSuffix);
  if (requestedPath === secretPath) renderSecret(secret);
}

onClick("secret-show", () => (revealedSecret ? renderSecret(undefined) : revealSecret("GET")));

/** fetchSecret returns the current secret, which another tab may have rotated, and updates the page. */
async function fetchSecret() {
  const shown = revealedSecret,
    secret = await request("GET", secretPath);
  if (shown && revealedSecret === shown) renderSecret(secret);
  return secret;
}

onClick("secret-copy", async () => copyToClipboard((await fetchSecret()).secret, "Secret"));
onClick("secret-text-copy", async () => {
  const text = (await fetchSecret()).secret_text;
  await (text ? copyToClipboard(text, "Secret") : revealSecret("GET"));
});
onClick("secret-rotate", async () => {
  const path = secretPath,
    { previous_until: until } = await fetchSecret();
  if (path !== secretPath) return;

  const warning =
    new Date(until) > Date.now()
      ? `The secret was already rotated on ${formatToMinute(new Date(until) - gracePeriodMs)}. The one from before that stops working now, so if your server still uses it, it rejects all events. `
      : "";
  const text = usesSecretText
    ? "Update your server with the new secret right away. Until then, it may reject events, " +
      "which we will retry."
    : "For the next 24 hours, events are signed with both the current and the new secret. Update your server to use the new secret within that time.";
  if (!(await confirmAction("Rotate the signing secret?", warning + text, "Rotate secret"))) return;
  await revealSecret("POST", "/rotate");
  showToast("Signing secret rotated.");
});
onClick("verify-link", () => {
  $("verify-title").scrollIntoView();
  $("verify-title").focus();
});

const codeSamples = {
  "Node.js": `// npm install standardwebhooks express
import express from "express";
import { Webhook } from "standardwebhooks";

const webhook = new Webhook(process.env.WEBHOOK_SECRET);
const app = express();

// Verify the signature against the raw request body, before parsing it.
app.post("/webhooks", express.raw({ type: "*/*", limit: "1mb" }), (req, res) => {
  try {
    const event = webhook.verify(req.body, req.headers);
    // Read the type from the verified body. Use the ID to detect duplicates.
    console.log(req.get("webhook-id"), event.type, event.data);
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
        # Verify the signature against the raw request body.
        event = webhook.verify(request.get_data(), dict(request.headers))
    except WebhookVerificationError:
        return "", 401
    # Read the type from the verified body. Use the ID to detect duplicates.
    print(request.headers["webhook-id"], event["type"], event["data"])
    return "", 204

app.run(port=3000)
`,
  Go: `// go get github.com/standard-webhooks/standard-webhooks/libraries/go
package main

import (
	"encoding/json"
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
		// Verify the signature against the raw request body.
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, 1<<20))
		if err != nil || webhook.Verify(body, r.Header) != nil {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}
		var event struct {
			Type string
			Data json.RawMessage
		}
		if json.Unmarshal(body, &event) != nil {
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		// Read the type from the verified body. Use the ID to detect duplicates.
		log.Printf("%s %s %s", r.Header.Get("webhook-id"), event.Type, event.Data)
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
  # Verify the signature against the raw request body.
  body = request.body.read
  webhook.verify(body, signed)
  event = JSON.parse(body)
  # Read the type from the verified body. Use the ID to detect duplicates.
  puts signed["webhook-id"], event["type"], event["data"]
  204
rescue StandardWebhooks::WebhookVerificationError
  401
end
`,
};

const selectedSample = () => codeSamples[$("languages").querySelector(":checked").value];
const renderSample = () => $("code").replaceChildren(...highlightSyntax(selectedSample()));

$("languages").append(
  ...Object.keys(codeSamples).map((language, i) =>
    el(
      "label",
      {},
      el("input", {
        type: "radio",
        name: "language",
        value: language,
        checked: i === 0,
        onchange: renderSample,
      }),
      language,
    ),
  ),
);
renderSample();
onClick("code-copy", () => copyToClipboard(selectedSample(), "Code"));
