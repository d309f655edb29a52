package channels

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/httpapi/admin"
	"forebay/wal/message"
)

func withDefaultBackoff(c *config.Config) {
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Second, 4*time.Hour
}

// explainedMessage is the part of a message that says why it failed.
type explainedMessage struct {
	Status        string
	HoldReason    string    `json:"hold_reason"`
	NextAttemptAt time.Time `json:"next_attempt_at"`
	Error         message.Failure
	Attempts      []struct {
		At                time.Time
		Outcome, Response string
	}
}

func getExplainedMessage(t *testing.T, n *appliancetest.Node, id string) (m explainedMessage) {
	t.Helper()
	_, err := n.Target().Get("/v1/messages/"+id, &m)
	must(t, "get the message", err)
	return m
}

// Node 1 sends two messages for each error code. One gets the error in the response. The other's
// error is reported to node 2, twice, and usually before the attempt is in the store.
func TestErrorIsHandledAlikeInResponseAndReport(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStoreFixture(t,
		func(t *testing.T, w acceptance.StoreFixture, _ ...appliancetest.Option) {
			rules := fakes.NewFaultRules(t, 1)
			meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
			n := startWhatsAppReportCluster(t, w, meta, func(c *config.Config) {
				c.Delivery.BaseDelay, c.Delivery.MaxDelay = 10*time.Second, 4*time.Hour
			}).Nodes[1]
			for i, c := range []struct {
				code             int
				minWait, maxWait time.Duration // 0 if the error is permanent
			}{
				{131057, time.Minute, time.Minute},
				{132069, time.Hour, time.Hour},
				{131053, 0, 0},
				{131000, 5 * time.Second, 10 * time.Second},
				{131048, 5 * time.Second, 10 * time.Second},
				{131999, 5 * time.Second, 10 * time.Second},
				{130429, 5 * time.Second, 10 * time.Second},
			} {
				// An accepted message keeps the errors from counting as an outage.
				rules.ForFirstRequestsTo(acceptance.PhoneNumber(100+i), 1, fakes.FaultNoStatusUpdates)
				n.WaitForStatus(n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(100+i))), "sent")
				var views [2]explainedMessage
				for j, fault := range []fakes.Fault{
					fakes.WhatsAppErrorFault(400, c.code, 0), fakes.WhatsAppAsyncFailure(c.code),
				} {
					rules.ForFirstRequestsTo(acceptance.PhoneNumber(2*i+j), 1, fault)
					id := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(2*i + j)))
					time.Sleep(time.Second)
					m := getExplainedMessage(t, n, id)
					last := m.Attempts[len(m.Attempts)-1]
					wait := m.NextAttemptAt.Sub(last.At).Round(time.Second)
					if c.maxWait > 0 && (wait < c.minWait || wait > c.maxWait) {
						t.Errorf("%s: the retry waits %v, want %v to %v", fault, wait, c.minWait, c.maxWait)
					}
					views[j] = m
				}
				direct, reported := views[0], views[1]
				wantStatus, wantAttempts := "queued", []string{"sent", direct.Attempts[0].Outcome}
				if c.maxWait == 0 {
					wantStatus, wantAttempts = "undelivered", wantAttempts[:1]
				}
				var outcomes []string
				for _, a := range reported.Attempts {
					outcomes = append(outcomes, a.Outcome)
				}
				if reported.Status != wantStatus || !slices.Equal(outcomes, wantAttempts) ||
					reported.Error != direct.Error || reported.HoldReason != direct.HoldReason ||
					!strings.Contains(reported.Attempts[len(outcomes)-1].Response, "Message Undeliverable") {
					t.Errorf("code %d:\nin a response %+v\nin a report   %+v", c.code, direct, reported)
				}
			}
		})
}

func TestLoginCodeIsRetriedAfterReportedError(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1)
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, meta), withDefaultBackoff, func(c *config.Config) {
			c.Delivery.MaxAttempts = 2
		})
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		for i, c := range []struct {
			code, failures, wantRequests int
			wantUndelivered              bool
		}{
			{131000, 1, 2, false},
			{131000, 9, 2, true},
			{130429, 3, 4, false}, // throttling uses no attempts
		} {
			rules.ForFirstRequestsTo(acceptance.PhoneNumber(i), c.failures, fakes.WhatsAppAsyncFailure(c.code))
			code := acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i))
			code["priority"], code["ttl_seconds"] = "critical", 60
			id := n.MustSubmit(code)
			time.Sleep(10 * time.Second)
			if v := n.GetMessage(id); meta.TimesAccepted(id) != c.wantRequests ||
				(v.Status == "undelivered") != c.wantUndelivered {
				t.Errorf("%+v: got %d requests and %+v", c, meta.TimesAccepted(id), v)
			}
		}
	})
}

// The first provider recovers before the report arrives. It must not be charged with the error.
func TestErrorThatFallbackReportsIsHandledByFallback(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		first := acceptance.NewUnlimitedWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))
		spare := acceptance.NewUnlimitedWhatsAppServer(t, 1,
			fakes.NewFaultRules(t, 1).ForFirstRequests(1, fakes.WhatsAppAsyncFailure(130429)))
		n := appliancetest.Start(t, append(options, acceptance.WithWhatsApp(t, first), func(c *config.Config) {
			settings := c.Channels.WhatsApp
			settings.BaseURL, c.Channels.WhatsApp.Fallback = spare.URL(), "spare"
			c.Providers = map[string]*config.Provider{"spare": {Channel: "whatsapp", WhatsApp: settings}}
		})...)
		spare.PauseUpdates()
		spare.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		_, err := admin.Call[any](t.Context(), n.Admin.Client, "POST /breakers/whatsapp/open", nil)
		must(t, "open the breaker", err)
		id := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(0)))
		n.WaitForStatus(id, "sent")
		_, err = admin.Call[any](t.Context(), n.Admin.Client, "POST /breakers/whatsapp/auto", nil)
		must(t, "reset the breaker", err)
		spare.PostPendingUpdates(100)
		time.Sleep(10 * time.Second)
		if a, b := first.TimesAccepted(id), spare.TimesAccepted(id); a != 0 || b != 2 {
			t.Errorf("the first provider got %d requests and its fallback %d, want 0 and 2", a, b)
		}
	})
}

// Meta accepts every message of one account, and reports a restriction for each.
func TestReportedErrorsOfOneAccountStayItsOwn(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const campaignSize = 100
		rules := fakes.NewFaultRules(t, 1)
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, meta), withDefaultBackoff)
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		other := *n
		other.APIKey = appliancetest.EnsureAccount(t, n.Admin, "other", "premium")
		var campaign []string
		for i := range campaignSize {
			rules.ForFirstRequestsTo(acceptance.PhoneNumber(i), 99, fakes.WhatsAppAsyncFailure(131048))
			campaign = append(campaign, n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i))))
			time.Sleep(100 * time.Millisecond)
		}
		for i := range 15 {
			id := other.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(200 + i)))
			time.Sleep(time.Second)
			if meta.TimesAccepted(id) != 1 {
				t.Fatalf("the other account's message waits: %+v", other.GetMessage(id))
			}
			time.Sleep(9 * time.Second)
		}
		if alerts := alertsAbout(t, n, "whatsapp"); len(alerts) > 0 {
			t.Errorf("one account's messages have raised %+v", alerts)
		}
		requests := 0
		for _, id := range campaign {
			requests += meta.TimesAccepted(id)
			if v := n.GetMessage(id); v.Status != "queued" && v.Status != "sent" {
				t.Fatalf("a message does not wait for the restriction to end: %+v", v)
			}
		}
		// Without the retry budget, each message would have had four attempts by now.
		if requests > campaignSize*5/2 {
			t.Errorf("%d messages took %d requests", campaignSize, requests)
		}
		t.Log(requests, "requests")
	})
}

func TestReportedFatalErrorStopsChannelWithoutUsingAnAttempt(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1,
			fakes.NewFaultRules(t, 1).ForFirstRequests(1, fakes.WhatsAppAsyncFailure(131045)))
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, meta), func(c *config.Config) {
			c.Delivery.MaxAttempts = 1
		})
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		id := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(0)))
		time.Sleep(10 * time.Second)
		if v := n.GetMessage(id); v.HoldReason != "channel_stopped" || len(v.Attempts) != 2 ||
			meta.TimesAccepted(id) != 1 {
			t.Errorf("got %d requests and %+v", meta.TimesAccepted(id), v)
		}
		time.Sleep(time.Minute)
		if meta.TimesAccepted(id) != 2 {
			t.Errorf("the message was not sent again: %+v", n.GetMessage(id))
		}
	})
}

func TestReportedErrorOfUnknownCauseIsPermanentWhileOthersArrive(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1).ForFirstRequestsTo(acceptance.PhoneNumber(0), 99,
			fakes.WhatsAppAsyncFailure(135000))
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, meta), withDefaultBackoff)
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		id := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(0)))
		time.Sleep(10 * time.Second)
		n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1)))
		time.Sleep(70 * time.Second)
		if got := fmt.Sprint(n.GetMessage(id).Status, " ", meta.TimesAccepted(id)); got != "undelivered 3" {
			t.Errorf("got status and requests %q, want undelivered after 3", got)
		}
	})
}

// The account sends from its own provider. The operator's default provider must not take over.
func TestReportedErrorDoesNotReviveStoppedMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		defaultProvider := acceptance.NewUnlimitedWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))
		f := startReplyFixture(t, append(options, acceptance.WithWhatsApp(t, defaultProvider))...)
		check := func(when string, stop func(to string), person int, wantStatus, wantChannelCode string) {
			to := acceptance.PhoneNumber(person)
			id, wamid := f.sendWhatsApp(f.bob, to)
			_, tag := f.graphAPI.lastMessage()
			stop(to)

			report := acceptance.TenantRequest{ProviderID: wamid, Reference: tag}.WhatsAppStatus("failed", 131000)
			if status := postWhatsAppStatus(f.Node, report); status != http.StatusOK {
				t.Fatalf("%s: Meta got %d", when, status)
			}
			time.Sleep(time.Minute)

			m, err := admin.Call[struct {
				Status string          `json:"status"`
				Error  message.Failure `json:"error"`
			}](t.Context(), f.Admin.Client, "GET /messages/"+id, nil)
			must(t, "show the message", err)
			if m.Status != wantStatus || m.Error.ChannelCode != wantChannelCode {
				t.Errorf("%s: got %+v, want %s", when, m, wantStatus)
			}
			lastID, _ := f.graphAPI.lastMessage()
			wasRetried := lastID != wamid || defaultProvider.TimesAccepted(id) > 0
			if wasRetried != (wantStatus == "sent") {
				t.Errorf("%s: got retried = %v", when, wasRetried)
			}
		}

		check("without a stop", func(string) {}, 1, "sent", "")
		check("after an unsubscribe", func(to string) {
			f.bob.Request(http.MethodPut, "/v1/suppressions/"+to, `{"reason":"unsubscribe"}`)
		}, 2, "suppressed", "")
		check("after the deletion", func(string) {
			must(t, "delete the account", f.Admin.DeleteAccount(t.Context(), "bob", "send"))
		}, 3, "undelivered", "131000")
	})
}

func TestFileIsRetriedIfMetaReportsThatItsDownloadWasThrottled(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := acceptance.NewTenantFixture(t)
		ann := f.AddTenant(appliancetest.Start(t, append(options, f.Configure, withDefaultBackoff)...), "ann", "ours")
		id := ann.Send("ours", 1)[0]
		report := func(details string) (requests int) {
			time.Sleep(time.Second)
			sent := f.Vendor.RequestsWith(acceptance.ReplySecret)
			last := sent[len(sent)-1]
			postToNumber(ann.Node, acceptance.ReplySecret, "9", "statuses", fmt.Sprintf(`{"id":%q,"status":"failed",
				"timestamp":"%d","biz_opaque_callback_data":%q,"errors":[{"code":131053,"error_data":{"details":%q}}]}`,
				last.ProviderID, time.Now().Unix(), last.Reference, details))
			time.Sleep(time.Minute)
			return len(f.Vendor.RequestsWith(acceptance.ReplySecret))
		}

		if got := report("Downloading media from weblink failed with http code 429"); got != 2 {
			t.Fatalf("got %d requests after a 429, want 2", got)
		}
		ann.Want("sent", id)
		if got := report("Downloading media from weblink failed with http code 404"); got != 2 {
			t.Errorf("got %d requests after a 404, want still 2", got)
		}
		ann.Want("undelivered", id)
	})
}
