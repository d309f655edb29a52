package channels

import (
	"net/http"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/raftstate/account"
)

// codeSubmission returns a critical pairSubmission, whose first message has 30 seconds.
func codeSubmission(i int, provider string) map[string]any {
	m := pairSubmission(i, 30)
	m["priority"], m["provider"] = "critical", provider
	return m
}

func (v *smsVendors) hasSentFallback(i int) bool {
	return len(v.requestsFor(acceptance.PhoneNumber(2*i+1))) > 0
}

func (v *smsVendors) respondWith(statusByProvider map[string]int) {
	v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
		status := statusByProvider[r.provider]
		if status != 0 {
			acceptance.RespondJSON(w, status, `{}`)
		}
		return status != 0
	})
}

func TestCriticalFallbackDoesNotWaitForProviderThatIsDown(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "works", "preset: twilio", "second", "preset: twilio",
			"down", "preset: twilio", "rejects-login", "preset: twilio", "throttles", "preset: twilio",
			"forced", "preset: twilio", "covered", "preset: twilio, fallback: works",
			"uncovered", "preset: twilio, fallback: down")
		v.respondWith(map[string]int{"down": 503, "rejects-login": 401, "throttles": 429})
		n := v.start(options...)
		for _, provider := range []string{"forced", "covered", "uncovered"} {
			_, err := n.Admin.ForceBreaker(t.Context(), provider, "open")
			must(t, "stop a provider", err)
		}
		for i := range 10 {
			n.MustSubmit(smsSubmission("down", acceptance.PhoneNumber(100+i)))
			n.MustSubmit(smsSubmission("throttles", acceptance.PhoneNumber(200+i)))
		}
		time.Sleep(10 * time.Second)

		const soon, atExpiry = 1, 31 // the second in which the fallback is sent
		cases := []struct {
			provider, priority string
			sendIn             time.Duration
			want               int
		}{
			{"down", "critical", 0, soon},
			{"forced", "critical", 0, soon},
			{"uncovered", "critical", 0, soon},
			{"rejects-login", "critical", 0, soon}, // its own attempt finds that out
			{"forced", "critical", 10 * time.Second, 10 + soon},
			{"down", "high", 0, atExpiry},
			{"throttles", "critical", 0, atExpiry},
			{"covered", "critical", 0, atExpiry},
			{"works", "critical", 0, atExpiry},
		}
		start := time.Now()
		var ids []string
		for i, c := range cases {
			m := codeSubmission(i, c.provider)
			if m["priority"] = c.priority; c.sendIn > 0 {
				m["send_at"] = start.Add(c.sendIn)
			}
			ids = append(ids, n.MustSubmit(m))
		}
		for _, second := range []int{soon, 9, 10 + soon, 29, atExpiry} {
			time.Sleep(time.Until(start.Add(time.Duration(second) * time.Second)))
			for i, c := range cases {
				if got := v.hasSentFallback(i); got != (second >= c.want) {
					t.Errorf("%+v: after %d s, the fallback was sent: %t", c, second, got)
				}
			}
			if second == 29 && (n.GetMessage(ids[0]).Status != "queued" ||
				len(v.requestsFor(acceptance.PhoneNumber(0))) == 0) {
				t.Errorf("the first message should be pending, and have probed: %+v", n.GetMessage(ids[0]))
			}
		}
	})
}

// Meta responds, so the circuit breakers stay closed.
func TestCriticalFallbackFollowsRejectionByAllProviders(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		rules, spareRules := fakes.NewFaultRules(t, 1), fakes.NewFaultRules(t, 1)
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		spare := acceptance.NewUnlimitedWhatsAppServer(t, 1, spareRules)
		v := newSMSVendors(t, "sms", "preset: twilio")
		n := appliancetest.Start(t, append(options, acceptance.WithWhatsApp(t, meta), v.configure,
			withDefaultBackoff, func(c *config.Config) {
				for name, fallback := range map[string]string{"alone": "", "covered": "spare", "spare": ""} {
					c.Providers[name] = &config.Provider{Channel: "whatsapp", WhatsApp: c.Channels.WhatsApp}
					c.Providers[name].Fallback = fallback
				}
				c.Providers["spare"].WhatsApp.BaseURL = spare.URL()
			})...)
		_, err := n.Admin.PatchAccount(t.Context(), "acme",
			account.FieldChanges{Providers: &[]string{"sms", "alone", "covered"}})
		must(t, "give the account its providers", err)
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		spare.PostUpdatesTo(n.URL + "/hooks/whatsapp")

		reject := func(code int) fakes.Fault { return fakes.WhatsAppErrorFault(400, code, 0) }
		for i, c := range []struct {
			provider, priority string
			fault, spareFault  fakes.Fault
			wantSMS            bool
		}{
			{"alone", "critical", reject(2), "", true},
			{"alone", "critical", reject(131016), "", true},
			{"alone", "critical", reject(131000), "", true},
			{"alone", "critical", reject(131042), "", true},
			{"alone", "critical", reject(131031), "", true},
			{"alone", "critical", reject(132015), "", true}, // the template is paused for an hour
			{"alone", "critical", fakes.WhatsAppAsyncFailure(131042), "", true},
			{"covered", "critical", reject(131042), reject(131000), true},
			{"covered", "critical", fakes.WhatsAppAsyncFailure(131042), fakes.WhatsAppAsyncFailure(131042), true},

			{"covered", "critical", reject(131042), "", false},
			{"covered", "critical", fakes.WhatsAppAsyncFailure(131042), "", false},
			{"alone", "high", reject(131042), "", false},
			{"alone", "critical", reject(130429), "", false}, // the number is throttled
			{"alone", "critical", reject(131056), "", false}, // the recipient is throttled
			{"alone", "critical", fakes.FaultDropBeforeRead, "", false},
		} {
			to := acceptance.PhoneNumber(2 * i)
			rules.ForRecipient(to, c.fault)
			if c.spareFault != "" {
				spareRules.ForRecipient(to, c.spareFault)
			}

			code := acceptance.WhatsAppSubmission(to)
			code["provider"], code["priority"], code["ttl_seconds"] = c.provider, c.priority, 30
			code["fallback"] = smsSubmission("sms", acceptance.PhoneNumber(2*i+1))
			injections := rules.InjectionCount(c.fault)
			id := n.MustSubmit(code)

			time.Sleep(time.Second)
			if got := v.hasSentFallback(i); got != c.wantSMS || rules.InjectionCount(c.fault) == injections {
				t.Errorf("%+v: after a second, the SMS was sent: %t", c, got)
			}
			if c.provider == "covered" && !c.wantSMS && spare.TimesAccepted(id) != 1 {
				t.Errorf("%+v: the second number has accepted the code %d times", c, spare.TimesAccepted(id))
			}
			time.Sleep(time.Minute)
		}
	})
}

func TestCriticalFallbackDoesNotWaitForRevokedTokenOfItsAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		for number, want := range map[string]string{"1": "sent", "2": "scheduled"} {
			tenant := f.AddTenant(n, "tenant"+number, "wa", "plain")
			tenant.Set("wa", number)
			if number == "1" {
				f.Vendor.SetStatus("TOKEN-1", http.StatusUnauthorized)
			}
			tenant.Send("wa", 1)
			time.Sleep(time.Second)
			m := acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1))
			m["priority"], m["ttl_seconds"], m["fallback"] = "critical", 30, smsSubmission("plain", m["to"].(string))
			id := tenant.MustSubmit(m)
			time.Sleep(time.Second)
			if _, fallback := getPair(t, tenant.Node, id); fallback.Status != want {
				t.Errorf("number %s: the fallback is %s, want %s", number, fallback.Status, want)
			}
		}
	})
}

func TestTimeToSendIncludesWaitForFirstMessageThatNoProviderAccepted(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "works", "preset: twilio", "second", "preset: twilio", "throttles", "preset: twilio")
		v.respondWith(map[string]int{"throttles": 429})
		n := v.start(options...)
		countWithin := func(priority, seconds string) float64 {
			return n.Metric(`forebay_time_to_send_seconds_bucket{channel="sms",priority="` + priority +
				`",le="` + seconds + `"}`)
		}
		scheduled, high := codeSubmission(1, "throttles"), codeSubmission(2, "throttles")
		scheduled["send_at"], high["priority"] = time.Now().Add(2*time.Minute), "high"
		phoneIsOff := codeSubmission(3, "works")
		for _, m := range []map[string]any{codeSubmission(0, "throttles"), scheduled, high, phoneIsOff} {
			n.MustSubmit(m)
		}
		time.Sleep(3 * time.Minute)
		// Both messages to the phone that is off were sent in time.
		got := [3]float64{countWithin("critical", "10"), countWithin("critical", "60"), countWithin("high", "10")}
		if want := [3]float64{2, 4, 1}; got != want {
			t.Errorf("got %v critical messages within 10 and 60 s, and high ones within 10 s; want %v", got, want)
		}
	})
}
