package channels

import (
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// alertsAbout returns the firing alerts about a provider as a whole.
func alertsAbout(t *testing.T, n *appliancetest.Node, provider string) []monitor.Alert {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "read the status", err)
	return slices.DeleteFunc(s.Alerts, func(a monitor.Alert) bool { return a.Subject != provider })
}

func asAccount(t *testing.T, n *appliancetest.Node, name string) *appliancetest.Node {
	other := *n
	other.APIKey = appliancetest.EnsureAccount(t, n.Admin, name, "enterprise")
	return &other
}

// breakableProvider is a node with a provider that works until fail is called.
type breakableProvider struct {
	*appliancetest.Node
	name, failure string
	message       func(recipient int) map[string]any
	fail          func()
	postReports   func() // nil if the provider sends none
}

func pickOne[T any](rng *rand.Rand, values ...T) T { return values[rng.IntN(len(values))] }

// startBreakableHTTPProvider responds with the given status once it fails. The status 0 means that
// it never responds.
func startBreakableHTTPProvider(t *testing.T, status int, retryAfter string) breakableProvider {
	var isBroken atomic.Bool
	server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		switch {
		case !isBroken.Load():
			acceptance.RespondJSON(w, http.StatusCreated, `{"sid": "SM1"}`)
		case status == 0:
			<-r.Context().Done()
		default:
			w.Header().Set("Retry-After", retryAfter)
			acceptance.RespondJSON(w, status, `{}`)
		}
	}))
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
	n, _ := appliancetest.StartWithoutFileWatch(t, fmt.Sprintf(
		"providers: {sms: {preset: twilio, per_second: 10000, url: %q, allow_cidrs: [127.0.0.1/32], token_file: %q, "+
			"username: u, from: f}}\n",
		server.URL, tokenFile))
	return breakableProvider{Node: n, name: "sms",
		failure: fmt.Sprintf("status %d, Retry-After %q", status, retryAfter),
		message: func(i int) map[string]any {
			return map[string]any{"channel": "http", "to": acceptance.PhoneNumber(i), "body": "Hi"}
		},
		fail: func() { isBroken.Store(true) }}
}

func startBreakableWhatsApp(t *testing.T, fault fakes.Fault) breakableProvider {
	rules := fakes.NewFaultRules(t, 1)
	server := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	n := appliancetest.Start(t, acceptance.WithWhatsApp(t, server), func(c *config.Config) {
		defaults := appliancetest.DefaultConfig(c.DataDir)
		c.CircuitBreaker, c.Delivery = defaults.CircuitBreaker, defaults.Delivery
	})
	server.PauseUpdates()
	server.PostUpdatesTo(n.URL + "/hooks/whatsapp")
	return breakableProvider{Node: n, name: "whatsapp", failure: string(fault),
		message:     func(i int) map[string]any { return acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i)) },
		fail:        func() { rules.WithProbability(1, fault) },
		postReports: func() { server.PostPendingUpdates(100) }}
}

func startBreakableRelay(t *testing.T, fault fakes.Fault) breakableProvider {
	rules := fakes.NewFaultRules(t, 1)
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, rules, nil)
	return breakableProvider{Node: appliancetest.Start(t, acceptance.WithSMTPRelay(relay)), name: "email",
		failure: string(fault),
		message: func(i int) map[string]any {
			return acceptance.EmailTo(fmt.Sprintf("user%d@host%d.example.org", i, i%7))
		},
		fail: func() { rules.WithProbability(1, fault) }}
}

func startRandomBreakableProvider(t *testing.T, rng *rand.Rand) breakableProvider {
	// An opt-out is no failure of the provider; see TestProviderEnforcesItsOwnOptOuts.
	permanentErrors := slices.DeleteFunc(slices.Clone(permanentWhatsAppErrors),
		func(c whatsAppErrorCase) bool { return c.messageErrorCode == "opted_out" })
	whatsAppCode := pickOne(rng, pickOne(rng, permanentErrors, transientWhatsAppErrors,
		unclassifiedWhatsAppErrors, whatsAppLongBackoffErrors, whatsAppRateLimitErrors,
		whatsAppRecipientRateLimitErrors, fatalWhatsAppErrors)...).whatsAppCode
	switch rng.IntN(4) {
	case 0:
		status := pickOne(rng, 0, 302, 400, 401, 403, 429, 429, 503, 400+rng.IntN(200))
		return startBreakableHTTPProvider(t, status, pickOne(rng, "", "5", "3600"))
	case 1:
		return startBreakableWhatsApp(t, fakes.WhatsAppErrorFault(pickOne(rng, 400, 429, 500), whatsAppCode, 0))
	case 2:
		return startBreakableWhatsApp(t, fakes.WhatsAppAsyncFailure(whatsAppCode))
	}
	reply := pickOne(rng, "421 4.7.0", "450 4.2.1", "451 4.3.0", "452 4.2.2", "454 4.7.0", "550 5.1.1",
		"550 5.7.1", "552 5.2.2", "554 5.0.0")
	return startBreakableRelay(t, fakes.Fault("rcpt "+reply))
}

// The search breaks a working provider in a random way, under random traffic. It accepts any alert
// about the provider as a whole, so it does not depend on how a response is classified.
func TestNoLastingFailureOfAProviderStaysSilent(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	seed := testenv.Seed(t)
	for round := range uint64(testenv.IterationCount(4, 100)) {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				rng := rand.New(rand.NewPCG(seed, round))
				p := startRandomBreakableProvider(t, rng)
				var senders []*appliancetest.Node
				for _, name := range []string{"acme", "shop", "bank"}[:1+rng.IntN(3)] {
					senders = append(senders, asAccount(t, p.Node, name))
					if p.name == "sms" {
						_, err := p.Admin.PatchAccount(t.Context(), name,
							account.FieldChanges{Providers: &[]string{"sms"}})
						must(t, "give the account its provider", err)
					}
				}
				priority, ttl := pickOne(rng, "critical", "normal", "low"), pickOne(rng, 30, 300, 86400)
				// The longest interval makes the traffic a single batch.
				interval, ticksPerReport := pickOne(rng, 1, 4, 1000), pickOne(rng, 1, 8)
				count := 0
				submit := func(messages int) {
					for range messages {
						count++
						m := p.message(count)
						m["priority"], m["ttl_seconds"] = priority, ttl
						senders[count%len(senders)].MustSubmit(m)
					}
				}
				submit(3)
				time.Sleep(15 * time.Second)
				if alerts := alertsAbout(t, p.Node, p.name); len(alerts) > 0 {
					t.Fatalf("the provider works, but got %+v", alerts)
				}
				p.fail()
				submit(15)
				// The alert must last, so it has to be firing three times in a row.
				for tick, firingTicks := 1, 0; firingTicks < 3; tick++ {
					if tick > 3*4 {
						t.Fatalf("no alert after 3 minutes of %q from %s: %d accounts, priority %s, TTL %d s, "+
							"a message every %d ticks, reports every %d", p.failure, p.name, len(senders),
							priority, ttl,
							interval, ticksPerReport)
					}
					time.Sleep(15 * time.Second)
					if tick%interval == 0 {
						submit(1)
					}
					if p.postReports != nil && tick%ticksPerReport == 0 {
						p.postReports()
					}
					if firingTicks++; len(alertsAbout(t, p.Node, p.name)) == 0 {
						firingTicks = 0
					}
				}
			})
		})
	}
}

// A message is submitted every five seconds. The notification follows the alert after a minute.
func TestAlertWhenMessagesDoNotArrive(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, c := range []struct {
		name    string
		fault   fakes.Fault
		summary string
	}{
		{"reported as failed", fakes.WhatsAppAsyncFailure(131026), "recipient_unreachable 131026"},
		{"reported for a retry", fakes.WhatsAppAsyncFailure(131000), "channel_unavailable 131000"},
		{"throttled", fakes.WhatsAppErrorFault(429, 130429, 0), "channel_rate_limited 130429"},
		{"each recipient is throttled", fakes.WhatsAppErrorFault(400, 131056, 0), "131056"},
	} {
		t.Run(c.name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				p := startBreakableWhatsApp(t, c.fault)
				p.fail()
				for i := range 12 {
					p.MustSubmit(newLoginCodeMessage(acceptance.PhoneNumber(i)))
					time.Sleep(5 * time.Second)
					p.postReports()
				}
				wantRejectionAlert(t, p.Node, c.summary)
				if got := p.Metric(`forebay_alerts_critical{name="messages_rejected"}`); got != 1 {
					t.Errorf("forebay_alerts_critical = %v, want 1", got)
				}
			})
		})
	}
}

// One account sends to invalid and throttled recipients, with absurd TTLs and to a dead endpoint.
// Another account's only message arrives. The operator is paged only once that account's messages
// fail too. In the cluster, the node that sees the failures does not send for the other account.
func TestOneAccountsTroublePagesNobody(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, c := range []struct {
		nodes    uint16
		duration time.Duration
	}{{1, 620 * time.Second}, {2, 50 * time.Second}} {
		t.Run(fmt.Sprint("nodes=", c.nodes), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				testOneAccountsTroublePagesNobody(t, c.nodes, c.duration)
			})
		})
	}
}

func testOneAccountsTroublePagesNobody(t *testing.T, nodes uint16, duration time.Duration) {
	invalid, throttled := acceptance.PhoneNumber(1), acceptance.PhoneNumber(2)
	rules := fakes.NewFaultRules(t, 1).
		ForRecipient(invalid, fakes.WhatsAppAsyncFailure(131026)).
		ForRecipient(throttled, fakes.WhatsAppErrorFault(400, 131056, 0))
	provider := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	provider.SetRecipientRateLimit(time.Millisecond, 1000)
	provider.PauseUpdates()
	deadReceiver := sim.NewServer(t, http.NotFoundHandler())
	c := appliancetest.StartCluster(t, int(nodes), acceptance.WithWhatsApp(t, provider), appliancetest.WithWebhooks,
		func(c *config.Config) { c.Delivery = appliancetest.DefaultConfig(c.DataDir).Delivery })
	careless, careful := c.Nodes[1], asAccount(t, c.Nodes[nodes], "shop")
	provider.PostUpdatesTo(careless.URL + "/hooks/whatsapp")
	careful.WaitForStatus(careful.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(100))), "sent")
	for range 8 {
		careless.MustSubmit(acceptance.WhatsAppSubmission(invalid))
		careless.MustSubmit(acceptance.WhatsAppSubmission(throttled))
		careless.MustSubmit(map[string]any{"channel": "whatsapp", "to": throttled, "body": "Hi", "ttl_seconds": 1})
		careless.MustSubmit(map[string]any{
			"channel": "webhook", "to": deadReceiver.URL, "body": "{}", "ttl_seconds": 1,
		})
	}
	time.Sleep(time.Second)
	for range 6 {
		careless.MustSubmit(acceptance.WhatsAppSubmission(throttled))
	}
	provider.PostPendingUpdates(100)
	for end := time.Now().Add(duration); time.Now().Before(end); {
		time.Sleep(10 * time.Second)
		s, err := careless.Admin.Status(t.Context())
		must(t, "read the status", err)
		if len(s.Alerts) != 1 || s.Alerts[0].Subject != "whatsapp/acme" || s.Alerts[0].Severity != "warning" {
			t.Fatalf("got the alerts %+v, want only a warning about the account", s.Alerts)
		}
	}
	if d := fetchDeliveries(t, careful).Total; d.LastHour.Failed != 24 || d.LastHour.Sent != 1 ||
		d.Waiting.Count != 14 {
		t.Errorf("control: got %+v, want 1 sent, 24 failed and 14 waiting", d)
	}

	rules.WithProbability(1, fakes.WhatsAppErrorFault(400, 131026, 0))
	for i := range 8 {
		careful.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(200 + i)))
	}
	time.Sleep(40 * time.Second)
	if alerts := alertsAbout(t, careful, "whatsapp"); len(alerts) != 1 ||
		!strings.Contains(alerts[0].Summary, "not arriving") {
		t.Errorf("once both accounts' messages fail: got %+v", alerts)
	}
}

// The provider's queue is full, so the first response stops all other messages.
func TestAlertWhenProviderThrottlesAllMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newSMSVendors(t, "sms", "preset: twilio")
		n := v.start()
		v.onRequest(func(w http.ResponseWriter, _ smsRequest) bool {
			w.Header().Set("Retry-After", "3600")
			acceptance.RespondJSON(w, 400, `{"code": 21611}`)
			return true
		})
		for i := range 12 {
			n.MustSubmit(smsSubmission("sms", acceptance.PhoneNumber(i)))
			time.Sleep(5 * time.Second)
		}
		wantRejectionAlert(t, n, "channel_rate_limited")
		if got := v.requestsFor(acceptance.PhoneNumber(1)); len(got) > 0 {
			t.Errorf("control: the second message got the attempts %+v", got)
		}
	})
}

// Five numbers are mistyped. Then the provider throttles everything, and its fallback sends.
func TestMistypedNumbersAndWorkingFallbackAreNotRejections(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: twilio, fallback: spare", "spare", "preset: twilio")
		n := v.start(options...)
		v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
			if r.provider == "sms" && r.to < acceptance.PhoneNumber(5) {
				acceptance.RespondJSON(w, 400, `{"code": 21211}`)
			} else if r.provider == "sms" {
				acceptance.RespondJSON(w, 429, `{}`)
			}
			return r.provider == "sms"
		})
		for _, batch := range [][2]int{{0, 5}, {5, 25}} {
			for i := batch[0]; i < batch[1]; i++ {
				n.MustSubmit(smsSubmission("sms", acceptance.PhoneNumber(i)))
			}
			time.Sleep(45 * time.Second)
			if acceptance.IsAlertFiring(n.Admin, "messages_rejected") {
				t.Errorf("the messages %v have raised an alert", batch)
			}
		}
		if !acceptance.IsAlertFiring(n.Admin, "channel_stopped") {
			t.Error("no warning says that the fallback has taken over")
		}
		if got := v.requestsFor(acceptance.PhoneNumber(24)); got[len(got)-1].provider != "spare" {
			t.Errorf("control: the last message got the attempts %+v", got)
		}
	})
}
