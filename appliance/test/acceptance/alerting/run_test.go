package alerting

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	loginCodeShare = 0.3 // of a site's usual SMS
	loginCodeTTL   = time.Minute
	batchAccount   = "campaigns"
)

// run is one situation at one site, with one seed.
type run struct {
	t         *testing.T
	situation *situation
	site      site
	seed      uint64

	beginsAt, endsAt time.Time // of the situation
	node             *node
	receiverPort     int
	process          atomic.Pointer[process]
	pagers           []*pager // one for each process
	refusedRequests  atomic.Int64

	mu          sync.Mutex
	submissions []*submission // a message's body is its index
}

// submission is a message that the site has accepted.
type submission struct {
	id                     message.ID
	account, provider      string
	receiver               int
	isLoginCode, isInBatch bool
	attempts               uint64
}

func (r *run) progress() float64 {
	return float64(time.Since(r.beginsAt)) / float64(r.endsAt.Sub(r.beginsAt))
}

func (r *run) isActive() bool { return r.progress() >= 0 && r.progress() < 1 }

// after calls f after the delay, unless the run is over by then.
func (r *run) after(delay time.Duration, f func()) {
	go func() {
		if retry.Sleep(r.t.Context(), delay) == nil {
			f()
		}
	}()
}

// simulate must be called in sim.Run.
func (r *run) simulate() totals {
	r.prepareNode()
	r.beginsAt = time.Now().Add(r.site.warmUp)
	r.endsAt = r.beginsAt.Add(r.site.duration + r.situation.reportDelay)
	finishesAt := r.endsAt.Add(r.site.recovery + r.situation.reportDelay)
	r.startProcess()

	var traffic sync.WaitGroup
	source := func(stream uint64) *rand.Rand { return rand.New(rand.NewPCG(stream, r.seed)) }
	if r.situation.batch.isNightly {
		r.submitBatch(source(0))
	} else {
		traffic.Go(func() { r.submitUsualTraffic(source(0), mainProvider, finishesAt) })
	}
	if r.site.fallback == busyFallback {
		traffic.Go(func() { r.submitUsualTraffic(source(1), fallbackProvider, finishesAt) })
	}
	time.Sleep(time.Until(r.beginsAt))
	r.submitBatch(source(2))
	if r.situation.restarts {
		time.Sleep(time.Until(r.endsAt) / 2)
		r.process.Load().stop()
		r.startProcess()
	}
	time.Sleep(time.Until(r.endsAt))
	stranded := r.countStrandedMessages()
	time.Sleep(time.Until(finishesAt))
	traffic.Wait()
	r.process.Load().stop()
	sum := r.score()
	sum[strandedMessages] = stranded
	return sum
}

const settingsFormat = `
alerts: {webhook_url: "https://pager.test/"}
channels:
  webhook: {allow_http: true, allow_cidrs: [127.0.0.0/8]}
providers:
  main: {%[5]s, url: "%[1]s/main", allow_cidrs: [127.0.0.1/32], fallback: %[3]q}
  spare: {%[2]s, url: "%[1]s/spare", allow_cidrs: [127.0.0.1/32], per_second: %[4]d,
    reports: {enabled: false}}
`

func (r *run) prepareNode() {
	t := r.t
	providers := sim.NewServer(t, http.HandlerFunc(r.serveProviders))
	receivers := sim.NewServer(t, http.HandlerFunc(r.serveReceivers))
	r.receiverPort = receivers.Listener.Addr().(*net.TCPAddr).Port
	twilio := fmt.Sprintf("preset: twilio, token_file: %q, username: u, from: f", writeSecret(t, "hunter2"))
	const ampleRate = 10000
	main := fmt.Sprintf("%s, per_second: %d", twilio, ampleRate)
	if r.situation.traffic == pushTraffic {
		key := fakes.FirebaseKeyFile(sim.NewServer(t, new(fakes.Firebase)).URL, fakes.FirebaseKeyID)
		main = fmt.Sprintf("preset: fcm, service_account_file: %q", writeSecret(t, key))
	}
	fallback := fallbackProvider
	if r.site.fallback == noFallback {
		fallback = ""
	}
	settings := fmt.Sprintf(settingsFormat,
		providers.URL, twilio, fallback, cmp.Or(r.situation.fallbackPerSecond, ampleRate), main)
	if r.situation.traffic == pairTraffic {
		settings += "http: {public_url: https://forebay.test}\n"
	}
	accounts := []string{batchAccount}
	for i := range r.site.accounts {
		accounts = append(accounts, r.regularAccount(i))
	}
	r.node = newNode(t, settings, accounts, faultyNetwork{sim.NetworkOf(t).Host("node"), r})
}

func writeSecret(t *testing.T, secret string) (path string) {
	path = filepath.Join(t.TempDir(), "secret")
	must(t, "write a secret", os.WriteFile(path, []byte(secret), 0o600))
	return path
}

func (r *run) startProcess() {
	p := &pager{}
	r.pagers = append(r.pagers, p)
	r.process.Store(r.node.start(r.t, p, r.seed))
}

func (r *run) regularAccount(n int) string { return fmt.Sprint("shop", n%r.site.accounts) }

// submitUsualTraffic submits messages as a Poisson process.
func (r *run) submitUsualTraffic(rng *rand.Rand, provider string, until time.Time) {
	for {
		gap := about(rng, time.Hour/time.Duration(r.site.perHour))
		if gap >= time.Until(until) {
			return
		}
		time.Sleep(gap)
		if count := r.situation.receivers.count; count > 0 {
			r.submitWebhook(rng.IntN(count))
			continue
		}
		r.submitSMS(&submission{account: r.regularAccount(rng.Int()), provider: provider,
			isLoginCode: rng.Float64() < loginCodeShare})
	}
}

func (r *run) submitBatch(rng *rand.Rand) {
	account := batchAccount
	if r.situation.batch.isOfRegularAccount {
		account = r.regularAccount(0)
	}
	for _, n := range rng.Perm(r.situation.batch.size) {
		time.Sleep(about(rng, time.Millisecond))
		if count := r.situation.receivers.count; count > 0 {
			r.submitWebhook(n % count)
		} else {
			r.submitSMS(&submission{account: account, provider: mainProvider, isInBatch: true})
		}
	}
}

func (r *run) submitWebhook(receiver int) {
	r.submit(&submission{account: r.regularAccount(receiver), receiver: receiver}, message.Message{
		Channel: message.ChannelWebhook, Priority: message.Normal,
		To:  fmt.Sprintf("http://"+receiverDomainFormat+":%d/", receiver, r.receiverPort),
		TTL: r.node.config.Channels.Webhook.DefaultTTL,
	})
}

func (r *run) submitSMS(s *submission) {
	m := message.Message{Channel: message.ChannelSMS, Priority: message.Normal, TTL: 72 * time.Hour,
		Parts: &message.ChannelFields{Provider: s.provider}}
	switch r.situation.traffic {
	case pairTraffic:
		m.TTL, m.HasFallback = time.Hour, true
		m.Fallback = &message.Message{Channel: message.ChannelSMS, TTL: time.Hour,
			Parts: &message.ChannelFields{Provider: fallbackProvider}}
	case pushTraffic:
		m.Channel = message.ChannelHTTP
	}
	if s.isLoginCode {
		m.Priority, m.TTL = message.Critical, loginCodeTTL
	}
	r.submit(s, m)
}

// submit stores a message. If it has no recipient, it gets one of its own.
func (r *run) submit(s *submission, m message.Message) {
	r.mu.Lock()
	index := len(r.submissions)
	s.id = message.NewID(uint64(time.Now().UnixMilli()), 0, nodeID, m.Priority, uint64(index))
	r.submissions = append(r.submissions, s)
	if m.HasFallback {
		r.submissions = append(r.submissions, &submission{id: s.id.FallbackID(),
			account: s.account, provider: fallbackProvider, isLoginCode: s.isLoginCode})
	}
	r.mu.Unlock()
	m.Account, m.Body = s.account, strconv.Itoa(index)
	if m.Channel == message.ChannelHTTP {
		m.To = fmt.Sprintf("device:%020d", index)
	} else if m.To == "" {
		m.To = fmt.Sprintf("+49151%08d", index)
	}
	if m.HasFallback {
		m.Fallback.To, m.Fallback.Body = m.To, strconv.Itoa(index+1)
	}
	r.node.store.insert(&message.Record{ID: s.id, Message: m,
		Destination: r.process.Load().router.Destination(&m),
		State:       message.State{Status: message.Queued, StoredAt: time.Now()}})
}

// beginAttempt returns the message with the given body, and the random numbers for its attempt.
func (r *run) beginAttempt(body string) (*submission, *rand.Rand) {
	index, _ := strconv.Atoi(body)
	r.mu.Lock()
	defer r.mu.Unlock()
	s := r.submissions[index]
	s.attempts++
	return s, rand.New(rand.NewPCG(r.seed, uint64(index)<<32|s.attempts))
}
