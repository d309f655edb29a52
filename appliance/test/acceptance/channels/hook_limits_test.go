package channels

import (
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// On the plan "small" with 10 messages a minute, an account gets a burst of 4 replies and one of 20
// other requests.
const replyBurst, hookRequestBurst, freeRequestsPerMessage = 4, 20, 20

var withTenMessagesAMinute = acceptance.WithSmallPlan(time.Minute,
	account.Plan{RequestsPerMinute: 10, Burst: 10, MaxConcurrent: 10})

// countStatuses makes requests at the same moment.
func countStatuses(count int, request func(i int) (status int)) map[int]int {
	var mu sync.Mutex
	var wg sync.WaitGroup
	counts := map[int]int{}
	for i := range count {
		wg.Go(func() {
			status := request(i)
			mu.Lock()
			defer mu.Unlock()
			counts[status]++
		})
	}
	wg.Wait()
	return counts
}

func wantStatuses(t *testing.T, what string, got, want map[int]int) {
	t.Helper()
	if !maps.Equal(got, want) {
		t.Errorf("%s: got the statuses %v, want %v", what, got, want)
	}
}

func TestRepliesCountAgainstThePlanApartFromMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute)
		eve, ann := f.AddSmallTenant(n, "eve"), f.AddSmallTenant(n, "ann")
		eveURL, annURL := eve.Set("sms", "6").ReplyURL, ann.Set("sms", "1").ReplyURL
		first := func(int) int { return acceptance.PostSMSFrom(n, eveURL, 0, "First") }
		first(0)
		// Twilio would not retry after a 429.
		wantStatuses(t, "invented replies",
			countStatuses(50, func(i int) int { return acceptance.PostSMSFrom(n, eveURL, i, "Hi") }),
			map[int]int{200: replyBurst - 1, 503: 51 - replyBurst})
		wantStatuses(t, "repeats", countStatuses(10, first), map[int]int{200: 10})
		wantStatuses(t, "a neighbor's replies",
			countStatuses(replyBurst, func(i int) int { return acceptance.PostSMSFrom(n, annURL, i, "Hi") }),
			map[int]int{200: replyBurst})
		eve.MustGet("/v1/messages")
		eve.Send("sms", 10) // the whole burst
		eve.WantReplyCount(replyBurst)
		eve.WantNoAlerts()
	})
}

func TestRejectedReplyIsAcceptedAfterRetryAfter(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute)
		ann := f.AddSmallTenant(n, "ann")
		replyURL := ann.Set("sms", "1").ReplyURL
		countStatuses(replyBurst, func(i int) int { return acceptance.PostSMSFrom(n, replyURL, i, "Hi") })
		path := strings.TrimPrefix(replyURL, acceptance.SMSPublicURL) + "?MessageSid=1&From=1&Body=Late"
		status, text := n.RequestWithoutDefaultHeaders(http.MethodGet, path, "")
		if status != 503 || !strings.Contains(text, `"retry_after_seconds":2`) {
			t.Fatalf("got %d %s, want 503 and a wait of 2 s", status, text)
		}
		time.Sleep(2 * time.Second)
		if status, text = n.RequestWithoutDefaultHeaders(http.MethodGet, path, ""); status != 200 {
			t.Errorf("the retry got %d %s", status, text)
		}
	})
}

func TestRepliesAreNotLimitedIfMessagesAreNot(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, option := range map[string]appliancetest.Option{
		"disabled": func(c *config.Config) { c.RateLimiting.Enabled = false },
		"shadow": acceptance.WithSmallPlan(time.Minute, account.Plan{RequestsPerMinute: 10, Burst: 10,
			MaxConcurrent: 10, Mode: account.PlanModeShadow}),
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				f := acceptance.NewTenantFixture(t)
				n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute, option)
				replyURL := f.AddSmallTenant(n, "ann").Set("sms", "1").ReplyURL
				post := func(i int) int { return acceptance.PostSMSFrom(n, replyURL, i, "Hi") }
				wantStatuses(t, "replies", countStatuses(30, post), map[int]int{200: 30})
			})
		})
	}
}

func TestStopAppliesBeyondEveryLimitWithoutACallback(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, append(options, f.Configure, withTenMessagesAMinute)...)
		eve := f.AddSmallTenant(n, "eve")
		replyURL := eve.Set("sms", "6").ReplyURL
		stop := func(i int) int { return acceptance.PostSMSFrom(n, replyURL, i, "STOP") }
		wantStatuses(t, "STOP", countStatuses(60, stop), map[int]int{200: 60})
		start := time.Now()
		countStatuses(2*hookRequestBurst, stop)
		if elapsed := time.Since(start); elapsed < 100*time.Millisecond {
			t.Errorf("the responses beyond the limit took %v, want a delay", elapsed)
		}
		if got := strings.Count(eve.MustGet("/v1/suppressions?format=csv"), "\n+49"); got != 60 {
			t.Errorf("%d people are on the suppression list, want 60", got)
		}
		eve.WantReplyCount(replyBurst)
	})
}

func TestWaitingHooksAreLimitedAndEveryStopStillCounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count = 200
		f, pg := acceptance.NewTenantFixture(t), pgtest.StartPostgres(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute,
			appliancetest.WithPostgres(pg.URL()),
			func(c *config.Config) { c.HTTP.MaxConnections = 3200 })
		eve, ann := f.AddSmallTenant(n, "eve"), f.AddSmallTenant(n, "ann")
		eveURL, annURL := eve.Set("sms", "6").ReplyURL, ann.Set("sms", "1").ReplyURL
		eve.WaitForStatus(eve.Send("sms", 1)[0], "sent")
		reportURL := f.Vendor.RequestsWith("TOKEN-6")[0].Reference
		var floods sync.WaitGroup
		flood := func(name, target string) {
			got := countStatuses(count, func(i int) int {
				return acceptance.PostForm(n, target, url.Values{"MessageSid": {fmt.Sprint(i)},
					"From": {acceptance.PhoneNumber(i)}, "Body": {"STOP"}, "MessageStatus": {"delivered"},
					"Padding": {strings.Repeat("\x01", 2500)}})
			})
			if got[200] == 0 || got[503] == 0 || got[200]+got[503] != count {
				t.Errorf("%s: got the statuses %v, want both 200 and 503", name, got)
			}
		}
		sim.NetworkOf(t).Isolate(pg.Host())
		time.AfterFunc(time.Second, sim.NetworkOf(t).Heal)
		floods.Go(func() { flood("STOPs", eveURL) })
		floods.Go(func() { flood("reports", reportURL) })
		time.Sleep(time.Second / 2)
		stop := func(i int) int { return acceptance.PostSMSFrom(n, annURL, i, "STOP") }
		wantStatuses(t, "a neighbor's STOPs", countStatuses(50, stop), map[int]int{200: 50})
		floods.Wait()
		time.Sleep(2 * time.Second)
		if got := strings.Count(eve.MustGet("/v1/suppressions?format=csv"), "\n+49"); got != count {
			t.Errorf("%d people are on the suppression list, want %d", got, count)
		}
		pg.ExecSQL(`DO $$ BEGIN ASSERT (SELECT count(DISTINCT xmin::text) <= 2
			FROM scoped_suppressions WHERE account LIKE 'ann%'), 'STOPs were not batched'; END $$`)
	})
}

func TestWaitingReportsAreLimitedForEachMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count = 200
		f, pg := acceptance.NewTenantFixture(t), pgtest.StartPostgres(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute,
			appliancetest.WithPostgres(pg.URL()))
		for name, number := range map[string]string{"eve": "6", "ann": "1"} {
			tenant := f.AddSmallTenant(n, name)
			tenant.Set("sms", number)
			tenant.WaitForStatus(tenant.Send("sms", 1)[0], "sent")
		}
		report := func(token string, count int) map[int]int {
			target := f.Vendor.RequestsWith(token)[0].Reference
			return countStatuses(count, func(i int) int {
				return acceptance.PostForm(n, target, url.Values{"MessageStatus": {"delivered"},
					"Padding": {strings.Repeat("\x01", min(i%8, 1)*2500)}})
			})
		}
		sim.NetworkOf(t).Isolate(pg.Host())
		time.AfterFunc(time.Second, sim.NetworkOf(t).Heal)
		var flood sync.WaitGroup
		flood.Go(func() {
			wantStatuses(t, "invented reports", report("TOKEN-6", count),
				map[int]int{200: freeRequestsPerMessage, 503: count - freeRequestsPerMessage})
		})
		time.Sleep(time.Second / 2)
		wantStatuses(t, "a neighbor's reports", report("TOKEN-1", 2), map[int]int{200: 2})
		flood.Wait()
		wantStatuses(t, "a later report", report("TOKEN-6", 1), map[int]int{200: 1})
	})
}

func TestSuspendedAccountGetsOptOutsButNoReplies(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, append(options, f.Configure)...)
		eve := f.AddTenant(n, "eve", "sms", "wa")
		eve.Set("wa", "6")
		replyURL := eve.Set("sms", "66").ReplyURL
		postReplies := func() (sms, whatsApp int) {
			return acceptance.PostSMSFrom(n, replyURL, 1, "SMS"),
				postToNumber(n, acceptance.ReplySecret, "6", "messages", whatsAppText("in.1", "WhatsApp", ""))
		}
		eve.Change(account.FieldChanges{Suspended: new(true)})
		if sms, whatsApp := postReplies(); sms != 503 || whatsApp != 429 {
			t.Errorf("the replies got %d and %d, want 503 and 429", sms, whatsApp)
		}
		if status := postSMSReply(n, replyURL, "STOP"); status != 200 {
			t.Errorf("STOP got %d", status)
		}
		eve.Change(account.FieldChanges{Suspended: new(false)})
		eve.WantReplies()
		eve.WaitForStatus(eve.Send("sms", 1)[0], "suppressed")
		postReplies() // the vendors retry
		eve.WantReplies("SMS", "WhatsApp")
	})
}

// Meta repeats the whole request until the last of its replies has been accepted.
func TestAccountOverItsLimitHoldsUpNoOtherUpdateInMetasRequest(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute)
		eve, ann := f.AddSmallTenant(n, "eve"), f.AddSmallTenant(n, "ann")
		eve.Set("wa", "6")
		ann.Set("wa", "1")
		id := ann.Send("wa", 1)[0]
		ann.WaitForStatus(id, "sent")
		var flood []string
		for i := range 2 * replyBurst {
			flood = append(flood, whatsAppText(fmt.Sprint("in.", i), "For eve", ""))
		}
		body := fmt.Sprintf(`{"object":"whatsapp_business_account","entry":[{"changes":[
			{"value":{"metadata":{"phone_number_id":"6"},"messages":[%s]}},
			{"value":{"metadata":{"phone_number_id":"1"},"messages":[%s],"statuses":[%s]}}]}]}`,
			strings.Join(flood, ","), whatsAppText("in.ann", "For ann", ""),
			f.Vendor.RequestsWith("TOKEN-1")[0].WhatsAppStatus("delivered", 0))
		for _, want := range []struct{ status, replies int }{{429, replyBurst}, {200, len(flood)}} {
			status, _ := n.RequestWithoutDefaultHeaders("POST", "/hooks/whatsapp", body,
				"X-Hub-Signature-256", fakes.HubSignature(acceptance.ReplySecret, []byte(body)))
			if status != want.status {
				t.Errorf("Meta got %d, want %d", status, want.status)
			}
			ann.Want("delivered", id)
			ann.WantReplies("For ann")
			eve.WantReplyCount(want.replies)
			time.Sleep(time.Minute)
		}
	})
}

// The plan accepts the campaign over ten minutes. It leaves all at once, and its reports and
// replies return as fast. The vendor retries nothing.
func TestScheduledCampaignGetsAllItsReportsAndReplies(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const count = 100
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute)
		ann := f.AddSmallTenant(n, "ann")
		replyURL := ann.Set("sms", "1").ReplyURL
		sendAt := time.Now().Add(12 * time.Minute)
		for i := range count {
			ann.MustSubmit(map[string]any{"channel": "http", "to": acceptance.PhoneNumber(i), "body": "Vote!",
				"send_at": sendAt})
			time.Sleep(7 * time.Second)
		}
		time.Sleep(time.Until(sendAt) + 10*time.Second)
		sent := f.Vendor.RequestsWith("TOKEN-1")
		if len(sent) != count {
			t.Fatalf("%d messages were sent, want %d", len(sent), count)
		}
		for _, status := range []string{"queued", "sent", "delivered"} {
			wantStatuses(t, status, countStatuses(count, func(i int) int {
				return acceptance.PostForm(n, sent[i].Reference, url.Values{"MessageStatus": {status}})
			}), map[int]int{200: count})
		}
		reply := func(i int) int { return acceptance.PostSMSFrom(n, replyURL, i, "Yes") }
		wantStatuses(t, "replies", countStatuses(count, reply), map[int]int{200: count})
		time.Sleep(time.Minute)
		ann.WantReplyCount(count)
		if got := len(ann.Callbacks("message.delivered")); got != count {
			t.Errorf("%d deliveries were reported, want %d", got, count)
		}
	})
}

func TestRepeatedReportsCountAgainstThePlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute)
		eve := f.AddSmallTenant(n, "eve")
		eve.Set("sms", "6")
		ids := eve.Send("sms", 2)
		time.Sleep(2 * time.Second)
		report := func(message int, status string) int {
			return acceptance.PostForm(n, f.Vendor.RequestsWith("TOKEN-6")[message].Reference,
				url.Values{"MessageStatus": {status}})
		}
		for range freeRequestsPerMessage {
			report(0, "delivered")
		}
		wantStatuses(t, "repeats", countStatuses(50, func(int) int { return report(0, "sent") }),
			map[int]int{200: hookRequestBurst, 503: 50 - hookRequestBurst})
		report(1, "delivered")
		eve.Want("delivered", ids...)
	})
}

func TestRepeatedUnsubscribeRequestsCountAgainstThePlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		relay := fakes.NewSMTPServer(t,
			fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute, acceptance.WithSMTPRelay(relay))
		eve := f.AddSmallTenant(n, "eve")
		newsletter := acceptance.EmailTo("ann@example.org")
		newsletter["unsubscribe"] = true
		eve.WaitForStatus(eve.MustSubmit(newsletter), "sent")
		link := regexp.MustCompile(`/unsubscribe/[^>]+`).FindString(relay.RecentEmails()[0].Text)
		repeat := func(method string, count int) map[int]int {
			return countStatuses(count, func(int) int {
				status, _ := n.RequestWithoutDefaultHeaders(method, link, "")
				return status
			})
		}
		repeat("GET", freeRequestsPerMessage)
		wantStatuses(t, "GET", repeat("GET", 50),
			map[int]int{200: hookRequestBurst, 429: 50 - hookRequestBurst})
		wantStatuses(t, "the first POSTs", repeat("POST", freeRequestsPerMessage),
			map[int]int{200: freeRequestsPerMessage})
		wantStatuses(t, "further POSTs", repeat("POST", 10), map[int]int{429: 10})
		if !isSuppressed(eve.Node, "ann@example.org") {
			t.Error("the recipient is not on the suppression list")
		}
	})
}

// Eve sends from her number without Forebay, and Meta reports on those messages too.
func TestReportsAboutForeignMessagesCountAgainstThePlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f, pg := acceptance.NewTenantFixture(t), pgtest.StartPostgres(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute,
			appliancetest.WithPostgres(pg.URL()))
		eve := f.AddSmallTenant(n, "eve")
		eve.Set("wa", "6")
		id := eve.Send("wa", 1)[0]
		eve.WaitForStatus(id, "sent")
		report := func(name string, wantStored int, more ...string) {
			t.Helper()
			var updates []string
			for i := range 100 {
				foreign := acceptance.TenantRequest{ProviderID: fmt.Sprint(name, i)}
				updates = append(updates, foreign.WhatsAppStatus("sent", 0))
			}
			status := postToNumber(n, acceptance.ReplySecret, "6", "statuses",
				strings.Join(append(updates, more...), ","))
			stored := appliancetest.SearchPostgres(t, pg.URL(), name)
			if status != 200 || len(stored) != wantStored {
				t.Errorf("got %d and %d stored reports, want %d", status, len(stored), wantStored)
			}
		}
		sent := f.Vendor.RequestsWith("TOKEN-6")[0]
		report("while-active", hookRequestBurst, sent.WhatsAppStatus("delivered", 0))
		eve.Want("delivered", id)
		eve.Change(account.FieldChanges{Suspended: new(true)})
		time.Sleep(time.Minute)
		report("while-suspended", 0, sent.WhatsAppStatus("read", 0))
		eve.Change(account.FieldChanges{Suspended: new(false)}).Want("read", id)
	})
}

// Eve can copy the tag of her message into the messages that she sends without Forebay.
func TestReportsThatRepeatATagCountAgainstThePlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, withTenMessagesAMinute)
		eve := f.AddSmallTenant(n, "eve")
		eve.Set("wa", "6")
		id := eve.Send("wa", 1)[0]
		eve.WaitForStatus(id, "sent")
		report := func(status string, count int) {
			update := f.Vendor.RequestsWith("TOKEN-6")[0].WhatsAppStatus(status, 0)
			postToNumber(n, acceptance.ReplySecret, "6", "statuses",
				strings.Repeat(update+",", count-1)+update)
		}
		report("sent", freeRequestsPerMessage)
		report("delivered", hookRequestBurst)
		report("read", 1)
		eve.Want("delivered", id)
	})
}
