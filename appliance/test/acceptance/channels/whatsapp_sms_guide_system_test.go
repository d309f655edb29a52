//go:build system

package channels

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// TestWhatsAppAndSMSGuide configures a node as whatsapp.md and sms.md say, and runs the pages'
// commands. It then plays the vendors, at the URLs that the pages tell the reader to enter.
func TestWhatsAppAndSMSGuide(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	page, dir := acceptance.ReadManualPages(t, "whatsapp.md", "sms.md"), t.TempDir()
	for _, name := range regexp.MustCompile(`secret_\w+`).FindAllString(page, -1) {
		must(t, "write a secret", os.WriteFile(filepath.Join(dir, name), []byte(acceptance.ReplySecret), 0o600))
	}

	var node atomic.Pointer[appliancetest.Node]
	vendor := &acceptance.TenantVendor{Requests: map[string][]acceptance.TenantRequest{}}
	routes := http.NewServeMux()
	routes.Handle("/", vendor)
	// The requests and the response are those in Meta's "Webhook Overrides".
	var override atomic.Pointer[map[string]string]
	routes.HandleFunc("POST /v23.0/WABA_ID/subscribed_apps", func(w http.ResponseWriter, r *http.Request) {
		var fields map[string]string
		_ = json.NewDecoder(r.Body).Decode(&fields) // a request without a body removes the override
		override.Store(&fields)
		_, _ = io.WriteString(w, `{"success":true}`)
	})
	// The vendors report the delivery of what the pages' commands send.
	var commandsDone atomic.Bool
	sendAndReport := func(w http.ResponseWriter, r *http.Request) {
		vendor.ServeHTTP(w, r)
		requests := vendor.RequestsWith(acceptance.ReplySecret)
		if commandsDone.Load() {
			return
		}
		for _, sent := range requests {
			if strings.HasPrefix(sent.Reference, acceptance.SMSPublicURL) {
				acceptance.PostForm(node.Load(), sent.Reference, url.Values{"MessageStatus": {"delivered"}})
			} else {
				status := sent.WhatsAppStatus("delivered", 0)
				postToNumber(node.Load(), acceptance.ReplySecret, sent.From, "statuses", status)
			}
		}
	}
	routes.HandleFunc("POST /v23.0/106540352242922/messages", sendAndReport)
	routes.HandleFunc("POST /sms", sendAndReport)
	server, receiver := httptest.NewServer(routes), appliancetest.NewWebhookReceiver(t)
	defer server.Close()

	localize := strings.NewReplacer("providers:\n", "", "http:\n  public_url: https://HOST\n", "",
		"/run/credentials/forebay.service", dir,
		"channel: whatsapp", "channel: whatsapp\n    base_url: "+server.URL,
		"    preset:", "    url: "+server.URL+"/sms\n    allow_cidrs: [127.0.0.1/32]\n    preset:")
	settings := "http: {public_url: " + acceptance.SMSPublicURL + "}\n" +
		"channels: {webhook: {allow_http: true, allow_cidrs: [127.0.0.1/32]}}\nproviders:\n"
	script := ""
	for _, block := range regexp.MustCompile("(?s)```(\\w*)\n(.*?)```").FindAllStringSubmatch(page, -1) {
		switch block[1] {
		case "json": // submitted by TestDeliveryExamplesInManual and TestProviderExamplesInManual
		case "sh":
			script += block[2]
		default:
			settings += localize.Replace(block[2])
		}
	}
	n, _ := appliancetest.StartWithoutFileWatch(t, settings)
	node.Store(n)

	// The reader already has a platform key, and repeats "provider show" for Vonage.
	script = `forebay() { "$BINARY" "$@"; }
		KEY=$(forebay key create --platform --prefix clinic- --plan basic --callback-url ` + receiver.URL + `/clinic-7)
		forebay provider show vonage
		` + strings.NewReplacer("https://HOST", n.URL, "https://graph.facebook.com", server.URL,
		"https://app.example.org/callbacks", receiver.URL+"/acme", "curl ", "curl --fail-with-body ",
		"VERIFY_TOKEN", acceptance.ReplySecret,
		"NUMBER_ID", "7", "ACCESS_TOKEN", "TOKEN-7").Replace(script) + `printf '\nkey=%s' "$KEY"`
	cmd := exec.CommandContext(t.Context(), "bash", "-ec", script)
	cmd.Env = append(os.Environ(), "BINARY="+appliancetest.BinaryPath(t), "FOREBAY_DATA_DIR="+n.DataDir())
	cmd.Env = append(cmd.Env, "FOREBAY_URL="+n.URL, "FOREBAY_KEY="+n.APIKey)
	printed, err := cmd.CombinedOutput()
	output, platformKey, _ := strings.Cut(string(printed), "\nkey=")
	must(t, "run the commands:\n"+output, err)
	if !regexp.MustCompile(`(?s)status +delivered\n.*status +delivered\n`).MatchString(output) {
		t.Errorf("the provider tests do not print their statuses:\n%s", output)
	}
	receipts := regexp.MustCompile(`"id":"([0-9a-f-]{36})"`).FindAllStringSubmatch(output, -1)
	if len(receipts) != 2 {
		t.Fatalf("want one accepted message for each page:\n%s", output)
	}
	for _, receipt := range receipts {
		n.WaitForStatus(receipt[1], "delivered")
	}
	commandsDone.Store(true)

	// enteredURL completes a URL on the page with the token that a command has printed.
	enteredURL := func(pageProvider, provider string) string {
		t.Helper()
		onPage := regexp.MustCompile("`https://HOST/hooks/http/" + pageProvider + "/reply-…(.*?)`").
			FindStringSubmatch(page)
		replyURL := regexp.MustCompile(acceptance.SMSPublicURL + "/hooks/http/" + provider + `/reply-[^\s"]+`).
			FindString(output)
		if onPage == nil || replyURL == "" {
			t.Fatalf("the page or the output lacks the reply URL of %s", provider)
		}
		return replyURL + onPage[1]
	}
	metaPath := strings.TrimPrefix((*override.Load())["override_callback_uri"], n.URL)
	verification := url.Values{"hub.mode": {"subscribe"}, "hub.challenge": {"1158201444"},
		"hub.verify_token": {(*override.Load())["verify_token"]}}
	if status, body := n.RequestWithoutDefaultHeaders("GET", metaPath+"?"+verification.Encode(),
		""); body != "1158201444" {
		t.Errorf("Meta's verification request got %d %s", status, body)
	}

	clinic := *n
	clinic.APIKey = platformKey
	for _, channel := range []string{"whatsapp", "sms"} {
		body := fmt.Sprintf(`{"channel":%q,"to":%q,"body":"Tomorrow at 9."}`, channel, acceptance.Patient)
		if status, r := clinic.Submit(body, "Forebay-Account", "clinic-7"); status != http.StatusAccepted {
			t.Fatalf("%s: got %d %+v", body, status, r)
		}
		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": channel, "to": acceptance.Patient, "body": "Hello"}),
			"sent")
	}
	appliancetest.Eventually(t, time.Minute, "the customer's own credentials are used", func() bool {
		return len(vendor.RequestsWith("TOKEN-7")) == 1 && len(vendor.RequestsWith("AUTH_TOKEN")) == 1
	})
	sms := vendor.RequestsWith("AUTH_TOKEN")[0]
	acceptance.PostForm(n, sms.Reference, url.Values{"MessageSid": {sms.ProviderID}, "MessageStatus": {"delivered"}})
	postToNumber(n, acceptance.ReplySecret, "106540352242922", "messages", whatsAppText("in.1", "By WhatsApp", ""))
	postToNumber(n, acceptance.ReplySecret, "7", "messages", whatsAppText("in.2", "By WhatsApp", ""))
	postSMSReply(n, enteredURL("sms", "sms"), "By Twilio")
	postSMSReply(n, enteredURL("sms", "own-sms"), "By Twilio")
	acceptance.PostForm(n, enteredURL("vonage", "vonage"),
		url.Values{"messageId": {"0A1"}, "msisdn": {acceptance.Patient[1:]}, "text": {"By Vonage"}})
	for path, wanted := range map[string][]string{
		"/acme":     {"By WhatsApp", "By Twilio", "By Vonage"},
		"/clinic-7": {"By WhatsApp", "By Twilio", "message.delivered"},
	} {
		for _, want := range wanted {
			appliancetest.Eventually(t, time.Minute, path+" gets "+want, func() bool {
				return slices.ContainsFunc(receiver.AcceptedBodies(path), func(body string) bool {
					return strings.Contains(body, want)
				})
			})
		}
	}
}
