package channels

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// optOutProvider is a node with a provider at which all recipients have opted out.
type optOutProvider struct {
	breakableProvider
	optIn func()
}

// startOptOutHTTPProvider starts a provider, with a fallback, that gives the specified response
// until the recipients opt in.
func startOptOutHTTPProvider(t *testing.T, preset string, status int, body string) optOutProvider {
	var hasOptedIn atomic.Bool
	server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.URL.Path == "/backup":
			t.Error("the fallback provider got a request")
		case hasOptedIn.Load():
			acceptance.RespondJSON(w, http.StatusOK, `{"ok": true, "sid": "SM1", "result": {"message_id": 1}}`)
		default:
			acceptance.RespondJSON(w, status, body)
		}
	}))
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
	common := fmt.Sprintf("preset: %s, allow_cidrs: [127.0.0.1/32], token_file: %q, username: u, from: f",
		preset, tokenFile)
	common = withTwilioRate(common)
	n, _ := appliancetest.StartWithoutFileWatch(t, fmt.Sprintf(
		"providers: {main: {%s, url: %q, fallback: backup}, backup: {%[1]s, url: %[3]q}}\n",
		common, server.URL, server.URL+"/backup"))
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"main"}})
	must(t, "give the account its provider", err)
	message := func(i int) map[string]any {
		to := acceptance.PhoneNumber(i)
		if preset == "telegram" {
			to = to[1:]
		}
		return map[string]any{"channel": "http", "to": to, "body": "Hi"}
	}
	return optOutProvider{breakableProvider{Node: n, message: message}, func() { hasOptedIn.Store(true) }}
}

func startOptOutWhatsApp(t *testing.T, fault fakes.Fault) optOutProvider {
	rules := fakes.NewFaultRules(t, 1).WithProbability(1, fault)
	server := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	n := appliancetest.Start(t, acceptance.WithWhatsApp(t, server))
	server.PauseUpdates()
	server.PostUpdatesTo(n.URL + "/hooks/whatsapp")
	return optOutProvider{breakableProvider{Node: n,
		message:     func(i int) map[string]any { return acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i)) },
		postReports: func() { server.PostPendingUpdates(100) }}, rules.Clear}
}

// Forebay would not see these opt-outs lifted, so it must not copy them. Each message then reaches
// the provider, whose rejections must not look like an outage.
func TestProviderEnforcesItsOwnOptOuts(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, start := range map[string]func(*testing.T) optOutProvider{
		"twilio": func(t *testing.T) optOutProvider {
			return startOptOutHTTPProvider(t, "twilio", 400, `{"code": 21610, "status": 400}`)
		},
		"telegram": func(t *testing.T) optOutProvider {
			return startOptOutHTTPProvider(t, "telegram", 403,
				`{"ok":false,"error_code":403,"description":"Forbidden: bot was blocked by the user"}`)
		},
		"whatsapp response": func(t *testing.T) optOutProvider {
			return startOptOutWhatsApp(t, fakes.WhatsAppErrorFault(400, 131050, 0))
		},
		"whatsapp report": func(t *testing.T) optOutProvider {
			return startOptOutWhatsApp(t, fakes.WhatsAppAsyncFailure(131050))
		},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				p := start(t)
				var ids []string
				for i := range 12 {
					ids = append(ids, p.MustSubmit(p.message(i)))
				}
				time.Sleep(5 * time.Second)
				if p.postReports != nil {
					p.postReports()
				}
				time.Sleep(time.Minute)
				for _, id := range ids {
					if v := p.GetMessage(id); !v.Final || v.Error.Code != "opted_out" || len(v.Attempts) != 1 {
						t.Fatalf("got %+v, want the error opted_out after one attempt", v)
					}
				}
				status, err := p.Admin.Status(t.Context())
				must(t, "read the status", err)
				for _, alert := range status.Alerts {
					if alert.Name == "messages_rejected" {
						t.Errorf("got the alert %+v", alert)
					}
				}
				if list := p.MustGet("/v1/suppressions"); strings.Contains(list, "address") {
					t.Errorf("the suppression list is %s", list)
				}
				p.optIn()
				p.WaitForStatus(p.MustSubmit(p.message(0)), "sent")
			})
		})
	}
}
