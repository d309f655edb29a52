//go:build system

package channels

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strconv"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
)

// comparableRequest holds the parts of a request that mean something to a vendor.
type comparableRequest struct {
	Method, URI, Authorization string
	Fields                     url.Values
}

// parseComparableRequest reads a form or a JSON object. Vonage's API description asks for a form, which
// the preset sends, but its package sends the same fields as JSON.
func parseComparableRequest(r *http.Request) (comparableRequest, error) {
	err := r.ParseForm()
	if err == nil && r.Header.Get("Content-Type") == "application/json" {
		var fields map[string]any
		decoder := json.NewDecoder(r.Body)
		decoder.UseNumber()
		err = decoder.Decode(&fields)
		for name, value := range fields {
			r.PostForm.Set(name, fmt.Sprint(value))
		}
	}
	return comparableRequest{r.Method, r.RequestURI, r.Header.Get("Authorization"), r.PostForm}, err
}

// vendorSDK describes a preset, and the npm package that its vendor publishes.
type vendorSDK struct {
	name, preset, username string
	// sendScript sends the message m to the server m.origin with the vendor's package.
	sendScript              string
	ttlField, callbackField string
	ttlUnit, maxTTL         time.Duration
}

const twilioSendScript = `
	const [accountSid, keySid] = m.username.split(":");
	const client = require("twilio")(keySid ?? accountSid, m.token, {accountSid});
	client.api.baseUrl = m.origin;
	client.messages.create({from: m.from, to: m.to, body: m.text, validityPeriod: m.ttl,
		...m.callback && {statusCallback: m.callback}});`

var vendorSDKs = []vendorSDK{{
	name: "twilio", preset: "twilio", username: twilioAccount,
	ttlField: "ValidityPeriod", ttlUnit: time.Second, maxTTL: 10 * time.Hour,
	callbackField: "StatusCallback", sendScript: twilioSendScript,
}, {
	name: "twilio with an API key", preset: "twilio", username: twilioAccount + ":SK0123",
	ttlField: "ValidityPeriod", ttlUnit: time.Second, maxTTL: 10 * time.Hour,
	callbackField: "StatusCallback", sendScript: twilioSendScript,
}, {
	name: "vonage", preset: "vonage", username: twilioAccount,
	ttlField: "ttl", ttlUnit: time.Millisecond, maxTTL: 7 * 24 * time.Hour, callbackField: "callback",
	sendScript: `
		const {SMS, TypeEnum} = require("@vonage/sms");
		const client = new SMS({apiKey: m.username, apiSecret: m.token}, {restHost: m.origin});
		client.send({from: m.from, to: m.to.slice(1), text: m.text, ttl: m.ttl,
			...m.unicode && {type: TypeEnum.UNICODE}, ...m.callback && {callback: m.callback}});`,
}}

// The vendors' packages decide the names of the fields, the path and the authentication. Both sides
// send to a local server; no vendor is contacted.
func TestPresetsSendSameRequestsAsVendorsSDKs(t *testing.T) {
	t.Parallel()
	node := testenv.RequireProgram(t, "node")
	modules, err := filepath.Abs("../../../../bin/clients/node_modules") // installed by make test-system
	must(t, "find the npm packages", err)
	for _, vendor := range vendorSDKs {
		t.Run(vendor.name, func(t *testing.T) {
			const from, to, token = "+15017122661", "+4915112345678", "hunter2"
			requests := make(chan comparableRequest, 10)
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				request, err := parseComparableRequest(r)
				if err != nil {
					t.Errorf("parse the request: %v", err)
				}
				requests <- request
				acceptance.RespondJSON(w, 200, `{"sid": "SM1", "message-count": "1", "messages": [{"status": "0"}]}`)
			}))
			defer server.Close()
			tokenFile := filepath.Join(t.TempDir(), "token")
			must(t, "write the token", os.WriteFile(tokenFile, []byte(token), 0o600))
			n, _ := appliancetest.StartWithoutFileWatch(t, fmt.Sprintf("http: {public_url: 'https://example.org'}\n"+
				"providers: {sms: {preset: %s, url: %q, allow_cidrs: [127.0.0.1/32], username: %s, token_file: %q, "+
				"from: %q, per_second: 100}}\n",
				vendor.preset, server.URL+presetPath(t, vendor.preset), vendor.username, tokenFile, from))
			_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"sms"}})
			must(t, "give the account its provider", err)

			for _, c := range []struct {
				text      string
				isUnicode bool
				ttl       time.Duration
			}{
				{"Smith & Sons: 50% off, 1+1=2\n#4711 für 5€", false, 5 * time.Minute},
				{"Kod dla Pawła: 4711 ✓ 🙂", true, 30 * 24 * time.Hour},
			} {
				start := time.Now()
				n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "sms", "to": to, "body": c.text,
					"ttl_seconds": c.ttl / time.Second}), "sent")
				ours := <-requests
				// These two values vary, so the package gets them from our request.
				ttl, _ := strconv.Atoi(ours.Fields.Get(vendor.ttlField))
				// If our request lacks the field, the requests differ.
				callback := cmp.Or(ours.Fields.Get(vendor.callbackField), "https://example.org/missing")
				lowest, highest := min(c.ttl-time.Since(start), vendor.maxTTL), min(c.ttl, vendor.maxTTL)
				if got := time.Duration(ttl) * vendor.ttlUnit; got < lowest || got > highest {
					t.Errorf("%s is %v, want %v to %v", vendor.ttlField, got, lowest, highest)
				}

				m, _ := json.Marshal(map[string]any{"origin": server.URL, "username": vendor.username,
					"token": token, "from": from, "to": to, "text": c.text, "unicode": c.isUnicode,
					"ttl": ttl, "callback": callback})
				sdk := exec.CommandContext(t.Context(), node, "-e", "const m = "+string(m)+";"+vendor.sendScript)
				sdk.Env = []string{"NODE_PATH=" + modules} // without the machine's proxy settings
				output, err := sdk.CombinedOutput()
				must(t, "run the vendor's package: "+string(output), err)
				if theirs := <-requests; !reflect.DeepEqual(ours, theirs) {
					t.Errorf("the requests differ:\nours   %+v\ntheirs %+v", ours, theirs)
				}
			}
		})
	}
}
