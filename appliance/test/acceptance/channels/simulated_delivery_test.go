package channels

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// useTestKey makes a test key the node's default key.
func useTestKey(t *testing.T, n *appliancetest.Node) {
	key, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{IsTest: true})
	must(t, "create a test key", err)
	n.APIKey = key.Secret
}

// outcomeOfSubmission returns the message's status and error code after a few seconds, or the HTTP
// status if the message is not accepted.
func outcomeOfSubmission(n *appliancetest.Node, fields string) string {
	status, text := n.Request(http.MethodPost, "/v1/messages", "{"+fields+"}")
	if status != http.StatusAccepted {
		return fmt.Sprint(status)
	}
	var accepted struct{ ID string }
	_ = json.Unmarshal([]byte(text), &accepted)
	time.Sleep(5 * time.Second)
	v := n.GetMessage(accepted.ID)
	return strings.TrimSpace(v.Status + " " + v.Error.Code)
}

func startWithProviderForEachChannel(t *testing.T) *appliancetest.Node {
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	sms := sim.NewServer(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	n, _ := appliancetest.StartWithoutFileWatch(t, fmt.Sprintf(`
channels:
  email: {enabled: true, host: %s, port: %d, tls: none, from: noreply@example.org}
  whatsapp: {enabled: true, phone_number_id: "1", access_token_file: %q, app_secret_file: %[3]q}
providers:
  sms: {channel: http, url: %q, allow_cidrs: [127.0.0.1/32], body: '{"text": {{json .Body}}}',
    rules: [{status: 2xx, outcome: sent}]}
`, relay.Host(), relay.Port(), acceptance.NewKeyFile(t), sms.URL))
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"sms"}})
	must(t, "assign the provider", err)
	return n
}

// The first subtest shows that the table holds for live messages.
func TestSimulatedDeliveryHasTheOutcomesOfRealDelivery(t *testing.T) {
	testenv.SkipIfShort(t)
	const email = `"channel":"email","subject":"s","body":"b",`
	outcomes := map[string]string{
		email + `"to":"ann@example.org"`:                           "sent",
		email + `"to":["ann@example.org","bob@example.org"]`:       "sent",
		email + `"to":"ann@example.org","unsubscribe":true`:        "422",
		`"channel":"whatsapp","to":"+4915112345678","body":" "`:    "rejected invalid_content",
		`"channel":"whatsapp","to":"+49015112345678","body":"b"`:   "rejected invalid_recipient",
		`"channel":"whatsapp","to":"+1202555012","body":"b"`:       "rejected invalid_recipient",
		`"channel":"http","to":"+4915112345678","body":"b"`:        "sent",
		`"channel":"http","to":"0151 12345678","body":"b"`:         "422",
		`"channel":"http","to":"+49015112345678","body":"b"`:       "422",
		`"channel":"webhook","to":"https://10.0.0.1/a","body":"b"`: "rejected invalid_recipient",
	}
	for _, mode := range []string{"live", "test key", "test key without providers", "capture"} {
		t.Run(mode, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				var n *appliancetest.Node
				switch mode {
				case "live", "test key":
					n = startWithProviderForEachChannel(t)
				case "capture":
					n = appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithCapture)
				default:
					n = appliancetest.Start(t, appliancetest.WithWebhooks)
				}
				if strings.HasPrefix(mode, "test key") {
					useTestKey(t, n)
				}
				for fields, want := range outcomes {
					if got := outcomeOfSubmission(n, fields); got != want {
						t.Errorf("%s: got %q, want %q", fields, got, want)
					}
				}
			})
		})
	}
}

func TestCapturedMessagesCanGoToTestNumbers(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, acceptance.WithCapture)
		for fields, want := range map[string]string{
			`"channel":"whatsapp","to":"+0001","body":"b"`: "delivered",
			`"channel":"whatsapp","to":"+0001","body":" "`: "rejected invalid_content",
			`"channel":"whatsapp","to":"+0002","body":"b"`: "failed recipient_unreachable",
			`"channel":"http","to":"+0001","body":"b"`:     "sent",
			`"channel":"http","to":"+0002","body":"b"`:     "failed recipient_unreachable",
		} {
			for range 2 { // a failure must not suppress the number
				if got := outcomeOfSubmission(n, fields); got != want {
					t.Errorf("%s: got %q, want %q", fields, got, want)
				}
			}
		}
	})
}

func TestTestMessageIsDeliveredOnlyIfItsProviderReports(t *testing.T) {
	testenv.SkipIfShort(t)
	for publicURL, want := range map[string]string{"": "sent", "https://forebay.test": "delivered"} {
		t.Run(want, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n, _ := appliancetest.StartWithoutFileWatch(t, fmt.Sprintf("http: {public_url: %q}\n"+
					"providers: {sms: {preset: twilio, per_second: 100, token_file: %q, username: u, from: f}}\n",
					publicURL, acceptance.NewKeyFile(t)))
				_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"sms"}})
				must(t, "assign the provider", err)
				useTestKey(t, n)
				id := n.MustSubmit(map[string]any{"channel": "http", "to": "+0001", "body": "b"})
				if v := n.WaitForStatus(id, want); !v.Final {
					t.Errorf("public_url %q: %+v is not final", publicURL, v)
				}
			})
		})
	}
}
