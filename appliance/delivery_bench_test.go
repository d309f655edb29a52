//go:build bench

package appliance_test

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
	"forebay/httpapi"
	"forebay/sink"
	"forebay/sink/email"
	"forebay/sink/sinktest"
	"forebay/sink/webhook"
	"forebay/wal/message"
)

const (
	benchWorkers = 32                   // calls at once, of the appliance and of the loop beside it
	usualAnswer  = 5 * time.Millisecond // of a service that is near: what stands still here has no way at all
)

// outside is a stand-in, and both ways to it: through an appliance, and by the
// client that an appliance has.
type outside struct {
	message message.Message
	client  sink.Channel
	pause   func() (resume func())
	slow    func(time.Duration)
	total   func() int
	setting appliancetest.Option
	trust   func(secret string) // nil means it asks for none
	told    string              // callback_url; empty means none
}

// inPostgres has the appliance's messages stored there.
func (o *outside) inPostgres(b *testing.B) {
	channel, url := o.setting, sinktest.StartPostgres(b).URL()
	o.setting = func(to *config.Config) { channel(to); appliancetest.WithPostgres(url)(to) }
}

// BenchmarkDelivery delivers through a whole appliance to the strict stand-ins, until each
// outcome is recorded, beside a loop that uses the same client directly.
// The stand-in answers nobody before all is accepted and stored. It shares the
// processors with both; where it answers at once, these are all that is measured.
func BenchmarkDelivery(b *testing.B) {
	type setting struct {
		store, channel string
		total          int
		slow           time.Duration
		open           func(*testing.B) outside
		want           float64 // of the loop's rate
	}
	var settings []setting
	for _, store := range []string{"postgres", "embedded"} {
		settings = append(settings, setting{store, "webhook", 50_000, 0, webhooksOutside, 0.3}, setting{store, "webhook", 50_000, usualAnswer, webhooksOutside, 0.85},
			setting{store, "email", 10_000, 0, emailsOutside, 0.3}, setting{store, "email", 10_000, usualAnswer, emailsOutside, 0.85})
	}
	for _, c := range settings {
		b.Run(fmt.Sprintf("store=%s/channel=%s/answer=%v", c.store, c.channel, c.slow), func(b *testing.B) {
			total := c.total
			if testing.Short() {
				total /= 10
			}
			out := c.open(b)
			out.slow(c.slow)
			if c.store == "postgres" {
				out.inPostgres(b)
			}
			for range b.N {
				direct := out.directly(b, total/5)
				through := out.through(b, total)
				direct = (direct + out.directly(b, total/5)) / 2
				b.ReportMetric(through, "sends/s")
				b.ReportMetric(through/direct, "ratio")
				report(fmt.Sprintf("%s sends through the appliance (%s), of a loop with the same client; answers after %v", c.channel, c.store, c.slow),
					fmt.Sprintf("%.2f (%d: %.0f/s of %.0f/s)", through/direct, total, through, direct), fmt.Sprint("≥ ", c.want))
			}
		})
	}
}

// BenchmarkEvents is the processor time for an event to three endpoints, from its acceptance until
// all is recorded, beside that for three webhooks to the same ones.
func BenchmarkEvents(b *testing.B) {
	total := 10_000
	if testing.Short() {
		total /= 10
	}
	for _, store := range []string{"embedded", "postgres"} {
		b.Run("store="+store, func(b *testing.B) {
			out := webhooksOutside(b)
			if store == "postgres" {
				out.inPostgres(b)
			}
			node := out.appliance(b)
			defer func() { must2(b, node.Stop()) }()
			webhooks := ""
			for i := range 3 {
				e := appliancetest.EndpointRequest[httpapi.EndpointView](node, "POST", "",
					map[string]any{"url": fmt.Sprint(out.message.To, i), "types": []string{"a.*"}, "secret": benchSecret})
				webhooks += fmt.Sprintf(`{"channel":"webhook","type":"a.b","to":%q,"payload":{"a":1}}`+"\n", e.ID)
			}
			cost := func(lines string, each, ended int) time.Duration {
				before, used := node.Metric("forebay_messages_final_total{"), processorUsed()
				postBatch(b, node.Target(), strings.Repeat(lines, total), each*total)
				awaitEnded(b, node, int(before)+ended*total)
				return (processorUsed() - used) / time.Duration(total)
			}
			for range b.N {
				three := cost(webhooks, 3, 3)
				one := cost(`{"channel":"webhook","type":"a.b","payload":{"a":1}}`+"\n", 1, 4) // itself, and its deliveries
				b.ReportMetric(float64(one)/float64(three), "ratio")
				report("processor time of an event to three endpoints ("+store+"), of three webhooks",
					fmt.Sprintf("%.2f (%v of %v)", float64(one)/float64(three), one, three), "≤ 0.9")
			}
		})
	}
}

// BenchmarkCallbacks is what it costs to be told of each status of a message: queued and
// sent.
func BenchmarkCallbacks(b *testing.B) {
	total := 10_000
	if testing.Short() {
		total /= 10
	}
	told := sinktest.NewWebhookReceiver(b, false, nil, benchSecret)
	out := emailsOutside(b)
	out.slow(usualAnswer)
	out.trust = told.AddSecret
	mails := out.setting
	out.setting = func(c *config.Config) { mails(c); appliancetest.WithWebhooks(c) }
	with := out
	with.told = told.URL() + "/told"
	for range b.N {
		before := told.TotalAccepted()
		without, told1 := out.through(b, total), told.TotalAccepted()
		rate := with.through(b, total)
		if told1 != before || told.TotalAccepted() != told1+2*total {
			b.Errorf("%d callbacks without an address, and %d of %d messages", told1-before, told.TotalAccepted()-told1, total)
		}
		b.ReportMetric(rate, "sends/s")
		b.ReportMetric(rate/without, "ratio")
		report("e-mails with a callback of each status, of those without", fmt.Sprintf("%.2f (%d: %.0f/s of %.0f/s)", rate/without, total, rate, without), "")
	}
}

// BenchmarkManyAccounts is what it costs that each message is of another account: none of
// them has anything to send beside it. An appliance with as many accounts sends as much for
// one of them before.
func BenchmarkManyAccounts(b *testing.B) {
	total := 100_000
	if testing.Short() {
		total /= 10
	}
	for _, slow := range []time.Duration{0, usualAnswer} {
		for _, store := range []string{"embedded", "postgres"} {
			b.Run(fmt.Sprintf("store=%s/answer=%v", store, slow), func(b *testing.B) {
				out := emailsOutside(b)
				out.slow(slow)
				if store == "postgres" {
					out.inPostgres(b)
				}
				for range b.N {
					one, each := out.fromOneAndEach(b, total)
					b.ReportMetric(each/one, "ratio")
					report(fmt.Sprintf("e-mails of %d accounts (%s), of as many of one; answers after %v", total, store, slow),
						fmt.Sprintf("%.2f (%.0f/s of %.0f/s)", each/one, each, one), "≥ 0.95")
				}
			})
		}
	}
}

// through sends n messages by an appliance: sends a second.
func (o outside) through(b *testing.B, n int) float64 {
	b.Helper()
	node := o.appliance(b)
	if o.trust != nil {
		secret, err := node.Admin.WebhookSecret(context.Background(), "acme")
		must2(b, err)
		o.trust(secret.Secret)
	}
	defer func() { must2(b, node.Stop()) }() // callbacks under way are finished
	return o.deliver(b, node, n, func() { postBatch(b, node.Target(), strings.Repeat(o.line(), n), n) })
}

// fromOneAndEach sends n messages of one account, then one of each of n accounts: sends a second.
func (o outside) fromOneAndEach(b *testing.B, n int) (one, each float64) {
	b.Helper()
	node := o.appliance(b)
	keys := make([]string, n)
	forAll(b, accountNames(n), func(i int, name string) error {
		if _, err := node.Admin.CreateAccount(context.Background(), cluster.CreateAccountRequest{ID: name, Plan: "premium"}); err != nil {
			return err
		}
		key, err := node.Admin.CreateKey(context.Background(), name, cluster.CreateKeyRequest{Label: "bench"})
		keys[i] = key.Secret
		return err
	})
	one = o.deliver(b, node, n, func() { postBatch(b, node.Target(), strings.Repeat(o.line(), n), n) })
	each = o.deliver(b, node, n, func() {
		forAll(b, keys, func(_ int, key string) error {
			from := appliancetest.Target{URL: node.URL, APIKey: key, Client: node.Client}
			if from.TrySubmit(map[string]any{"channel": o.message.Channel.String(), "to": o.message.To, "subject": o.message.Subject, "body": o.message.Body}) == "" {
				return errors.New("its message was not accepted")
			}
			return nil
		})
	})
	must2(b, node.Stop())
	return one, each
}

func (o outside) appliance(b *testing.B) *appliancetest.Node {
	b.Helper()
	return appliancetest.Start(b, func(c *config.Config) {
		c.RateLimiting.Enabled = false
		c.Delivery.Workers = benchWorkers
		c.CircuitBreaker.Timeout, c.Channels.Webhook.Timeout = 5*time.Minute, 5*time.Minute
	}, o.setting)
}

// line is the message as one of a batch.
func (o outside) line() string {
	m, more := o.message, ""
	if m.Subject != "" {
		more = fmt.Sprintf(`,"subject":%q`, m.Subject)
	}
	if o.told != "" {
		more += fmt.Sprintf(`,"callback_url":%q`, o.told)
	}
	return fmt.Sprintf(`{"channel":%q,"to":%q,"body":%q%s}`+"\n", m.Channel, m.To, m.Body, more)
}

// deliver has the node send n messages, all of which submit hands in before: sends a second.
func (o outside) deliver(b *testing.B, node *appliancetest.Node, n int, submit func()) float64 {
	b.Helper()
	before, ended := o.total(), node.Metric("forebay_messages_final_total{")
	resume := o.pause()
	submit()
	awaitRows(b, node, n+int(ended))
	start, used := time.Now(), processorUsed()
	resume()
	appliancetest.Eventually(b, 5*time.Minute, "all is sent", func() bool { return o.total() >= before+n })
	sent := time.Since(start)
	awaitEnded(b, node, n+int(ended))
	took := time.Since(start)
	b.Logf("%d sent in %v, recorded after %v; %v of processor time each", n, sent.Round(time.Millisecond), took.Round(time.Millisecond),
		(processorUsed()-used)/time.Duration(n))
	return float64(n) / took.Seconds()
}

// directly is the baseline: sends a second.
func (o outside) directly(b *testing.B, n int) float64 {
	b.Helper()
	var next atomic.Int64
	var workers sync.WaitGroup
	start, used := time.Now(), processorUsed()
	for range benchWorkers {
		workers.Go(func() {
			for i := next.Add(1); i <= int64(n); i = next.Add(1) {
				d := &sink.Delivery{Attempt: 1, Record: message.Record{Message: o.message,
					ID: message.NewID(uint64(time.Now().UnixMilli()), 1, 1, message.Normal, uint64(i))}}
				if _, err := o.client.Send(context.Background(), d); err != nil {
					b.Error(err)
					return
				}
			}
		})
	}
	workers.Wait()
	b.Logf("%d sent directly in %v; %v of processor time each", n, time.Since(start).Round(time.Millisecond), (processorUsed()-used)/time.Duration(n))
	return float64(n) / time.Since(start).Seconds()
}

// processorUsed is the time that this process has had of the processors. It tells
// the cost of a message where other programs take their share of the machine.
func processorUsed() time.Duration {
	var u syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &u) != nil {
		return 0
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

func webhooksOutside(b *testing.B) outside {
	receiver := sinktest.NewWebhookReceiver(b, false, nil, benchSecret)
	client := webhook.New(webhook.Config{Settings: webhook.Settings{Timeout: 15 * time.Second, AllowHTTP: true, AllowCIDRs: []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}},
		SigningSecret: oneSecret})
	b.Cleanup(func() { must2(b, client.Close()) })
	return outside{message.Message{Account: "acme", Channel: message.ChannelWebhook, To: receiver.URL() + "/x", Body: "x"},
		client, receiver.Pause, receiver.SetLatency, receiver.TotalAccepted, appliancetest.WithWebhooks, receiver.AddSecret, ""}
}

func emailsOutside(b *testing.B) outside {
	relay := sinktest.NewSMTPServer(b, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	client, err := email.New(email.Config{Settings: email.Settings{Host: relay.Host(), Port: relay.Port(), TLS: email.TLSNone, From: "forebay@example.org"}})
	must2(b, err)
	b.Cleanup(func() { must2(b, client.Close()) })
	return outside{message.Message{Account: "acme", Channel: message.ChannelEmail, To: "someone@example.com", Subject: "s", Body: "x"},
		client, relay.Pause, relay.SetLatency, relay.TotalAccepted, func(c *config.Config) {
			c.Channels.Email = email.Settings{Enabled: true, Host: relay.Host(), Port: relay.Port(), TLS: email.TLSNone, From: "forebay@example.org", Connections: benchWorkers}
		}, nil, ""}
}

// postBatch submits lines as one batch; all n of them are accepted.
func postBatch(b *testing.B, target appliancetest.Target, lines string, n int) {
	b.Helper()
	req, err := http.NewRequest("POST", target.URL+"/v1/messages/batch", strings.NewReader(lines))
	must2(b, err)
	req.Header.Set("Authorization", "Bearer "+target.APIKey)
	req.Header.Set("Content-Type", "application/x-ndjson")
	resp, err := (&http.Client{}).Do(req)
	must2(b, err)
	defer resp.Body.Close()
	accepted := 0
	for s := bufio.NewScanner(resp.Body); s.Scan(); {
		if !strings.Contains(s.Text(), `"status":"accepted"`) {
			b.Fatalf("a line of the batch: %s", s.Text())
		}
		accepted++
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil || accepted != n {
		b.Fatalf("%d of %d accepted: %v", accepted, n, err)
	}
}

// awaitRows waits until the store has n messages.
func awaitRows(b *testing.B, node *appliancetest.Node, n int) {
	b.Helper()
	appliancetest.Eventually(b, 5*time.Minute, "all is stored", func() bool {
		time.Sleep(100 * time.Millisecond)
		a, err := node.Admin.Verify(context.Background(), time.Time{})
		return err == nil && a.Stored >= uint64(n)
	})
}

// awaitEnded waits until the store has the outcomes of n messages.
func awaitEnded(b *testing.B, node *appliancetest.Node, n int) {
	b.Helper()
	appliancetest.Eventually(b, 5*time.Minute, "all outcomes are recorded", func() bool {
		time.Sleep(50 * time.Millisecond)
		return node.Metric("forebay_messages_final_total{") >= float64(n)
	})
}

const benchSecret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"

func oneSecret(message.AccountID) (message.WebhookSecret, error) {
	return message.WebhookSecret{Secret: benchSecret}, nil
}

func must2(b *testing.B, err error) {
	b.Helper()
	if err != nil {
		b.Fatal(err)
	}
}
