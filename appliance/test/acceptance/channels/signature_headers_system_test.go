//go:build system

package channels

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
)

// verifySchemesScript prints, for each signedWebhook on stdin, the schemes that accept it.
// Shopify's check follows https://shopify.dev/docs/apps/build/webhooks/subscribe/https.
const verifySchemesScript = `
import { createHmac } from "node:crypto";
import { json } from "node:stream/consumers";
import { verify } from "@octokit/webhooks-methods";
import { Webhook } from "standardwebhooks";
import Stripe from "stripe";

for (const { Body, Headers, Text, Secret } of await json(process.stdin)) {
  const schemes = {
    github: () => verify(Text, Body, Headers["x-hub-signature-256"]),
    stripe: () => Stripe.webhooks.constructEvent(Body, Headers["stripe-signature"], Text),
    shopify: () =>
      createHmac("sha256", Text).update(Body).digest("base64") === Headers["x-shopify-hmac-sha256"],
    standard: () => new Webhook(Secret).verify(Body, Headers),
  };
  const accepted = [];
  for (const [name, check] of Object.entries(schemes)) {
    if (await Promise.resolve().then(check).catch(() => false)) accepted.push(name);
  }
  console.log(accepted.join(" "));
}`

// signedWebhook is a received request, and the two forms of the secret to verify it with.
type signedWebhook struct {
	Body, Text, Secret string
	Headers            map[string]string
}

func TestManualsSignatureHeadersAgreeWithVendorsSDKs(t *testing.T) {
	t.Parallel()
	node := testenv.RequireProgram(t, "node")
	example := strings.Split(acceptance.ReadManualPages(t, "moving.md"), "```\n")[1]
	n, _ := appliancetest.StartWithoutFileWatch(t,
		example+"    allow_http: true\n    allow_cidrs: [127.0.0.0/8]\n")
	received := make(chan signedWebhook, 100)
	receiver := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		headers := map[string]string{}
		for name := range r.Header {
			headers[strings.ToLower(name)] = r.Header.Get(name)
		}
		received <- signedWebhook{Body: string(body), Headers: headers}
	}))
	t.Cleanup(receiver.Close)
	send := func(to string) signedWebhook {
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": to, "type": "push",
			"body": "{ \"name\": \"Zoë <b>\" }\n"})
		n.WaitForStatus(id, "delivered")
		w := <-received
		if w.Headers["x-github-delivery"] != id || w.Headers["x-github-event"] != "push" {
			t.Errorf("message %s has the headers %q", id, w.Headers)
		}
		return w
	}
	var webhooks []signedWebhook
	var want string
	expect := func(w signedWebhook, text, secret, schemes string) {
		w.Text, w.Secret = text, secret
		webhooks, want = append(webhooks, w), want+schemes+"\n"
	}

	const all = "github stripe shopify standard"
	for i, text := range []string{
		"", "shört", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", strings.Repeat("k", 65),
	} {
		fields := map[string]any{"url": fmt.Sprint(receiver.URL, "/", i)}
		if text != "" {
			fields["secret_text"] = text
		}
		id := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](n, "POST", "", fields).ID
		first := callSecretAPI(n, "GET", "/"+id+"/secret", nil)
		if text == "" {
			text = first.SecretText
		}
		w := send(id)
		expect(w, text, first.Secret, all)
		w.Body += " "
		expect(w, text, first.Secret, "")

		second := callSecretAPI(n, "POST", "/"+id+"/secret/rotate", nil)
		w = send(id)
		expect(w, text, first.Secret, "stripe standard")
		expect(w, second.SecretText, second.Secret, all)

		third := callSecretAPI(n, "POST", "/"+id+"/secret/rotate", nil)
		w = send(id)
		expect(w, text, first.Secret, "")
		expect(w, third.SecretText, third.Secret, all)
	}

	input, err := json.Marshal(webhooks)
	must(t, "encode the webhooks", err)
	cmd := exec.CommandContext(t.Context(), node, "--input-type=module", "-e", verifySchemesScript)
	cmd.Dir = "../../../../bin/clients" // make test-system installs the packages there
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), t.Output()
	if got, err := cmd.Output(); err != nil || string(got) != want {
		t.Errorf("got %v and the schemes\n%s\nwant\n%s", err, got, want)
	}
}
