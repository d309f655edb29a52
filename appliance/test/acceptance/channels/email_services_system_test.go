//go:build system

package channels

import (
	"os/exec"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

// Forebay must accept a request exactly if the vendor's own package does. Neither package can sign,
// and Postmark has no signatures.
func TestEmailSignaturesAgreeWithVendorsSDKs(t *testing.T) {
	t.Parallel()
	node := testenv.RequireProgram(t, "node")
	f := startEmailServiceFixture(t)
	const prelude = `const [, key, payload, ...pairs] = process.argv;
		const header = name => pairs[pairs.indexOf(name) + 1];`
	for source, vendor := range map[string]struct{ key, script string }{
		"resend": {fakes.ResendSecret, `const {Resend} = require("resend");
			const headers = {id: header("svix-id"), timestamp: header("svix-timestamp"),
				signature: header("svix-signature")};
			try {
				new Resend("re_1").webhooks.verify({payload, headers, webhookSecret: key});
				console.log("valid");
			} catch (err) { console.log(err.message); }`},
		"sendgrid": {fakes.SendGridKey(), `const sdk = require("@sendgrid/eventwebhook");
			const hook = new sdk.EventWebhook(), names = sdk.EventWebhookHeader;
			console.log(hook.verifySignature(hook.convertPublicKeyToECDSA(key), payload,
				header(names.SIGNATURE()), header(names.TIMESTAMP())) ? "valid" : "invalid");`},
	} {
		to := source + "@example.org"
		_, signed := f.send(hardBounceEvents[source], to)
		header := emailServiceHeaders[source](time.Now(), signed)
		for _, body := range []string{signed + " ", signed} {
			args := append([]string{"-e", prelude + vendor.script, vendor.key, body}, header...)
			cmd := exec.CommandContext(t.Context(), node, args...)
			cmd.Dir = "../../../../bin/clients" // make test-system installs the packages there
			verdict, err := cmd.CombinedOutput()
			must(t, "run the package: "+string(verdict), err)
			code, want := f.post(body, header), body == signed
			isValid, suppressed := string(verdict) == "valid\n", isSuppressed(f.Node, to)
			if isValid != want || (code == 200) != want || suppressed != want {
				t.Errorf("%s, authentic = %t: the package says %q; got %d, suppressed = %t",
					source, want, verdict, code, suppressed)
			}
		}
	}
}
