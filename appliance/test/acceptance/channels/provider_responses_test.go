package channels

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// nodeWithHTTPProvider is a node whose account has one HTTP provider.
type nodeWithHTTPProvider struct {
	*appliancetest.Node
	requestCount atomic.Int32 // requests that the provider has received
}

// startWithPreset starts a node with a provider that responds to every request with the given
// status and body. The settings argument holds the provider's preset and any other configuration
// keys, in YAML flow style.
func startWithPreset(t *testing.T, settings string, status int, body string) *nodeWithHTTPProvider {
	t.Helper()
	n := &nodeWithHTTPProvider{}
	server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		n.requestCount.Add(1)
		acceptance.RespondJSON(w, status, body)
	}))
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
	n.Node, _ = appliancetest.StartWithoutFileWatch(t, fmt.Sprintf(
		"providers: {a: {%s, url: %q, allow_cidrs: [127.0.0.1/32], token_file: %q, username: u, from: f}}\n",
		withTwilioRate(settings), server.URL, tokenFile))
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"a"}})
	must(t, "give the account its provider", err)
	return n
}

func (n *nodeWithHTTPProvider) submitTo(recipient string) (id string) {
	return n.MustSubmit(map[string]any{"channel": "http", "to": recipient, "body": "Hi"})
}

// Once a response matches a rule with the outcome suppress, Forebay sends no further requests for
// that recipient. The account can then list, export, remove and import the suppression, whether the
// recipient is a phone number or a chat ID.
func TestSuppressRuleSuppressesRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, c := range []struct {
		settings, to, listed string
		status               int
		body                 string
	}{
		{"preset: twilio, rules: [{pointer: /code, values: [21610], outcome: suppress}]",
			"+15005550004", "+15005550004", 400, `{"code": 21610, "status": 400}`},
		{"preset: telegram, rules: [{status: 403, outcome: suppress}]", "4711", "4711", 403,
			`{"ok":false,"error_code":403,"description":"Forbidden: bot was blocked by the user"}`},
		{"preset: slack, rules: [{pointer: /error, values: [is_archived], outcome: suppress}]",
			"C1H9RESGL", "c1h9resgl", 200, `{"ok": false, "error": "is_archived"}`},
	} {
		t.Run(c.to, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n := startWithPreset(t, c.settings, c.status, c.body)
				request := func(want int, method, path, body string, header ...string) {
					t.Helper()
					if status, text := n.Request(method, path, body, header...); status != want {
						t.Errorf("%s %s: got %d %s, want %d", method, path, status, text, want)
					}
				}
				n.WaitForStatus(n.submitTo(c.to), "failed")
				n.WaitForStatus(n.submitTo(c.to), "suppressed")
				exported := n.MustGet("/v1/suppressions?format=csv")
				if !strings.Contains(exported, "\n"+c.listed+",unsubscribe,") || n.requestCount.Load() != 1 {
					t.Errorf("after %d requests, the list is %q", n.requestCount.Load(), exported)
				}

				request(http.StatusNoContent, http.MethodDelete, "/v1/suppressions/"+c.to, "")
				if list := n.MustGet("/v1/suppressions"); strings.Contains(list, c.listed) {
					t.Errorf("after the removal, the list is %s", list)
				}
				request(http.StatusNoContent, http.MethodPut, "/v1/suppressions", exported, "Content-Type", "text/csv")
				n.WaitForStatus(n.submitTo(c.to), "suppressed")
				request(http.StatusUnprocessableEntity, http.MethodPut, "/v1/suppressions/ann", "")
			})
		})
	}
}

func TestSuppressionWithNationalPrefixAppliesToNumber(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := startWithPreset(t, "preset: twilio", 201, `{"sid": "SM1"}`)
		n.Request(http.MethodPut, "/v1/suppressions/+49015112345678", "")
		n.WaitForStatus(n.submitTo("+4915112345678"), "suppressed")
		n.Request(http.MethodDelete, "/v1/suppressions/+49015112345678", "")
		if list := n.MustGet("/v1/suppressions"); strings.Contains(list, "+49") {
			t.Errorf("after the removal, the list is %s", list)
		}
		// WhatsApp writes Mexican mobile numbers with a 1 after the country code +52. Forebay must
		// keep that digit.
		n.Request(http.MethodPut, "/v1/suppressions/+5215512345678", "")
		if list := n.MustGet("/v1/suppressions"); !strings.Contains(list, "+5215512345678") {
			t.Errorf("the list is %s", list)
		}
	})
}

func TestRecipientInWrongFormatIsRejectedAtSubmission(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := startWithPreset(t, "preset: twilio", 201, `{"sid": "SM1"}`)
		for _, to := range []string{"+4915112345678,+4915112345679", "4915112345678", "+49015112345678"} {
			submission := `{"channel": "http", "body": "Hi", "to": "` + to + `"}`
			status, text := n.Request(http.MethodPost, "/v1/messages", submission)
			if status != http.StatusUnprocessableEntity || !strings.Contains(text, `"#/to"`) {
				t.Errorf("%s: got %d %s, want 422 with a pointer to the field", to, status, text)
			}
			_, text = n.Request(http.MethodPost, "/v1/messages/batch", submission, "Content-Type",
				"application/x-ndjson")
			if !strings.Contains(text, `"#/to"`) {
				t.Errorf("%s in a batch: got %s", to, text)
			}
			if _, err := n.Admin.TestProvider(t.Context(), "a", to); err == nil {
				t.Errorf("%s: the provider's test message was sent", to)
			}
		}
		if count := n.requestCount.Load(); count != 0 {
			t.Errorf("the provider got %d requests", count)
		}
	})
}

func TestProviderResponseReportingRevokedTokenRaisesAlert(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := startWithPreset(t, "preset: slack", 200, `{"ok": false, "error": "token_revoked"}`)
		id := n.submitTo("C1H9RESGL")
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert channel_stopped fires",
			func() bool { return acceptance.IsAlertFiring(n.Admin, "channel_stopped") })
		if v := n.GetMessage(id); v.Status != "queued" {
			t.Errorf("got %+v, want the message to wait for a new token", v)
		}
	})
}

// The rules are those of the manual's example for a provider that responds in plain text.
func TestTextResponseCountsAsSentOnlyIfItSaysSo(t *testing.T) {
	testenv.SkipIfShort(t)
	rules := regexp.MustCompile(`(?m)^ +- (\{.*contains: .*\})$`).
		FindAllStringSubmatch(acceptance.ReadManualPages(t, "providers.md"), -1)
	if len(rules) != 2 {
		t.Fatalf("got the rules %q from the manual, want two", rules)
	}
	settings := fmt.Sprintf("channel: http, method: GET, rules: [%s, %s]", rules[0][1], rules[1][1])

	for _, c := range []struct{ response, wantStatus, wantHoldReason string }{
		{"OK: 81f3a2", "sent", ""},
		{"ERR: 301, No credit left", "queued", "channel_stopped"},
		{"ERR: 999, Not in the manual", "failed", ""},
	} {
		t.Run(c.response, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n := startWithPreset(t, settings, 200, c.response)
				id := n.submitTo(acceptance.Patient)
				time.Sleep(20 * time.Second)

				if m := n.GetMessage(id); m.Status != c.wantStatus || m.HoldReason != c.wantHoldReason {
					t.Errorf("got %+v, want %s with the hold reason %q", m, c.wantStatus, c.wantHoldReason)
				}
				if count := n.requestCount.Load(); c.wantStatus == "sent" && count != 1 {
					t.Errorf("the message was sent %d times", count)
				}
			})
		})
	}
}

// An operator needs the response to write the rules. An account must not see the operator's balance.
func TestProviderTestShowsResponseWithoutSecrets(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		response := "OK: key hunter2\r\nbalance 12.50 " + strings.Repeat("x", 2000)
		const want = "OK: key … balance 12.50 xxx"

		n := startWithPreset(t, "channel: http, method: GET, rules: [{status: 2xx, outcome: sent}]", 200, response)
		result, err := n.Admin.TestProvider(t.Context(), "a", acceptance.Patient)
		if err != nil || !strings.HasPrefix(result.Response, want) || len(result.Response) > 300 {
			t.Errorf("got %+v, %v; want at most 300 bytes that begin with %q", result, err, want)
		}

		id := n.submitTo(acceptance.Patient)
		n.WaitForStatus(id, "sent")
		if text := n.MustGet("/v1/messages/" + id); strings.Contains(text, "balance") {
			t.Errorf("the account sees the response: %s", text)
		}

		n = startWithPreset(t, "channel: http, method: GET, rules: [{contains: Done, outcome: sent}]", 200, response)
		_, err = n.Admin.TestProvider(t.Context(), "a", acceptance.Patient)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("with a rule that does not match: got the error %v, want one with %q", err, want)
		}
	})
}

// A firewall in front of a provider may respond 403 to a single message.
func TestUnmatched403DoesNotStopProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := startWithPreset(t, "preset: twilio", 403, "Request blocked")
		for _, to := range []string{"+4915112345678", "+4915112345679"} {
			id := n.submitTo(to)
			appliancetest.Eventually(t, 5*time.Second, "the message to "+to+" is attempted",
				func() bool { return len(n.GetMessage(id).Attempts) > 0 })
		}
	})
}

func TestFailOnUnknownOutcomePolicyPreventsRetryAfter5xxOrRedirect(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, status := range []int{302, 500, 504} {
		t.Run(fmt.Sprint(status), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n := startWithPreset(t, "preset: twilio, unknown_outcome: fail", status, "")
				v := n.WaitForStatus(n.submitTo("+4915112345678"), "failed")
				if v.Error.Code != "outcome_unknown" || n.requestCount.Load() != 1 {
					t.Errorf("got %+v after %d requests, want outcome_unknown after one", v, n.requestCount.Load())
				}
			})
		})
	}
}

// Recipients are validated in the same way for test and live API keys, with one exception: only a
// test key may use the special phone numbers that select a simulated outcome.
func TestOnlyTestKeyMayUseSimulatedRecipients(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := startWithPreset(t, "preset: telegram", 200, `{"result": {"message_id": 1}}`)
		testKey, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{IsTest: true})
		must(t, "create a test key", err)
		for _, c := range []struct {
			key, to string
			want    int
		}{
			{testKey.Secret, "+0002", http.StatusAccepted},
			{testKey.Secret, "@news", http.StatusUnprocessableEntity},
			{n.APIKey, "+0002", http.StatusUnprocessableEntity},
		} {
			n.APIKey = c.key
			if got, _ := n.Submit(`{"channel": "http", "body": "Hi", "to": "` + c.to + `"}`); got != c.want {
				t.Errorf("%s: got %d, want %d", c.to, got, c.want)
			}
		}
	})
}
