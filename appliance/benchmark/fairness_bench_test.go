//go:build bench

package benchmark

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/testenv/fakes"
	"forebay/appliance/testenv/freeport"
)

// createAccountAndClient creates an account with an API key and returns an APITarget for submitting
// as that account.
func createAccountAndClient(b *testing.B, n *appliancetest.Node, name string) appliancetest.APITarget {
	b.Helper()
	_, err := n.Admin.CreateAccount(context.Background(), cluster.CreateAccountRequest{ID: name, Plan: "development"})
	mustSucceed(b, err)
	key, err := n.Admin.CreateKey(context.Background(), name, cluster.CreateKeyRequest{Label: "bench"})
	mustSucceed(b, err)
	return appliancetest.APITarget{URL: n.URL, APIKey: key.Secret, Client: n.Client}
}

// startReceiverForAccount starts a webhook receiver that accepts the account's signatures and
// responds with a realistic latency.
func startReceiverForAccount(b *testing.B, n *appliancetest.Node, account string, rules *fakes.FaultRules) *fakes.WebhookReceiver {
	b.Helper()
	r := fakes.NewWebhookReceiver(b, false, rules)
	secret, err := n.Admin.WebhookSecret(context.Background(), account)
	mustSucceed(b, err)
	r.AddSecret(secret.Secret)
	r.SetLatency(providerLatency)
	return r
}

// BenchmarkDeadHost delivers webhooks to 100 hosts that belong to ten accounts. It measures the
// throughput to 99 of the hosts twice: while the hundredth host is dead, and while that host is
// healthy.
func BenchmarkDeadHost(b *testing.B) {
	perHost := 200
	if testing.Short() {
		perHost = 40
	}
	for range b.N {
		rateRatiosByFault := map[string][]float64{}
		baselineRate := measureHealthyHostThroughput(b, perHost, "")
		for range measurementRounds {
			for _, failureMode := range []string{"hangs", "refuses connections"} {
				rateWithDeadHost := measureHealthyHostThroughput(b, perHost, failureMode)
				nextHealthyRate := measureHealthyHostThroughput(b, perHost, "")
				rateRatiosByFault[failureMode] = append(rateRatiosByFault[failureMode], 2*rateWithDeadHost/(baselineRate+nextHealthyRate))
				baselineRate = nextHealthyRate
			}
		}
		for failureMode, ratioSamples := range rateRatiosByFault {
			b.ReportMetric(median(ratioSamples), strings.ReplaceAll(failureMode, " ", "_"))
			addResultRow("webhooks to 99 hosts while another host "+failureMode+" ÷ while it is healthy", fmt.Sprintf("%.2f (%.2f)", median(ratioSamples), ratioSamples), "≥ 0.95")
		}
	}
}

// measureHealthyHostThroughput returns the deliveries per second to 99 healthy hosts. failureMode
// says how the 100th host fails, and is empty if that host is healthy too.
func measureHealthyHostThroughput(b *testing.B, perHost int, failureMode string) float64 {
	b.Helper()
	n := appliancetest.Start(b, appliancetest.WithWebhooks, func(c *config.Config) { c.RateLimiting.Enabled = false })
	const accounts, hosts = 10, 10
	var receivers []*fakes.WebhookReceiver
	var resumeFuncs []func()
	messageCount := 0
	for a := range accounts {
		name := fmt.Sprint("customer", a)
		target := createAccountAndClient(b, n, name)
		var urls []string
		for h := range hosts {
			switch {
			case a == 0 && h == 0 && failureMode == "refuses connections":
				urls = append(urls, "http://"+freeport.Address(b))
				continue
			case a == 0 && h == 0 && failureMode != "":
				urls = append(urls, startReceiverForAccount(b, n, name, fakes.NewFaultRules(b, 1).ForEveryNthRequest(1, fakes.FaultHang)).URL())
				continue
			}
			r := startReceiverForAccount(b, n, name, nil)
			if a != 0 || h != 0 {
				receivers = append(receivers, r)
			}
			resumeFuncs = append(resumeFuncs, r.Pause())
			urls = append(urls, r.URL())
		}
		var lines strings.Builder
		for i := range perHost * hosts {
			fmt.Fprintf(&lines, `{"channel":"webhook","to":"%s/x","body":"x"}`+"\n", urls[i%hosts])
		}
		postBatch(b, target, lines.String(), perHost*hosts)
		messageCount += perHost * hosts
	}
	waitForStoredCount(b, n, messageCount)
	start := time.Now()
	for _, resumeReceiver := range resumeFuncs {
		resumeReceiver()
	}
	want := len(receivers) * perHost
	appliancetest.Eventually(b, 5*time.Minute, "the healthy hosts have received all messages", func() bool {
		got := 0
		for _, r := range receivers {
			got += r.TotalAccepted()
		}
		return got >= want
	})
	rate := float64(want) / time.Since(start).Seconds()
	mustSucceed(b, n.Stop())
	return rate
}

// BenchmarkBurst measures the delivery latency of messages that one account sends one at a time. It
// measures first on an idle node, and then while 100,000 messages of another account are queued on
// the same channel with the same priority.
func BenchmarkBurst(b *testing.B) {
	burst := 100_000
	if testing.Short() {
		burst = 20_000
	}
	for range b.N {
		n := appliancetest.Start(b, appliancetest.WithWebhooks, func(c *config.Config) { c.RateLimiting.Enabled = false })
		busyReceiver, quietReceiver := startReceiverForAccount(b, n, "acme", nil), (*fakes.WebhookReceiver)(nil)
		otherAccountTarget := createAccountAndClient(b, n, "other")
		quietReceiver = startReceiverForAccount(b, n, "other", nil)
		const latencySamples = 15
		idleLatency := medianDeliveryLatency(b, otherAccountTarget, quietReceiver, latencySamples)
		lines := strings.Repeat(fmt.Sprintf(`{"channel":"webhook","to":"%s/x","body":"x"}`+"\n", busyReceiver.URL()), burst)
		postBatch(b, n.Target(), lines, burst)
		waitForStoredCount(b, n, burst)
		duringBurst := medianDeliveryLatency(b, otherAccountTarget, quietReceiver, latencySamples)
		stillQueued := burst - busyReceiver.TotalAccepted()
		if stillQueued < burst/20 {
			b.Fatalf("only %d messages of the burst were still queued at the end, so the measurement is invalid", stillQueued)
		}
		b.ReportMetric(duringBurst.Seconds()/idleLatency.Seconds(), "ratio")
		addResultRow(fmt.Sprintf("latency of one account's message during another's burst of %d (%d left at the end)", burst, stillQueued),
			fmt.Sprintf("%.2f × its latency on an idle node (%v, %v)", duringBurst.Seconds()/idleLatency.Seconds(), duringBurst.Round(time.Millisecond), idleLatency.Round(time.Millisecond)), "≤ 2")
		mustSucceed(b, n.Stop())
	}
}

// medianDeliveryLatency sends n messages one at a time and returns the median time until each
// reaches the receiver.
func medianDeliveryLatency(b *testing.B, target appliancetest.APITarget, receiver *fakes.WebhookReceiver, n int) time.Duration {
	b.Helper()
	var latencies []time.Duration
	for range n {
		start, acceptedBefore := time.Now(), receiver.TotalAccepted()
		if id := target.TrySubmit(map[string]any{"channel": "webhook", "to": receiver.URL() + "/y", "body": "x"}); id == "" {
			b.Fatal("a message was not accepted")
		}
		for receiver.TotalAccepted() == acceptedBefore {
			if time.Since(start) > time.Minute {
				b.Fatal("a message has not arrived after a minute")
			}
			time.Sleep(500 * time.Microsecond)
		}
		latencies = append(latencies, time.Since(start))
	}
	slices.Sort(latencies)
	return latencies[len(latencies)/2]
}
