package channels

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// smsVendors stands in for Twilio and Vonage. The fields of requests and reports come from the
// sources that the presets cite.
type smsVendors struct {
	t         *testing.T
	providers map[string]*config.Provider

	mu       sync.Mutex
	requests map[string][]smsRequest // by recipient
	// respond runs before the response to a request, and may write another response than success.
	respond func(w http.ResponseWriter, r smsRequest) (hasResponded bool)
}

type smsRequest struct {
	provider, to, reportURL string
	isTwilio                bool
	number                  int // among the requests for the recipient, from 1
}

// newSMSVendors defines a provider for each pair of a name and its settings.
func newSMSVendors(t *testing.T, namesAndSettings ...string) *smsVendors {
	v := &smsVendors{t: t, requests: map[string][]smsRequest{}}
	server := sim.NewServer(t, v)
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
	text := "providers:\n"
	for i := 0; i < len(namesAndSettings); i += 2 {
		text += fmt.Sprintf("  %[1]s: {%[2]s, url: '%[3]s/%[1]s', allow_cidrs: [127.0.0.1/32], "+
			"token_file: %[4]q, username: u, from: f}\n",
			namesAndSettings[i], withTwilioRate(namesAndSettings[i+1]), server.URL, tokenFile)
	}
	loaded, _, err := appliancetest.NewConfigFile(t, text).Files().Load()
	must(t, "load the providers", err)
	v.providers = loaded.Providers
	return v
}

// withTwilioRate gives a Twilio provider that has no rate one that no test reaches. The settings are
// in YAML flow style.
func withTwilioRate(settings string) string {
	if strings.Contains(settings, "per_second") {
		return settings
	}
	return strings.Replace(settings, "preset: twilio", "preset: twilio, per_second: 10000", 1)
}

func (v *smsVendors) configure(c *config.Config) {
	c.Providers, c.HTTP.PublicURL = map[string]*config.Provider{}, acceptance.SMSPublicURL
	for name, provider := range v.providers {
		c.Providers[name] = new(*provider)
	}
}

func (v *smsVendors) start(options ...appliancetest.Option) *appliancetest.Node {
	return v.assignProviders(appliancetest.Start(v.t, append([]appliancetest.Option{v.configure}, options...)...))
}

func (v *smsVendors) assignProviders(n *appliancetest.Node) *appliancetest.Node {
	var names []string
	for name := range v.providers {
		names = append(names, name)
	}
	_, err := n.Admin.PatchAccount(v.t.Context(), "acme", account.FieldChanges{Providers: &names})
	must(v.t, "give the account its providers", err)
	return n
}

func (v *smsVendors) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r := smsRequest{provider: req.URL.Path[1:], isTwilio: req.PostFormValue("To") != "",
		to:        cmp.Or(req.PostFormValue("To"), "+"+req.PostFormValue("to")),
		reportURL: cmp.Or(req.PostFormValue("StatusCallback"), req.PostFormValue("callback"))}
	if strings.Contains(r.reportURL, "_") || !r.isTwilio && len(r.reportURL) > 100 {
		v.t.Errorf("the vendor does not accept the URL %s", r.reportURL)
	}
	v.mu.Lock()
	r.number = len(v.requests[r.to]) + 1
	v.requests[r.to] = append(v.requests[r.to], r)
	respond := v.respond
	v.mu.Unlock()
	if respond == nil || !respond(w, r) {
		acceptance.RespondJSON(w, 200, `{"sid": "SM1", "messages": [{"status": "0", "message-id": "SM1"}]}`)
	}
}

func (v *smsVendors) onRequest(respond func(w http.ResponseWriter, r smsRequest) bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.respond = respond
}

func (v *smsVendors) requestsFor(to string) []smsRequest {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.requests[to]
}

// send submits an SMS, and returns its ID and its latest request a second later.
func (v *smsVendors) send(n *appliancetest.Node, provider, to string) (id string, r smsRequest) {
	v.t.Helper()
	id = n.MustSubmit(smsSubmission(provider, to))
	time.Sleep(time.Second)
	requests := v.requestsFor(to)
	if len(requests) == 0 {
		v.t.Fatalf("the SMS was not sent: %+v", n.GetMessage(id))
	}
	return id, requests[len(requests)-1]
}

func smsSubmission(provider, to string) map[string]any {
	return map[string]any{"channel": "sms", "provider": provider, "to": to, "body": "Your code is 4711."}
}

func (r smsRequest) reportPath() string {
	path, _, _ := strings.Cut(strings.TrimPrefix(r.reportURL, acceptance.SMSPublicURL), "#")
	return path
}

// report sends the vendor's report for one of Twilio's statuses, optionally followed by a space and
// an error code. It returns the response's status.
func (r smsRequest) report(n *appliancetest.Node, statusAndCode string) (status int) {
	word, code, _ := strings.Cut(statusAndCode, " ")
	if r.isTwilio {
		form := url.Values{"MessageSid": {"SM1"}, "MessageStatus": {word}, "ErrorCode": {code}}
		status, _ = n.RequestWithoutDefaultHeaders("POST", r.reportPath(), form.Encode(),
			"Content-Type", "application/x-www-form-urlencoded")
		return status
	}
	word = cmp.Or(map[string]string{"sent": "buffered", "undelivered": "rejected"}[word], word)
	query := url.Values{"messageId": {"SM1"}, "status": {word}, "err-code": {cmp.Or(code, "0")}}
	status, _ = n.RequestWithoutDefaultHeaders("GET", r.reportPath()+"?"+query.Encode(), "")
	return status
}

// wantSMS checks a message's status, followed by "final" and the error's codes if they apply.
func wantSMS(t *testing.T, n *appliancetest.Node, id, want string) {
	t.Helper()
	m := n.GetMessage(id)
	got := m.Status
	if m.Final {
		got += " final"
	}
	if got = strings.TrimSpace(got + " " + m.Error.Code + " " + m.Error.ChannelCode); got != want {
		t.Errorf("got %q, want %q: %+v", got, want, m)
	}
}

func httpReportCount(n *appliancetest.Node, outcome string) float64 {
	return n.Metric(fmt.Sprintf(`forebay_reports_total{outcome=%q,source="http"}`, outcome))
}

// Node 1 sends, and the reports go to all three nodes, some before the response to the send.
func TestSMSGetsReportedStatusInAnyOrderOnAnyNode(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "my_sms", "preset: twilio", "vonage", "preset: vonage")
		c := acceptance.StartNodes(t, 3, append(options, v.configure)...)
		n := v.assignProviders(c.Nodes[1])
		type plan struct {
			id, want    string
			early, late []string
		}
		plans := map[string]*plan{}
		for _, final := range []string{"delivered", "undelivered 30008"} {
			for _, order := range [][]string{{"sent", final, final}, {final, "sent", final}, {final, final, "sent"}} {
				for early := range 8 {
					want := strings.Replace(final+" final", "30008 final", "final delivery_failed 30008", 1)
					plans[acceptance.PhoneNumber(len(plans))] = &plan{
						want: want, early: order[:early/2], late: order[early/2:],
					}
				}
			}
		}
		reportAll := func(r smsRequest, statuses []string) {
			for i, status := range statuses {
				if got := r.report(c.Nodes[uint16(1+(i+len(statuses))%3)], status); got != 200 {
					t.Errorf("the report %q got status %d", status, got)
				}
			}
		}
		v.onRequest(func(_ http.ResponseWriter, r smsRequest) bool {
			reportAll(r, plans[r.to].early)
			return false
		})
		for i := range len(plans) {
			plans[acceptance.PhoneNumber(i)].id = n.MustSubmit(smsSubmission([]string{"my_sms", "vonage"}[i%2],
				acceptance.PhoneNumber(i)))
		}
		for to, p := range plans {
			appliancetest.Eventually(t, time.Minute, "the attempt is recorded", func() bool {
				return len(n.GetMessage(p.id).Attempts) > 0
			})
			requests := v.requestsFor(to)
			if len(requests) != 1 {
				t.Fatalf("%+v: got %d requests, want 1", p, len(requests))
			}
			reportAll(requests[0], p.late)
			wantSMS(t, n, p.id, p.want)
			if m := n.GetMessage(p.id); len(m.Attempts) != 1 || m.ProviderID != "SM1" {
				t.Errorf("%+v: got %+v, want one attempt and the provider's ID", p, m)
			}
		}
		recipientsFixture{t: t, Node: n}.checkUsage("delivered:24 undelivered:24")
	})
}

func TestSMSReportSettlesLostResponse(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: twilio", "once", "preset: twilio, unknown_outcome: fail")
		n := v.start(options...)
		v.onRequest(func(_ http.ResponseWriter, r smsRequest) bool {
			if r.number == 1 {
				panic(http.ErrAbortHandler)
			}
			return false
		})
		reported, first := v.send(n, "sms", acceptance.PhoneNumber(0))
		unreported, firstCopy := v.send(n, "sms", acceptance.PhoneNumber(1))
		failed, failedRequest := v.send(n, "once", acceptance.PhoneNumber(2))
		canceled, canceledRequest := v.send(n, "sms", acceptance.PhoneNumber(3))
		n.Request("POST", "/v1/messages/"+canceled+"/cancel", "")
		time.Sleep(20 * time.Second)
		first.report(n, "sent")
		if got := len(v.requestsFor(acceptance.PhoneNumber(1))); got != 1 {
			t.Errorf("got %d requests while a report could still arrive", got)
		}
		time.Sleep(20 * time.Second)
		if a, b := len(v.requestsFor(acceptance.PhoneNumber(0))),
			len(v.requestsFor(acceptance.PhoneNumber(1))); a != 1 || b != 2 {
			t.Errorf("got %d requests with a report and %d without, want 1 and 2", a, b)
		}
		wantSMS(t, n, reported, "sent")
		if got := n.GetMessage(reported).ProviderID; got != "SM1" {
			t.Errorf("got the provider ID %q, want the one in the report", got)
		}

		// Either copy may be the one that arrives.
		firstCopy.report(n, "undelivered 30003")
		wantSMS(t, n, unreported, "undelivered recipient_unreachable 30003")
		wantSMS(t, n, failed, "failed channel_unavailable")
		wantSMS(t, n, canceled, "canceled")
		for id, r := range map[string]smsRequest{
			unreported: firstCopy, failed: failedRequest, canceled: canceledRequest,
		} {
			r.report(n, "delivered")
			wantSMS(t, n, id, "delivered final")
		}
	})
}

// Vonage accepts the first part of a long SMS and reports on it, but throttles the second.
func TestReportAboutPartlySentSMSSettlesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: vonage", "once", "preset: vonage, unknown_outcome: fail")
		n := v.start(options...)
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			if r.number == 1 {
				w.Header().Set("Retry-After", "5")
				acceptance.RespondJSON(w, 200, `{"messages": [{"status": "0", "message-id": "SM1"}, {"status": "1"}]}`)
			}
			return r.number == 1
		})
		for i, status := range []string{"sent", "delivered", "undelivered 6"} {
			id, first := v.send(n, "sms", acceptance.PhoneNumber(i))
			first.report(n, status)
			time.Sleep(10 * time.Second)
			requests := v.requestsFor(acceptance.PhoneNumber(i))
			if len(requests) != 2 {
				t.Fatalf("got %d requests after the report %q, want 2", len(requests), status)
			}
			wantSMS(t, n, id, "sent")
			requests[1].report(n, "delivered")
			wantSMS(t, n, id, "delivered final")
		}
		id, r := v.send(n, "once", acceptance.PhoneNumber(9))
		r.report(n, "sent")
		time.Sleep(time.Minute)
		r.report(n, "delivered")
		wantSMS(t, n, id, "failed outcome_unknown 200 partial")
	})
}

func TestSMSReportsSurviveCrash(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: twilio")
		n := v.start(options...)
		recorded, recordedRequest := v.send(n, "sms", acceptance.PhoneNumber(0))
		v.onRequest(func(_ http.ResponseWriter, r smsRequest) bool {
			if r.number == 1 {
				time.Sleep(3 * time.Second)
			}
			return false
		})
		sentTwice, lostRequest := v.send(n, "sms", acceptance.PhoneNumber(1))
		n.Kill()
		n = n.Restart()
		n.WaitForStatus(sentTwice, "sent")
		recordedRequest.report(n, "delivered")
		wantSMS(t, n, recorded, "delivered final")
		lostRequest.report(n, "undelivered 30003")
		lostRequest.report(n, "delivered")
		wantSMS(t, n, sentTwice, "delivered final")
	})
}

func TestSMSReportWaitsWhileStoreIsUnavailable(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		v := newSMSVendors(t, "sms", "preset: twilio")
		n := v.start(appliancetest.WithPostgres(pg.URL()))
		id, r := v.send(n, "sms", acceptance.PhoneNumber(0))
		pg.Stop(pgtest.StopFast)
		for range 2 { // before and after the node has noticed
			if status := r.report(n, "delivered"); status != 200 {
				t.Errorf("got status %d without the store, want 200", status)
			}
			time.Sleep(5 * time.Second)
		}
		pg.Start()
		time.Sleep(15 * time.Second)
		wantSMS(t, n, id, "delivered final")
	})
}

func TestSMSFailureReportIsFinalAndSuppressesOnlyByRule(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms",
			"preset: twilio, reports: {rules: [{pointer: /ErrorCode, values: [30005], outcome: suppress}]}")
		n := v.start(append(options, appliancetest.WithWebhooks)...)
		for i, c := range []struct{ code, wantError string }{
			{"30034", "channel_restricted 30034"},
			{"21610", "opted_out 21610"},
			{"30005", "opted_out 30005"},
			{"Your code is 4711.", "delivery_failed"}, // text is not stored
		} {
			id, r := v.send(n, "sms", acceptance.PhoneNumber(i))
			wantSMS(t, n, id, "sent")
			r.report(n, "undelivered "+c.code)
			r.report(n, "delivered") // another part of a long SMS
			wantSMS(t, n, id, "undelivered final "+c.wantError)
			if got := isSuppressed(n, acceptance.PhoneNumber(i)); got != (c.code == "30005") {
				t.Errorf("%s: the recipient is suppressed: %v", c.code, got)
			}
		}

		receiver := appliancetest.NewWebhookReceiver(t)
		m := smsSubmission("sms", acceptance.PhoneNumber(9))
		m["callback_url"] = receiver.URL + "/status"
		n.WaitForStatus(n.MustSubmit(m), "sent")
		v.requestsFor(acceptance.PhoneNumber(9))[0].report(n, "delivered")
		time.Sleep(time.Second)
		finalByStatus := map[string]bool{}
		for _, body := range receiver.AcceptedBodies("/status") {
			var update struct{ Data appliancetest.MessageView }
			must(t, "decode the callback", json.Unmarshal([]byte(body), &update))
			finalByStatus[update.Data.Status] = update.Data.Final
		}
		if got := fmt.Sprint(finalByStatus); got != "map[delivered:true queued:false sent:false]" {
			t.Errorf("got callbacks with the statuses and final flags %s", got)
		}
	})
}

func TestBadSMSReportsAreCountedAndChangeNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newSMSVendors(t, "sms", "preset: twilio", "other", "preset: twilio")
		n := v.start()
		id, r := v.send(n, "sms", acceptance.PhoneNumber(0))
		_, neighbor := v.send(n, "sms", acceptance.PhoneNumber(1))
		path, cut := r.reportPath(), len(r.reportPath())-16
		const delivered = "MessageStatus=delivered"
		for _, c := range []struct {
			path, body string
			status     int
		}{
			{path, "MessageStatus=unheard-of", 200},
			{path[:cut] + neighbor.reportPath()[cut:], delivered, 403},
			{strings.Replace(path, "/sms/", "/other/", 1), delivered, 403},
			{path + "A", delivered, 403},
			{"/hooks/http/none/x", delivered, 403},
			{path, delivered + "&a=" + strings.Repeat("x", 32<<10), 413},
			{path, delivered + "&a=%", 400},
			{path, `{"MessageStatus": "delivered"`, 400},
		} {
			if status, _ := n.RequestWithoutDefaultHeaders("POST", c.path, c.body); status != c.status {
				t.Errorf("%s %.40s: got status %d, want %d", c.path, c.body, status, c.status)
			}
		}
		wantSMS(t, n, id, "sent")
		time.Sleep(15 * time.Second)
		if !acceptance.IsAlertFiring(n.Admin, "reports_failing") {
			t.Error("reports_failing does not fire")
		}

		// Neither the message of a provider test nor an erased message exists.
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /providers/sms/test",
			map[string]string{"to": acceptance.PhoneNumber(2)})
		must(t, "test the provider", err)
		_, err = n.Admin.Erase(t.Context(), erasure.DataSubject{To: acceptance.PhoneNumber(1)})
		must(t, "erase the recipient", err)
		for _, r := range []smsRequest{v.requestsFor(acceptance.PhoneNumber(2))[0], neighbor} {
			if status := r.report(n, "delivered"); status != 200 {
				t.Errorf("a report for no message got status %d", status)
			}
		}
		wantSMS(t, n, id, "sent")

		status, text := n.RequestWithoutDefaultHeaders("POST", path, `{"MessageStatus": "delivered"}`)
		if status != 200 || text != "<Response/>" {
			t.Errorf("got the response %d %s", status, text)
		}
		wantSMS(t, n, id, "delivered final")
		for outcome, want := range map[string]float64{"accepted": 1, "ignored": 3, "rejected": 5, "unreadable": 2} {
			if got := httpReportCount(n, outcome); got != want {
				t.Errorf("%v reports are counted as %s, want %v", got, outcome, want)
			}
		}
		time.Sleep(2 * time.Minute)
		if acceptance.IsAlertFiring(n.Admin, "reports_failing") {
			t.Error("reports_failing still fires after a valid report")
		}
	})
}

func TestAccountDoesNotSeeReportTokenThatProviderEchoes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newSMSVendors(t, "sms", "preset: twilio")
		n := v.start()
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			acceptance.RespondJSON(w, 400, `{"code": 21609, "message": "`+r.reportURL+` is not valid"}`)
			return true
		})
		id, r := v.send(n, "sms", acceptance.PhoneNumber(0))
		text := n.MustGet("/v1/messages/" + id)
		if !strings.Contains(text, "is not valid") || strings.Contains(text, filepath.Base(r.reportPath())) {
			t.Errorf("got %s, want the response without the token in %s", text, r.reportURL)
		}
	})
}

func TestSentIsFinalIfNoReportIsRequested(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, c := range map[string]struct{ settings, publicURL string }{
		"no public URL":   {"preset: twilio", ""},
		"turned off":      {"preset: twilio, reports: {enabled: false}", acceptance.SMSPublicURL},
		"URL is too long": {"preset: vonage", "https://" + strings.Repeat("a", 35) + ".org"},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				v := newSMSVendors(t, "sms", c.settings)
				n := v.start(func(cfg *config.Config) { cfg.HTTP.PublicURL = c.publicURL })
				id, r := v.send(n, "sms", acceptance.PhoneNumber(0))
				wantSMS(t, n, id, "sent final")
				for range 5 {
					n.RequestWithoutDefaultHeaders("GET", "/hooks/http/sms/forged", "")
				}
				time.Sleep(15 * time.Second)
				if r.reportURL != "" || acceptance.IsAlertFiring(n.Admin, "reports_failing") {
					t.Errorf("got the report URL %q, or an alert about reports", r.reportURL)
				}
			})
		})
	}
}

// The first provider responds with 503, although it has sent the SMS.
func TestFallbackProviderDecidesWhetherReportIsExpected(t *testing.T) {
	testenv.SkipIfShort(t)
	const off = ", reports: {enabled: false}"
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "loud", "preset: vonage", "quiet", "preset: vonage"+off,
			"loud-loud", "preset: twilio, fallback: loud",
			"loud-quiet", "preset: twilio, fallback: quiet",
			"quiet-loud", "preset: twilio, fallback: loud"+off)
		n := v.start(options...)
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			if r.isTwilio {
				w.Header().Set("Retry-After", "3")
				acceptance.RespondJSON(w, 503, `{}`)
			}
			return r.isTwilio
		})
		for i, c := range []struct{ provider, afterSend, afterFailure, afterDelivery string }{
			{"loud-loud", "sent", "sent", "delivered final"},
			{"loud-quiet", "sent final", "sent final", "sent final"},
			{"quiet-loud", "sent", "sent", "delivered final"},
		} {
			id, first := v.send(n, c.provider, acceptance.PhoneNumber(i))
			_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /breakers/"+c.provider+"/open", nil)
			must(t, "open the breaker", err)
			n.WaitForStatus(id, "sent")
			wantSMS(t, n, id, c.afterSend)
			if first.reportURL != "" {
				first.report(n, "sent")
				first.report(n, "undelivered 30003")
			}
			wantSMS(t, n, id, c.afterFailure)
			if second := v.requestsFor(acceptance.PhoneNumber(i))[1]; second.reportURL != "" {
				second.report(n, "delivered")
			}
			wantSMS(t, n, id, c.afterDelivery)
		}
	})
}

// The first provider responds with 503 and reports later, while the fallback throttles the SMS.
func TestOnlyDeliveryCountsFromProviderThatSMSHasLeft(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: twilio, fallback: spare", "spare", "preset: vonage")
		n := v.start(options...)
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			if r.number <= 2 {
				w.Header().Set("Retry-After", "5")
				acceptance.RespondJSON(w, []int{503, 429}[r.number-1], `{}`)
			}
			return r.number <= 2
		})
		id, first := v.send(n, "sms", acceptance.PhoneNumber(0))
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /breakers/sms/open", nil)
		must(t, "open the breaker", err)
		appliancetest.Eventually(t, time.Minute, "the fallback has throttled the SMS", func() bool {
			return len(n.GetMessage(id).Attempts) == 2
		})
		first.report(n, "sent")
		first.report(n, "undelivered 30003")
		time.Sleep(time.Minute)
		if requests := v.requestsFor(acceptance.PhoneNumber(0)); len(requests) != 3 {
			t.Errorf("got the requests %+v, want a retry at the fallback", requests)
		}
		wantSMS(t, n, id, "sent")
		first.report(n, "delivered")
		wantSMS(t, n, id, "delivered final")
	})
}

// The operator has moved the messages to the fallback, where they do not arrive.
func TestUndeliveredSMSRaiseAlertForTheirOwnProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: vonage, fallback: spare", "spare", "preset: twilio",
			"silent", "preset: twilio")
		n := v.start(options...)
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /breakers/sms/open", nil)
		must(t, "open the breaker", err)
		for i := range 20 {
			v.send(n, "silent", acceptance.PhoneNumber(100+i))
			_, r := v.send(n, "sms", acceptance.PhoneNumber(i)) // fails if the failures delay the message
			r.report(n, "undelivered 30034")
		}
		time.Sleep(30 * time.Second)
		wantRejectionAlert(t, n, "channel_restricted 30034")
		for provider, want := range map[string]bool{"spare": false, "sms": true, "silent": false} {
			alerts := fmt.Sprintf("%+v", alertsAbout(t, n, provider))
			if strings.Contains(alerts, "messages_rejected") != want {
				t.Errorf("got the alerts %s about %s", alerts, provider)
			}
		}
		if got := len(v.requestsFor(acceptance.PhoneNumber(0))); got != 1 {
			t.Errorf("an undelivered SMS took %d requests", got)
		}
		_, err = admin.Call[any](t.Context(), n.Admin.Client, "POST /breakers/spare/open", nil)
		must(t, "open the fallback's breaker", err)
		time.Sleep(5 * time.Minute)
		if alerts := fmt.Sprintf("%+v", alertsAbout(t, n, "sms")); strings.Contains(alerts, "messages_rejected") {
			t.Errorf("got the alerts %s, although the operator has stopped both providers", alerts)
		}
	})
}

func TestProviderTestWaitsForTheReportThatItRequests(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newSMSVendors(t, "sms", "preset: twilio", "silent", "preset: twilio, reports: {enabled: false}")
		n := v.start()
		for i, c := range []struct {
			provider, report, want string
			duration               time.Duration
		}{
			{"sms", "delivered", "delivered", 3 * time.Second},
			{"sms", "undelivered 30034", "then reported error 30034", 3 * time.Second},
			{"sms", "sent", "sent", 20 * time.Second},
			{"silent", "", "sent", 0},
		} {
			if c.report != "" {
				time.AfterFunc(3*time.Second, func() {
					v.requestsFor(acceptance.PhoneNumber(i))[0].report(n, c.report)
				})
			}
			start := time.Now()
			result, err := n.Admin.TestProvider(t.Context(), c.provider, acceptance.PhoneNumber(i))
			isWanted := result.Status == c.want ||
				err != nil && c.want != "sent" && strings.Contains(err.Error(), c.want)
			if elapsed := time.Since(start).Truncate(time.Second); !isWanted || elapsed != c.duration {
				t.Errorf("%+v: got %+v and %v after %v", c, result, err, elapsed)
			}
		}
	})
}
