package channels

import (
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

func fetchDeliveries(t *testing.T, n *appliancetest.Node) monitor.Deliveries {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "get the status", err)
	return s.Deliveries
}

// sumMetric adds up the series with the given prefix over all nodes.
func sumMetric(c *appliancetest.Cluster, seriesPrefix string) (sum float64) {
	for id, n := range c.Nodes {
		if n.StartupConfig().NodeID == id { // the only node is counted once
			sum += n.Metric(seriesPrefix)
		}
	}
	return sum
}

func fetchAccountActivity(t *testing.T, n *appliancetest.Node, query string) monitor.AccountActivityList {
	t.Helper()
	list, err := admin.Call[monitor.AccountActivityList](t.Context(), n.Admin.Client,
		"GET /account-activity"+query, nil)
	must(t, "list the accounts", err)
	return list
}

// Login codes behind a dead provider have left the WAL. Every node must count each of them as
// waiting exactly once.
func TestStatusCountsLoginCodesStuckBehindADeadProvider(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		rules := fakes.NewFaultRules(t, 1).ForFirstRequests(math.MaxInt32, "rcpt 421 4.3.2")
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, rules, nil)
		c := acceptance.StartNodes(t, 3, append(options, acceptance.WithSMTPRelay(relay))...)
		for _, n := range c.Nodes {
			mail := acceptance.EmailTo("ann@example.org")
			mail["priority"] = "critical"
			n.MustSubmit(mail)
			mail["priority"] = "high"
			mail["ttl_seconds"] = 70
			n.MustSubmit(mail)
			mail["send_at"] = time.Now().Add(24 * time.Hour)
			n.MustSubmit(mail)
		}
		time.Sleep(4 * time.Second)
		if d := fetchDeliveries(t, c.Nodes[1]); d.Total.Waiting.Count != 6 {
			t.Errorf("after 4 s: got %+v, want 6 waiting", d)
		}
		time.Sleep(46 * time.Second)
		for id, n := range c.Nodes {
			d := fetchDeliveries(t, n)
			email := d.Channel("email")
			if w := email.Waiting; w.Count != 6 || w.Scheduled != 3 || w.InWAL != 0 ||
				d.Uncounted != nil || d.Estimated {
				t.Errorf("node %d: got %+v, want exactly 6 waiting and 3 scheduled emails", id, d)
			}
			const age = `forebay_waiting_shared_age_seconds{channel="email",priority=`
			if n.Metric(`forebay_waiting_messages{channel="email"}`) != 6 ||
				n.Metric(age+`"critical"}`) < 30 || n.Metric(age+`"normal"}`) != 0 ||
				n.Metric(`forebay_waiting_oldest_age_seconds{channel="email"}`) < 30 ||
				n.Metric("forebay_waiting_count_exact") != 1 {
				t.Errorf("node %d: the metrics differ from %+v:\n%s", id, d, n.ScrapeMetrics())
			}
			if a := fetchAccountActivity(t, n, "").Data[0]; a.Waiting.Count != 6 || !a.Delayed ||
				a.Usage.Quotas[0].Used > 1<<20 {
				t.Errorf("node %d: got %+v, want 6 delayed messages and little storage", id, a)
			}
		}

		time.Sleep(30 * time.Second)
		rules.Clear()
		appliancetest.EventuallyWithSlowPolling(t, 15*time.Minute, "the relay accepts the codes",
			func() bool { return relay.TotalAccepted() >= 3 })
		time.Sleep(15 * time.Second)
		email := fetchDeliveries(t, c.Nodes[2]).Channel("email")
		if hour := email.LastHour; hour.Sent != 3 || hour.Failed != 3 ||
			hour.TimeToSend.P50 < 70 || email.Waiting.Count != 0 {
			t.Errorf("after the outage: got %+v, want 3 sent late and 3 expired", email)
		}
		byPriority := fetchDeliveries(t, c.Nodes[2]).Priorities
		if byPriority[0].Name != "critical" || byPriority[0].LastHour.Sent != 3 ||
			byPriority[0].LastHour.TimeToSend != email.LastHour.TimeToSend {
			t.Errorf("got %+v, want the codes of all nodes under their priority", byPriority)
		}
		for series, want := range map[string]float64{
			`messages_sent_total{channel="email"}`:                                     3,
			`messages_failed_total{channel="email",status="expired",was_sent="false"}`: 3,
			`time_to_send_seconds_count{channel="email",priority="critical"}`:          3,
			`time_to_send_seconds_bucket{channel="email",priority="critical",le="60"}`: 0,
		} {
			if got := sumMetric(c, "forebay_"+series); got != want {
				t.Errorf("got %s %v, want %v", series, got, want)
			}
		}

		if c.Nodes[3] == c.Nodes[1] {
			return // the embedded store has only one node
		}
		c.Kill(3)
		time.Sleep(15 * time.Second)
		if d := fetchDeliveries(t, c.Nodes[1]); !slices.Equal(d.Uncounted, []string{"node 3"}) {
			t.Errorf("got uncounted = %q, want node 3", d.Uncounted)
		}
		if list := fetchAccountActivity(t, c.Nodes[1], ""); list.Uncounted == nil {
			t.Errorf("the list of accounts does not mention the missing node: %+v", list)
		}
	})
}

func TestStatusCountsTheWALWhileTheDatabaseIsDown(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), acceptance.WithSMTPRelay(relay))
		pg.Kill()
		n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		n.MustSubmit(map[string]any{"channel": "archive", "body": "not a delivery"})
		n = n.Restart()
		n.MustSubmit(acceptance.EmailTo("bob@example.org"))
		time.Sleep(40 * time.Second)
		d := fetchDeliveries(t, n)
		if email := d.Channel("email"); d.Total.Waiting.Count != 2 || email.Waiting.InWAL != 2 ||
			!slices.Equal(d.Uncounted, []string{"the database"}) {
			t.Errorf("got %+v, want 2 emails in the WAL and an uncounted database", d)
		}
		const age = `forebay_waiting_shared_age_seconds{channel="email",priority=`
		if text := n.ScrapeMetrics(); n.Metric(`forebay_waiting_messages{channel="email"}`) != 2 ||
			n.Metric(age+`"normal"}`) < 40 || strings.Contains(text, age+`"critical"}`) ||
			!strings.Contains(text, "\nforebay_waiting_count_exact 0\n") {
			t.Errorf("want 2 old emails, and no 0 for what is unknown, in:\n%s", text)
		}
		if a := fetchAccountActivity(t, n, "").Data[0]; a.Waiting.InWAL != 2 {
			t.Errorf("got %+v, want 2 messages in the WAL", a)
		}
		pg.Start()
		time.Sleep(time.Minute)
		d = fetchDeliveries(t, n)
		if d.Total.Waiting.Count != 0 || d.Total.LastHour.Sent != 2 || d.Uncounted != nil {
			t.Errorf("after the outage: got %+v, want 2 sent and none waiting", d)
		}
	})
}

// The messages fail in the response or in a later report, which reaches another node. Neither their
// acceptance nor the callbacks about them may count as a delivery.
func TestFailedMessagesAndTheirCallbacksAreNotCountedAsDelivered(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		rules := fakes.NewFaultRules(t, 1).ForEveryNthRequest(2, fakes.WhatsAppErrorFault(400, 131026, 0))
		provider := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		provider.SetAsyncFailureRate(1)
		provider.PauseUpdates()
		var callbackCount atomic.Int32
		receiver := sim.NewServer(t,
			http.HandlerFunc(func(http.ResponseWriter, *http.Request) { callbackCount.Add(1) }))
		c := acceptance.StartNodes(t, 3,
			append(options, acceptance.WithWhatsApp(t, provider), appliancetest.WithWebhooks)...)
		provider.PostUpdatesTo(c.Nodes[2].URL + "/hooks/whatsapp")
		n := c.Nodes[1]
		for i := range 20 {
			m := acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i))
			m["callback_url"] = receiver.URL
			n.MustSubmit(m)
		}
		time.Sleep(5 * time.Second)
		if hour := fetchDeliveries(t, n).Total.LastHour; hour.Sent != 10 || hour.Failed != 10 {
			t.Errorf("before the reports: got %+v, want 10 sent and 10 failed", hour)
		}
		provider.PostPendingUpdates(10)
		time.Sleep(10 * time.Second)
		for id, n := range c.Nodes {
			if n.StartupConfig().NodeID != id {
				continue // the only node is counted once
			}
			s, err := n.Admin.Status(t.Context())
			must(t, "get the status", err)
			d := s.Deliveries
			for _, period := range []monitor.OutcomeSummary{d.Total.LastMinute, d.Total.LastHour} {
				if period.Sent != 0 || period.Failed != 20 || period.TimeToSend.P99 != 0 {
					t.Errorf("node %d: got %+v, want only 20 failed", id, period)
				}
			}
			// Each message was queued and has failed, and half of them were sent in between.
			if got := d.Callbacks.LastHour.Sent; got != 50 || callbackCount.Load() != 50 {
				t.Errorf("node %d counts %d callbacks, and %d arrived; want 50", id, got, callbackCount.Load())
			}
			providers, err := n.Admin.Providers(t.Context())
			must(t, "list the providers", err)
			if p := providers[0]; p.Name != "whatsapp" || p.SentCount != 0 || p.FailedCount != 20 {
				t.Errorf("node %d lists %+v, want only 20 failed", id, p)
			}
			for _, channel := range s.Channels {
				if hour := d.Channel(channel.Name).LastHour; channel.SentCount != hour.Sent ||
					channel.FailedCount != hour.Failed {
					t.Errorf("node %d: got %+v, want the counts of %+v", id, channel, hour)
				}
			}
		}
		for series, want := range map[string]float64{
			"final_total": 20, "sent_total": 10, "failed_total": 20,
			`failed_total{channel="whatsapp",status="undelivered",was_sent="true"}`: 10,
		} {
			if got := sumMetric(c, "forebay_messages_"+series); got != want {
				t.Errorf("got %s %v, want %v", series, got, want)
			}
		}
	})
}

func TestAccountsInTroubleAreListedFirst(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		for i := range monitor.MaxListedAccounts {
			appliancetest.EnsureAccount(t, c.Nodes[1].Admin, fmt.Sprint("idle", i), "basic")
		}
		n := c.Nodes[2]
		n.APIKey = appliancetest.EnsureAccount(t, n.Admin, "zeta", "basic")
		countByStatus := map[int]int{}
		for range 30 {
			status, _ := n.Submit(`{"channel":"archive","body":"b"}`)
			countByStatus[status]++
		}
		time.Sleep(15 * time.Second)
		list := fetchAccountActivity(t, c.Nodes[1], "")
		if len(list.Data) != monitor.MaxListedAccounts || !list.HasMore {
			t.Fatalf("got %d accounts, has_more = %v", len(list.Data), list.HasMore)
		}
		if a := list.Data[0]; a.Account != "zeta" || a.RateLimited == 0 || a.Usage.RateLimit != 100 ||
			int(a.RateLimited) != countByStatus[http.StatusTooManyRequests] ||
			int(a.Usage.RateUsed) != countByStatus[http.StatusAccepted] {
			t.Errorf("got %+v first, want zeta with the responses %v", a, countByStatus)
		}
		if list = fetchAccountActivity(t, n, "?search=idle4"); len(list.Data) != 11 || list.HasMore {
			t.Errorf("search: got %+v, want idle4 and idle40 to idle49", list)
		}
		time.Sleep(2 * time.Minute)
		if a := fetchAccountActivity(t, c.Nodes[1], "").Data[0]; a.Account != "zeta" || a.Usage.RateUsed != 0 {
			t.Errorf("after two idle minutes: got %+v first, want zeta without usage", a)
		}
	})
}

func TestEndpointThatNeverRespondsIsFailing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		hang := http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			_, _ = io.Copy(io.Discard, r.Body)
			<-r.Context().Done()
		})
		url := sim.NewServer(t, hang).URL
		callAPI := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView]
		for node, n := range appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks).Nodes {
			id := callAPI(n, "POST", "", map[string]any{"url": url}).ID
			n.MustSubmit(map[string]any{"channel": "webhook", "to": id, "body": "{}"})
			time.Sleep(n.StartupConfig().Channels.Webhook.Timeout + time.Second)
			if state := callAPI(n, "GET", "/"+id, nil).State; state != "failing" {
				t.Errorf("node %d: got the state %q after a timeout", node, state)
			}
			callAPI(n, "DELETE", "/"+id, nil)
		}
	})
}
