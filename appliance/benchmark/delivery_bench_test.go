//go:build bench

package benchmark

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/testenv/fakes"
	"forebay/appliance/testenv/pgtest"
	"forebay/httpapi"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/email"
	"forebay/sink/webhook"
	"forebay/wal/message"
)

const (
	benchWorkers = 32 // concurrent deliveries, for both Forebay and the baseline loop
	// providerLatency is the response time of a nearby provider. The fake servers add it, because
	// they run locally and have no network latency of their own.
	providerLatency = 5 * time.Millisecond
)

// deliveryFixture is a fake provider or receiver that can be reached in two ways: through a node,
// or directly with the channel client that a node would use.
type deliveryFixture struct {
	message       message.Message
	client        sink.Channel
	pauseReceiver func() (resume func())
	setLatency    func(time.Duration)
	acceptedCount func() int
	nodeOption    appliancetest.Option
	addSecret     func(secret string) // registers a webhook signing secret; nil if none is needed
	callbackURL   string              // the messages' callback_url; empty means none
}

// usePostgres makes the fixture's nodes store their messages in PostgreSQL.
func (f *deliveryFixture) usePostgres(b *testing.B) {
	channel, pg := f.nodeOption, pgtest.StartPostgres(b)
	f.nodeOption = func(to *config.Config) {
		channel(to)
		appliancetest.WithPostgres(pg.NewDatabase())(to) // each node is a cluster of its own
	}
}

// BenchmarkDelivery compares two ways of sending messages. The first is delivery through a node,
// which records every outcome. The second is a baseline loop that calls the same channel client
// directly.
//
// The fake provider is paused until all messages are accepted and stored. It runs on the same CPUs
// as the sending code. In the cases with zero provider latency, the benchmark therefore measures
// only CPU cost.
func BenchmarkDelivery(b *testing.B) {
	type benchmarkCase struct {
		store, channel string
		messageCount   int
		latency        time.Duration
		newFixture     func(*testing.B) deliveryFixture
		want           float64 // the minimum throughput, as a fraction of the baseline loop's throughput
	}
	var settings []benchmarkCase
	for _, store := range []string{"postgres", "embedded"} {
		settings = append(settings, benchmarkCase{store, "webhook", 50_000, 0, newWebhookFixture, 0.3}, benchmarkCase{store, "webhook", 50_000, providerLatency, newWebhookFixture, 0.85},
			benchmarkCase{store, "email", 10_000, 0, newEmailFixture, 0.3}, benchmarkCase{store, "email", 10_000, providerLatency, newEmailFixture, 0.85})
	}
	for _, c := range settings {
		b.Run(fmt.Sprintf("store=%s/channel=%s/latency=%v", c.store, c.channel, c.latency), func(b *testing.B) {
			messageCount := c.messageCount
			if testing.Short() {
				messageCount /= 10
			}
			fixture := c.newFixture(b)
			fixture.setLatency(c.latency)
			if c.store == "postgres" {
				fixture.usePostgres(b)
			}
			for range b.N {
				directRate := fixture.measureDirectDeliveryRate(b, messageCount/5)
				rateViaNode := fixture.measureNodeDeliveryRate(b, messageCount)
				directRate = (directRate + fixture.measureDirectDeliveryRate(b, messageCount/5)) / 2
				b.ReportMetric(rateViaNode, "sends/s")
				b.ReportMetric(rateViaNode/directRate, "ratio")
				addResultRow(fmt.Sprintf("%s deliveries through Forebay (%s) ÷ a loop with the same client; provider latency %v", c.channel, c.store, c.latency),
					fmt.Sprintf("%.2f (%d: %.0f/s ÷ %.0f/s)", rateViaNode/directRate, messageCount, rateViaNode, directRate), fmt.Sprint("≥ ", c.want))
			}
		})
	}
}

// BenchmarkEvents compares the CPU time of two ways to reach three endpoints: one event that fans
// out to them, and three separate webhook messages. It measures from acceptance until all outcomes
// are recorded.
func BenchmarkEvents(b *testing.B) {
	total := 10_000
	if testing.Short() {
		total /= 10
	}
	for _, store := range []string{"embedded", "postgres"} {
		b.Run("store="+store, func(b *testing.B) {
			fixture := newWebhookFixture(b)
			if store == "postgres" {
				fixture.usePostgres(b)
			}
			node := fixture.startNode(b)
			defer func() { mustSucceed(b, node.Stop()) }()
			webhookLines := ""
			for i := range 3 {
				e := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](node, "POST", "",
					map[string]any{"url": fmt.Sprint(fixture.message.To, i), "types": []string{"a.*"}, "secret": benchSecret})
				webhookLines += fmt.Sprintf(`{"channel":"webhook","type":"a.b","to":%q,"payload":{"a":1}}`+"\n", e.ID)
			}
			measureCPUCost := func(batchBody string, linesPerRound, finalMessagesPerRound int) time.Duration {
				finalCountBefore, cpuBefore := node.Metric("forebay_messages_final_total{"), ownCPUTime()
				postBatch(b, node.Target(), strings.Repeat(batchBody, total), linesPerRound*total)
				waitForFinishedMessages(b, node, int(finalCountBefore)+finalMessagesPerRound*total)
				return (ownCPUTime() - cpuBefore) / time.Duration(total)
			}
			for range b.N {
				webhookCost := measureCPUCost(webhookLines, 3, 3)
				// Expect four final statuses: one for the event and one for each of its three
				// deliveries.
				eventCost := measureCPUCost(`{"channel":"webhook","type":"a.b","payload":{"a":1}}`+"\n", 1, 4)
				b.ReportMetric(float64(eventCost)/float64(webhookCost), "ratio")
				addResultRow("CPU time of an event to three endpoints ("+store+") ÷ three webhooks",
					fmt.Sprintf("%.2f (%v ÷ %v)", float64(eventCost)/float64(webhookCost), eventCost, webhookCost), "≤ 0.9")
			}
		})
	}
}

// BenchmarkCallbacks measures the cost of sending two callbacks per email, one for the status
// "queued" and one for "sent".
func BenchmarkCallbacks(b *testing.B) {
	total := 10_000
	if testing.Short() {
		total /= 10
	}
	callbacks := fakes.NewWebhookReceiver(b, false, nil, benchSecret)
	fixture := newEmailFixture(b)
	fixture.setLatency(providerLatency)
	fixture.addSecret = callbacks.AddSecret
	emailOption := fixture.nodeOption
	fixture.nodeOption = func(c *config.Config) { emailOption(c); appliancetest.WithWebhooks(c) }
	withCallbacks := fixture
	withCallbacks.callbackURL = callbacks.URL() + "/callbacks"
	for range b.N {
		callbacksBefore := callbacks.TotalAccepted()
		rateWithoutCallbacks, callbacksAfterBaseline := fixture.measureNodeDeliveryRate(b, total), callbacks.TotalAccepted()
		rate := withCallbacks.measureNodeDeliveryRate(b, total)
		if callbacksAfterBaseline != callbacksBefore || callbacks.TotalAccepted() != callbacksAfterBaseline+2*total {
			b.Errorf("got %d callbacks without a callback_url and %d for %d messages with one, want 0 and two per message", callbacksAfterBaseline-callbacksBefore, callbacks.TotalAccepted()-callbacksAfterBaseline, total)
		}
		b.ReportMetric(rate, "sends/s")
		b.ReportMetric(rate/rateWithoutCallbacks, "ratio")
		addResultRow("emails with a callback for each status ÷ without callbacks", fmt.Sprintf("%.2f (%d: %.0f/s ÷ %.0f/s)", rate/rateWithoutCallbacks, total, rate, rateWithoutCallbacks), "")
	}
}

// BenchmarkManyAccounts measures delivery when every message belongs to a different account. The
// baseline is the same node, with the same accounts, delivering as many messages for a single
// account.
func BenchmarkManyAccounts(b *testing.B) {
	total := 100_000
	if testing.Short() {
		total /= 10
	}
	for _, latency := range []time.Duration{0, providerLatency} {
		for _, store := range []string{"embedded", "postgres"} {
			b.Run(fmt.Sprintf("store=%s/latency=%v", store, latency), func(b *testing.B) {
				fixture := newEmailFixture(b)
				fixture.setLatency(latency)
				if store == "postgres" {
					fixture.usePostgres(b)
				}
				for range b.N {
					oneAccount, manyAccounts := fixture.measureOneAndManyAccountRates(b, total)
					b.ReportMetric(manyAccounts/oneAccount, "ratio")
					addResultRow(fmt.Sprintf("emails from %d accounts (%s) ÷ as many from one account; provider latency %v", total, store, latency),
						fmt.Sprintf("%.2f (%.0f/s ÷ %.0f/s)", manyAccounts/oneAccount, manyAccounts, oneAccount), "≥ 0.95")
				}
			})
		}
	}
}

// measureNodeDeliveryRate delivers n messages through a node and returns the deliveries per second.
func (f deliveryFixture) measureNodeDeliveryRate(b *testing.B, n int) float64 {
	b.Helper()
	node := f.startNode(b)
	if f.addSecret != nil {
		secret, err := node.Admin.WebhookSecret(context.Background(), "acme")
		mustSucceed(b, err)
		f.addSecret(secret.Secret)
	}
	defer func() { mustSucceed(b, node.Stop()) }() // Stop waits for the status callbacks in flight
	return f.measureDelivery(b, node, n, func() { postBatch(b, node.Target(), strings.Repeat(f.batchRequestLine(), n), n) })
}

// measureOneAndManyAccountRates measures deliveries per second in two runs. In the first run, one
// account sends n messages. In the second, n accounts send one message each.
func (f deliveryFixture) measureOneAndManyAccountRates(b *testing.B, n int) (oneAccount, manyAccounts float64) {
	b.Helper()
	node := f.startNode(b)
	apiKeys := make([]string, n)
	forEachConcurrently(b, accountNames(n), func(i int, name string) error {
		if _, err := node.Admin.CreateAccount(context.Background(), cluster.CreateAccountRequest{ID: name, Plan: "premium"}); err != nil {
			return err
		}
		key, err := node.Admin.CreateKey(context.Background(), name, cluster.CreateKeyRequest{Label: "bench"})
		apiKeys[i] = key.Secret
		return err
	})
	oneAccount = f.measureDelivery(b, node, n, func() { postBatch(b, node.Target(), strings.Repeat(f.batchRequestLine(), n), n) })
	manyAccounts = f.measureDelivery(b, node, n, func() {
		forEachConcurrently(b, apiKeys, func(_ int, key string) error {
			target := appliancetest.APITarget{URL: node.URL, APIKey: key, Client: node.Client}
			if target.TrySubmit(map[string]any{"channel": f.message.Channel.String(), "to": f.message.To, "subject": f.message.Subject, "body": f.message.Body}) == "" {
				return errors.New("the message was not accepted")
			}
			return nil
		})
	})
	mustSucceed(b, node.Stop())
	return oneAccount, manyAccounts
}

func (f deliveryFixture) startNode(b *testing.B) *appliancetest.Node {
	b.Helper()
	return appliancetest.Start(b, func(c *config.Config) {
		c.RateLimiting.Enabled = false
		c.CircuitBreaker.Timeout, c.Channels.Webhook.Timeout = 5*time.Minute, 5*time.Minute
	}, f.nodeOption)
}

// batchRequestLine returns the fixture's message as one line of a batch request.
func (f deliveryFixture) batchRequestLine() string {
	m, extraFields := f.message, ""
	if m.Subject != "" {
		extraFields = fmt.Sprintf(`,"subject":%q`, m.Subject)
	}
	if f.callbackURL != "" {
		extraFields += fmt.Sprintf(`,"callback_url":%q`, f.callbackURL)
	}
	return fmt.Sprintf(`{"channel":%q,"to":%q,"body":%q%s}`+"\n", m.Channel, m.To, m.Body, extraFields)
}

// measureDelivery returns how many messages per second the node delivers. The fake provider is
// paused while the submit function queues n messages. Timing starts when the provider is resumed.
func (f deliveryFixture) measureDelivery(b *testing.B, node *appliancetest.Node, n int, submit func()) float64 {
	b.Helper()
	acceptedBefore, finalCountBefore := f.acceptedCount(), node.Metric("forebay_messages_final_total{")
	resume := f.pauseReceiver()
	submit()
	waitForStoredCount(b, node, n+int(finalCountBefore))
	start, cpuBefore := time.Now(), ownCPUTime()
	resume()
	appliancetest.Eventually(b, 5*time.Minute, "all messages are sent", func() bool { return f.acceptedCount() >= acceptedBefore+n })
	sendDuration := time.Since(start)
	waitForFinishedMessages(b, node, n+int(finalCountBefore))
	elapsed := time.Since(start)
	b.Logf("%d sent in %v, recorded after %v; %v of CPU time each", n, sendDuration.Round(time.Millisecond), elapsed.Round(time.Millisecond),
		(ownCPUTime()-cpuBefore)/time.Duration(n))
	return float64(n) / elapsed.Seconds()
}

// measureDirectDeliveryRate measures the baseline rate. It sends n messages directly through the
// channel's client, without the rest of Forebay, and returns the deliveries per second.
func (f deliveryFixture) measureDirectDeliveryRate(b *testing.B, n int) float64 {
	b.Helper()
	var nextIndex atomic.Int64
	var workers sync.WaitGroup
	start, cpuTimeAtStart := time.Now(), ownCPUTime()
	for range benchWorkers {
		workers.Go(func() {
			for i := nextIndex.Add(1); i <= int64(n); i = nextIndex.Add(1) {
				d := &sink.Delivery{Attempt: 1, Record: message.Record{Message: f.message,
					ID: message.NewID(uint64(time.Now().UnixMilli()), 1, 1, message.Normal, uint64(i))}}
				if _, err := f.client.Send(context.Background(), d); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	workers.Wait()
	b.Logf("%d sent directly in %v; %v of CPU time each", n, time.Since(start).Round(time.Millisecond), (ownCPUTime()-cpuTimeAtStart)/time.Duration(n))
	return float64(n) / time.Since(start).Seconds()
}

// ownCPUTime returns the CPU time used by this process. Unlike elapsed time, CPU time measures the
// cost of a message accurately even if other programs are using the machine.
func ownCPUTime() time.Duration {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func newWebhookFixture(b *testing.B) deliveryFixture {
	receiver := fakes.NewWebhookReceiver(b, false, nil, benchSecret)
	receiver.SetWorkers(benchWorkers) // or the node would be served more at once than the baseline loop
	client := webhook.New(webhook.Config{Settings: webhook.Settings{Timeout: 15 * time.Second, AllowHTTP: true, AllowCIDRs: []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}},
		Accounts: fixedAccounts{}})
	b.Cleanup(func() { mustSucceed(b, client.Close()) })
	return deliveryFixture{message.Message{Account: "acme", Channel: message.ChannelWebhook, To: receiver.URL() + "/x", Body: "x"},
		client, receiver.Pause, receiver.SetLatency, receiver.TotalAccepted, appliancetest.WithWebhooks, receiver.AddSecret, ""}
}

func newEmailFixture(b *testing.B) deliveryFixture {
	relay := fakes.NewSMTPServer(b, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	client, err := email.New(email.Config{Settings: email.Settings{Host: relay.Host(), Port: relay.Port(), TLS: email.TLSNone, From: "forebay@example.org"}})
	mustSucceed(b, err)
	b.Cleanup(func() { mustSucceed(b, client.Close()) })
	return deliveryFixture{message.Message{Account: "acme", Channel: message.ChannelEmail, To: "someone@example.com", Subject: "s", Body: "x"},
		client, relay.Pause, relay.SetLatency, relay.TotalAccepted, func(c *config.Config) {
			c.Channels.Email = email.Settings{Enabled: true, Host: relay.Host(), Port: relay.Port(), TLS: email.TLSNone, From: "forebay@example.org", Connections: benchWorkers}
		}, nil, ""}
}

// postBatch submits lines as one batch and checks that all n messages are accepted.
func postBatch(b *testing.B, target appliancetest.APITarget, lines string, n int) {
	b.Helper()
	req, err := http.NewRequest("POST", target.URL+"/v1/messages/batch", strings.NewReader(lines))
	mustSucceed(b, err)
	req.Header.Set("Authorization", "Bearer "+target.APIKey)
	req.Header.Set("Content-Type", "application/x-ndjson")
	resp, err := (&http.Client{}).Do(req)
	mustSucceed(b, err)
	defer resp.Body.Close()
	acceptedCount := 0
	for s := bufio.NewScanner(resp.Body); s.Scan(); {
		if !strings.Contains(s.Text(), `"status":"accepted"`) {
			b.Fatalf("a batch line was not accepted: %s", s.Text())
		}
		acceptedCount++
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || acceptedCount != n {
		b.Fatalf("%d of %d accepted: %v", acceptedCount, n, err)
	}
}

// waitForStoredCount waits until the store has n messages.
func waitForStoredCount(b *testing.B, node *appliancetest.Node, n int) {
	b.Helper()
	appliancetest.Eventually(b, 5*time.Minute, "all messages are stored", func() bool {
		time.Sleep(100 * time.Millisecond)
		a, err := node.Admin.Verify(context.Background(), time.Time{})
		return err == nil && a.StoredCount >= uint64(n)
	})
}

// waitForFinishedMessages waits until n messages have reached a final status.
func waitForFinishedMessages(b *testing.B, node *appliancetest.Node, n int) {
	b.Helper()
	appliancetest.Eventually(b, 5*time.Minute, "all outcomes are recorded", func() bool {
		time.Sleep(50 * time.Millisecond)
		return node.Metric("forebay_messages_final_total{") >= float64(n)
	})
}

const benchSecret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"

type fixedAccounts struct{}

func (fixedAccounts) PlatformOf(message.AccountID) (account.Platform, bool) {
	return account.Platform{}, false
}

func (fixedAccounts) WebhookSecret(message.AccountID) (message.WebhookSecret, error) {
	return message.WebhookSecret{Secret: benchSecret}, nil
}

func mustSucceed(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}
