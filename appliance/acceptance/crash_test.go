package acceptance

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest"
)

// TestCrashLosesNothing kills a real process with -9 at random moments: while it
// takes messages and drains them, while it stops, and while it starts. Whatever it had
// acknowledged is there, once and unchanged, and nothing else is.
func TestCrashLosesNothing(t *testing.T) {
	t.Parallel()
	worlds(t, func(t *testing.T, w world) {
		seed := testenv.Seed(t)
		r := rand.New(rand.NewPCG(seed, 0))
		dir := filepath.Join(t.TempDir(), "data")
		p := appliancetest.StartProcess(t, dir, w.settings("FOREBAY_BUFFER_CAPACITY=200")...)
		ledger := appliancetest.NewLedger()
		rounds, starts, stops := testenv.Rounds(3, 200), 0, 0
		known := map[string]string{} // acknowledged before this round
		for round := range rounds {
			crashUnderLoad(p, ledger, fmt.Sprintf("r%d-", round), seed+uint64(round), func() {
				awaitLoad(t, func() int { return ledger.Count("202") }, 1+r.IntN(testenv.Rounds(100, 1000)))
				if round%3 == 2 { // killed as it stops gracefully
					stops++
					p.Signal(syscall.SIGTERM)
					awaitLoad(t, func() int { return ledger.Count("503 draining") + ledger.Count("no answer") }, r.IntN(100))
				}
			})
			p.Spawn()
			for again := round%3 == 1; again; again = r.IntN(2) == 0 { // killed as it starts, perhaps several times
				starts++
				awaitStartupStep(t, p, r.IntN(20))
				p.Kill()
				p.Spawn()
			}
			p.WaitUntilReady(time.Minute)
			acked, fresh := ledger.Acked(), map[string]string{}
			for id, ref := range acked {
				if _, ok := known[id]; !ok {
					fresh[id] = ref
				}
			}
			if err := ledger.CheckLookups(p.Target(), fresh, ""); err != nil {
				t.Fatalf("round %d: %v\n%s", round, err, p.LogTail())
			}
			known = acked
			ledger.RetryUnresolved(p.Target())
		}
		appliancetest.WaitUntilDrained(t, p.Admin())
		commandAudit(t, p)
		must(t, "look up all at the end", ledger.CheckLookups(p.Target(), ledger.Acked(), ""))
		stopGracefully(t, p)
		must(t, "compare the store with what was sent", ledger.Compare(w.rows(t, dir)))
		t.Logf("%d kills under load, %d of them while stopping, %d while starting; %s", rounds, stops, starts, ledger.Summary())
	})
}

// crashUnderLoad starts a load, calls before, and kills the process while the load is running.
func crashUnderLoad(p *appliancetest.Process, ledger *appliancetest.Ledger, prefix string, seed uint64, before func()) {
	ctx, cancel := context.WithCancel(context.Background())
	loaded := make(chan struct{})
	go func() {
		defer close(loaded)
		ledger.RunLoad(ctx, p.Target(), 16, 5*time.Millisecond, seed, appliancetest.MixedSubmissions(prefix, 3000))
	}()
	defer func() { cancel(); <-loaded }()
	before()
	p.Kill()
}

// awaitLoad waits until a count of requests has grown by n.
func awaitLoad(t *testing.T, count func() int, n int) {
	t.Helper()
	want := count() + n
	appliancetest.Eventually(t, 2*time.Minute, fmt.Sprintf("%d more requests have ended", n), func() bool { return count() >= want })
}

// awaitStartupStep waits until a starting process has that many open files, or is ready. The number
// of files measures the progress of a start independently of the speed of the machine.
func awaitStartupStep(t *testing.T, p *appliancetest.Process, files int) {
	t.Helper()
	appliancetest.Eventually(t, 2*time.Minute, fmt.Sprintf("the process has %d open files, or is ready", files), func() bool {
		if open, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", p.PID())); len(open) >= files {
			return true
		}
		status, _ := p.Target().Get("/readyz", new(any))
		return status == http.StatusOK
	})
}

// services are stand-ins for all that a process delivers to.
type services struct {
	hooks     *appliancetest.WebhookReceiver
	mails     *sinktest.SMTPServer
	meta      *sinktest.WhatsAppServer
	mailRules *sinktest.FaultRules
	metaRules *sinktest.FaultRules
}

func newServices(t *testing.T, seed uint64) *services {
	s := &services{hooks: appliancetest.NewWebhookReceiver(t), mailRules: sinktest.NewFaultRules(t, seed).WithProbability(0.1, sinktest.FaultDropAfterData), metaRules: sinktest.NewFaultRules(t, seed+1).WithProbability(0.1, sinktest.FaultDropAfterAccept)}
	s.mails = sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, s.mailRules, nil)
	s.meta = freeWhatsApp(t, seed, s.metaRules)
	return s
}

// settings make a process deliver to the services.
func (s *services) settings(t *testing.T, workers int, policy string) []string {
	token := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(token, []byte(sinktest.WhatsAppToken), 0o600))
	return []string{"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]", "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=" + s.mails.Host(), fmt.Sprint("FOREBAY_CHANNELS_EMAIL_PORT=", s.mails.Port()),
		"FOREBAY_CHANNELS_EMAIL_TLS=none", "FOREBAY_CHANNELS_EMAIL_FROM=noreply@example.org",
		"FOREBAY_CHANNELS_WHATSAPP_ENABLED=true", "FOREBAY_CHANNELS_WHATSAPP_BASE_URL=" + s.meta.URL(), "FOREBAY_CHANNELS_WHATSAPP_PHONE_NUMBER_ID=" + sinktest.WhatsAppNumber,
		"FOREBAY_CHANNELS_WHATSAPP_ACCESS_TOKEN_FILE=" + token, "FOREBAY_CHANNELS_WHATSAPP_MESSAGES_PER_SECOND=10000",
		"FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=1000", "FOREBAY_RATE_LIMITING_ENABLED=false", "FOREBAY_DELIVERY_UNKNOWN_OUTCOME=" + policy,
		"FOREBAY_DELIVERY_BASE_DELAY=20ms", "FOREBAY_DELIVERY_MAX_DELAY=200ms", "FOREBAY_DELIVERY_MAX_ATTEMPTS=20", fmt.Sprint("FOREBAY_DELIVERY_WORKERS_PER_CHANNEL=", workers)}
}

// order is the i-th message of a load over all channels.
func (s *services) order(i int) map[string]any {
	switch i % 3 {
	case 0:
		return map[string]any{"channel": "webhook", "to": fmt.Sprintf("%s/k%d", s.hooks.URL, i%5), "body": "x"}
	case 1:
		return map[string]any{"channel": "email", "to": fmt.Sprintf("a%d@example.org", i), "subject": "s", "body": "x"}
	}
	return text(number(i % 1_000_000))
}

// times is how often a message has arrived, over whichever channel.
func (s *services) times(id string) int {
	return s.hooks.DeliveryCount(id) + s.mails.TimesAccepted(id) + s.meta.TimesAccepted(id)
}

// cuts counts messages that were taken without a word.
func (s *services) cuts() int {
	return s.mailRules.Hits(sinktest.FaultDropAfterData) + s.metaRules.Hits(sinktest.FaultDropAfterAccept)
}

// await waits until everything acknowledged has come to its end, by what the process p and
// the stand-ins say, and counts what was sent twice. inFlight is as in count.
func (s *services) await(t *testing.T, p *appliancetest.Process, acked map[string]string, policy string, inFlight int) {
	t.Helper()
	failed := 0
	// The timeout is for each message, because looking up thousands of them takes time, too.
	for id, channel := range acked {
		ended, lost := s.ended(t, p, id, channel, policy)
		for start := time.Now(); !ended; ended, lost = s.ended(t, p, id, channel, policy) {
			if time.Since(start) > 2*time.Minute {
				t.Fatalf("a message has neither arrived nor failed: %s\n%s", p.AsNode().MustGet("/v1/messages/"+id), p.LogTail())
			}
			time.Sleep(100 * time.Millisecond)
		}
		if lost {
			failed++
		}
	}
	s.count(t, acked, failed, policy, inFlight)
}

// ended reports whether a message has come to its end; lost: it failed, and may
// have arrived or not.
func (s *services) ended(t *testing.T, p *appliancetest.Process, id, channel, policy string) (ended, lost bool) {
	t.Helper()
	if policy == "retry" || channel == "webhook" {
		return s.times(id) > 0, false
	}
	v := p.AsNode().GetMessage(id)
	switch v.Status {
	case "sent":
		if s.times(id) == 0 {
			t.Fatalf("%s is sent, and nobody took it", id)
		}
		return true, false
	case "failed":
		// outcome_unknown: a kill cut its attempt off, which then is not in the list.
		if n := len(v.Attempts); v.Error.Code != "outcome_unknown" && (n == 0 || v.Attempts[n-1].Outcome != "unknown") {
			t.Fatalf("%s failed, and not for an unknown outcome: %+v", id, v)
		}
		return true, true
	}
	return false, false
}

// count holds the stand-ins' ledgers against what was acknowledged. inFlight bounds
// the attempts of one channel that the kills may have cut off.
func (s *services) count(t *testing.T, acked map[string]string, failed int, policy string, inFlight int) {
	t.Helper()
	twice := map[string]int{}
	for id, channel := range acked {
		twice[channel] += max(s.times(id)-1, 0)
	}
	t.Logf("%d acknowledged, none lost; sent twice %v; %d failed for an unknown outcome; %d answers cut", len(acked), twice, failed, s.cuts())
	most := map[string]int{"webhook": inFlight, "email": inFlight + s.mailRules.Hits(sinktest.FaultDropAfterData), "whatsapp": inFlight + s.metaRules.Hits(sinktest.FaultDropAfterAccept)}
	if policy == "fail" {
		most["email"], most["whatsapp"] = 0, 0
		if failed == 0 || failed > s.cuts()+2*inFlight {
			t.Errorf("%d failed for an unknown outcome, %d answers were cut", failed, s.cuts())
		}
	}
	for channel, n := range twice {
		if n > most[channel] {
			t.Errorf("%s: %d were sent twice, at most %d may be", channel, n, most[channel])
		}
	}
	if wrong := append(s.mails.Violations(), s.meta.Violations()...); len(wrong) > 0 {
		t.Errorf("a real service would refuse: %q", wrong)
	}
}

// unrecorded is how many attempts a kill repeats at most: see the package comment of
// sink/dispatch.
const unrecorded = 256
