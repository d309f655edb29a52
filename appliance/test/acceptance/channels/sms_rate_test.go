package channels

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// textWithSegments returns a text that is sent as n segments of UCS-2.
func textWithSegments(n int) string { return strings.Repeat("ж", 67*n) }

// senderQueue is the queue of a Twilio sender with one segment a second, which accepts requests at
// any rate: https://www.twilio.com/docs/api/errors/21611.
type senderQueue struct {
	mu          sync.Mutex
	emptyAt     time.Time
	longest     time.Duration        // the most work that the queue has held
	segments    int                  // accepted so far
	departureOf map[string]time.Time // by recipient
}

func (q *senderQueue) add(to string, segments int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.emptyAt.Before(time.Now()) {
		q.emptyAt = time.Now()
	}
	q.departureOf[to] = q.emptyAt
	q.emptyAt = q.emptyAt.Add(time.Duration(segments) * time.Second)
	q.longest = max(q.longest, time.Until(q.emptyAt))
	q.segments += segments
}

func TestCodeOvertakesCampaignAtOneSegmentASecondOnThreeNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, c := range []struct{ segments, campaignNodes int }{{1, 3}, {3, 3}, {12, 1}} {
		t.Run(fmt.Sprintf("%d segments on %d nodes", c.segments, c.campaignNodes), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				testCodeOvertakesCampaign(t, c.segments, c.campaignNodes)
			})
		})
	}
}

func testCodeOvertakesCampaign(t *testing.T, segments, campaignNodes int) {
	const nodes, ttl, duration = 3, 20 * time.Second, 40 * time.Second
	codeRecipients := []string{"+4915112399901", "+4915112399902", "+4915112399903"}
	queue := &senderQueue{departureOf: map[string]time.Time{}}
	v := newSMSVendors(t, "sms", "preset: twilio, per_second: 1")
	v.onRequest(func(_ http.ResponseWriter, r smsRequest) bool {
		if slices.Contains(codeRecipients, r.to) {
			queue.add(r.to, 1)
		} else {
			queue.add(r.to, segments)
		}
		return false
	})
	cluster := appliancetest.StartCluster(t, nodes, v.configure)
	v.assignProviders(cluster.Nodes[1])
	time.Sleep(2 * time.Second)

	start := time.Now()
	for i := range 16 * campaignNodes {
		cluster.Nodes[uint16(1+i%campaignNodes)].MustSubmit(map[string]any{"channel": "sms", "priority": "low",
			"to": acceptance.PhoneNumber(i), "body": textWithSegments(segments)})
	}
	time.Sleep(time.Second)
	codesAt := time.Now()
	for i, to := range codeRecipients {
		cluster.Nodes[uint16(1+i)].MustSubmit(map[string]any{"channel": "sms", "priority": "critical",
			"to": to, "body": "Code 4815", "ttl_seconds": ttl.Seconds()})
	}
	time.Sleep(time.Until(start.Add(duration)))

	queue.mu.Lock()
	defer queue.mu.Unlock()
	for i, to := range codeRecipients {
		if at, isSent := queue.departureOf[to]; !isSent || at.Sub(codesAt) > ttl {
			t.Errorf("the code of node %d: sent %t, after %v", i+1, isSent, at.Sub(codesAt))
		}
	}
	if limit := time.Duration(campaignNodes*segments+nodes) * time.Second; queue.longest > limit {
		t.Errorf("Twilio's queue held %v of work, want at most one message of each kind and node", queue.longest)
	}
	if want := int(duration.Seconds()) * campaignNodes / nodes; queue.segments < want {
		t.Errorf("Twilio got %d segments in %v, want at least %d", queue.segments, duration, want)
	}
}

func TestAccountsShareASenderBySegments(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const long, short = 5, 1
		f := acceptance.NewTenantFixture(t)
		f.Providers["plain"].MessagesPerSecond = 2
		n := appliancetest.Start(t, f.Configure)
		idsBySegments := map[int][]string{}
		tenants := map[int]acceptance.TenantClient{
			long: f.AddTenant(n, "ann", "plain"), short: f.AddTenant(n, "bob", "plain"),
		}
		for i := range 50 {
			for segments, tenant := range tenants {
				idsBySegments[segments] = append(idsBySegments[segments], tenant.MustSubmit(map[string]any{
					"channel": "sms", "to": acceptance.PhoneNumber(i), "body": textWithSegments(segments)}))
			}
		}
		time.Sleep(30 * time.Second)

		for segments, ids := range idsBySegments {
			sent := 0
			for _, id := range ids {
				if tenants[segments].GetMessage(id).Status == "sent" {
					sent += segments
				}
			}
			if sent < 30-long || sent > 30+long {
				t.Errorf("the account with %d segments a message has sent %d of 60 segments", segments, sent)
			}
		}
	})
}

func TestAccountsOwnRateReplacesTheProvidersForThatAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		withRate := func(number, rate string) string {
			return strings.Replace(acceptance.TenantSettings("slow", number), "{", `{"per_second":`+rate+",", 1)
		}
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure)
		var tenants []acceptance.TenantClient
		for _, name := range []string{"ann", "bob", "eve"} {
			tenants = append(tenants, f.AddTenant(n, name, "slow"))
		}
		tenants[0].Call("PUT", "slow", withRate("1", "1"), 200)
		tenants[1].Call("PUT", "slow", withRate("2", "10"), 200)
		tenants[2].Call("PUT", "slow", withRate("3", "10"), 200)
		tenants[2].Set("slow", "3") // the provider's 2 a second apply again
		for rate, status := range map[string]int{"0": 422, "-1": 422, "10001": 422, "1.5": 400, `"3"`: 400} {
			tenants[0].Call("PUT", "slow", withRate("1", rate), status)
		}

		must(t, "stop", n.Stop())
		n = appliancetest.StartWithConfig(t, n.StartupConfig())
		for _, tenant := range tenants {
			for i := range 6 {
				tenant.Through(n).MustSubmit(map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(i),
					"body": textWithSegments(2)})
			}
		}
		time.Sleep(11 * time.Second)

		for token, want := range map[string]time.Duration{
			"TOKEN-1": 10 * time.Second, "TOKEN-2": time.Second, "TOKEN-3": 5 * time.Second,
		} {
			r := f.Vendor.RequestsWith(token)
			if len(r) != 6 || r[5].At.Sub(r[0].At).Round(100*time.Millisecond) != want {
				t.Errorf("%s: got %+v, want 6 requests over %v", token, r, want)
			}
		}
		if text := tenants[1].Through(n).MustGet("/v1/providers/slow"); !strings.Contains(text, `"per_second":10`) {
			t.Errorf("the account's rate is missing from %s", text)
		}
	})
}

func TestAccountsOwnRateNeedsFinalizedUpgrade(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		n := appliancetest.Start(t, f.Configure, acceptance.BeforeFinalizing(t))
		tenant := f.AddTenant(n, "ann", "slow")
		withRate := strings.Replace(acceptance.TenantSettings("slow", "1"), "{", `{"per_second":1,`, 1)

		tenant.Set("slow", "1")
		tenant.Call("PUT", "slow", withRate, 403)
		acceptance.FinalizeUpgrade(t, n)
		tenant.Call("PUT", "slow", withRate, 200)
	})
}

func TestTwiliosQueueErrorsNameTheSettingAndOverflowIsRetried(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		v := newSMSVendors(t, "sms", "preset: twilio, unknown_outcome: fail")
		n := v.start(options...)
		for i, c := range []struct {
			source, code, want string
			wantRequests       int
		}{
			{"response", "30001", "sent", 2},
			{"report", "30001", "sent", 2},
			{"early report", "30001", "sent", 2},
			{"report before a lost response", "30001", "sent", 2},
			{"response", "30036", "failed final delivery_failed 400", 1},
			{"report", "30036", "undelivered final delivery_failed 30036", 1},
		} {
			t.Logf("%s: %s", c.code, c.source)
			v.onRequest(func(w http.ResponseWriter, r smsRequest) bool {
				switch {
				case r.number > 1:
					time.Sleep(time.Second) // so that the test sees the error of the first attempt
					acceptance.RespondJSON(w, 201, `{"sid": "SM2"}`)
				case c.source == "response":
					acceptance.RespondJSON(w, 400, `{"code": `+c.code+`}`)
				case c.source == "early report":
					r.report(n, "failed "+c.code)
					return false
				case c.source == "report before a lost response":
					r.report(n, "queued")
					r.report(n, "failed "+c.code)
					panic(http.ErrAbortHandler)
				default:
					return false
				}
				return true
			})
			to := acceptance.PhoneNumber(i)
			id, first := v.send(n, "sms", to)
			if c.source == "report" {
				first.report(n, "failed "+c.code)
				first.report(n, "queued") // out of order
			}
			if text := n.MustGet("/v1/messages/" + id); !strings.Contains(text, "per_second") {
				t.Errorf("the error does not name the setting: %s", text)
			}

			time.Sleep(10 * time.Second)
			if c.source != "response" {
				first.report(n, "failed "+c.code) // a repeat must not cause another copy
				time.Sleep(10 * time.Second)
			}
			wantSMS(t, n, id, c.want)
			if got := len(v.requestsFor(to)); got != c.wantRequests {
				t.Errorf("got %d requests, want %d", got, c.wantRequests)
			}
		}

		v.onRequest(nil)
		id, r := v.send(n, "sms", acceptance.Patient)
		if status, text := n.Request("PUT", "/v1/suppressions/"+acceptance.Patient, "{}"); status/100 != 2 {
			t.Fatalf("suppress the recipient: %d %s", status, text)
		}
		r.report(n, "failed 30001")
		time.Sleep(10 * time.Second)
		if m := n.GetMessage(id); m.Status != "suppressed" || len(v.requestsFor(acceptance.Patient)) != 1 {
			t.Errorf("the retry has ignored a suppression: %+v", m)
		}
	})
}
