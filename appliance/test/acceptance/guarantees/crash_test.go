package guarantees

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

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

// TestCrashLosesNothing sends SIGKILL to a real process at random moments: while the process
// accepts and drains messages, while it stops, and while it starts. Every acknowledged message must
// be stored unchanged and exactly once, and no unexpected message may be stored.
func TestCrashLosesNothing(t *testing.T) {
	t.Parallel()
	acceptance.ForEachStore(t, func(t *testing.T, w acceptance.StoreFixture) {
		seed := testenv.Seed(t)
		r := rand.New(rand.NewPCG(seed, 0))
		dir := filepath.Join(t.TempDir(), "data")
		p := appliancetest.StartProcess(t, dir, w.ProcessEnv("FOREBAY_BUFFER_CAPACITY=200")...)
		ledger := appliancetest.NewSubmissionLedger()
		rounds, startCount, stopCount := testenv.IterationCount(3, 200), 0, 0
		previouslyAcked := map[string]string{} // acknowledged before this round
		for round := range rounds {
			crashUnderLoad(p, ledger, fmt.Sprintf("r%d-", round), seed+uint64(round), func() {
				waitForMoreRequests(t, func() int {
					return ledger.Count("202")
				}, 1+r.IntN(testenv.IterationCount(100, 1000)))
				if round%3 == 2 { // kill the process during a graceful shutdown
					stopCount++
					p.Signal(syscall.SIGTERM)
					waitForMoreRequests(t, func() int {
						return ledger.Count("503 draining") + ledger.Count("no response")
					}, r.IntN(100))
				}
			})
			p.Spawn()
			// In every third round, kill the process during startup, possibly several times.
			for killAgain := round%3 == 1; killAgain; killAgain = r.IntN(2) == 0 {
				startCount++
				waitForStartupProgress(t, p, r.IntN(20))
				p.Kill()
				p.Spawn()
			}
			p.WaitUntilReady(time.Minute)
			ackedRefsByID, newlyAcked := ledger.AckedRefsByID(), map[string]string{}
			for id, ref := range ackedRefsByID {
				if _, ok := previouslyAcked[id]; !ok {
					newlyAcked[id] = ref
				}
			}
			if err := ledger.CheckMessageLookups(p.Target(), newlyAcked, ""); err != nil {
				t.Fatalf("round %d: %v\n%s", round, err, p.LogTail())
			}
			previouslyAcked = ackedRefsByID
			ledger.RetryUnknownOutcomes(p.Target())
		}
		appliancetest.WaitUntilDrained(t, p.Admin())
		acceptance.RunVerifyCommand(t, p)
		must(t, "look up all messages at the end", ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), ""))
		stopGracefully(t, p)
		must(t, "compare the store with what was sent", ledger.CheckRows(w.ReadRows(t, dir)))
		t.Logf("%d kills under load, %d of them while stopping, %d while starting; %s",
			rounds, stopCount, startCount, ledger.Summary())
	})
}

// crashUnderLoad starts submitting messages, calls beforeKill, and then kills the process while the
// submissions continue.
func crashUnderLoad(
	p *appliancetest.Process, ledger *appliancetest.SubmissionLedger, refPrefix string, seed uint64, beforeKill func(),
) {
	ctx, cancel := context.WithCancel(context.Background())
	loadDone := make(chan struct{})
	go func() {
		defer close(loadDone)
		ledger.RunLoad(ctx, p.Target(), 16, 5*time.Millisecond, seed, appliancetest.MixedSubmissions(refPrefix, 3000))
	}()
	defer func() { cancel(); <-loadDone }()
	beforeKill()
	p.Kill()
}

// waitForMoreRequests waits until count has increased by n.
func waitForMoreRequests(t *testing.T, count func() int, n int) {
	t.Helper()
	want := count() + n
	appliancetest.Eventually(t, 2*time.Minute, fmt.Sprintf("%d more requests have completed", n), func() bool {
		return count() >= want
	})
}

// waitForStartupProgress waits until a starting process has the given number of open files, or is
// ready. The number of open files shows how far startup has progressed, regardless of the machine's
// speed.
func waitForStartupProgress(t *testing.T, p *appliancetest.Process, minOpenFiles int) {
	t.Helper()
	appliancetest.Eventually(t, 2*time.Minute, fmt.Sprintf("the process has %d open files, or is ready", minOpenFiles),
		func() bool {
			if open, _ := os.ReadDir(fmt.Sprintf("/proc/%d/fd", p.PID())); len(open) >= minOpenFiles {
				return true
			}
			status, _ := p.Target().Get("/readyz", new(any))
			return status == http.StatusOK
		})
}

// fakeChannelServers holds a fake server for each channel that a process delivers to.
type fakeChannelServers struct {
	webhooks      *appliancetest.WebhookReceiver
	relay         *fakes.SMTPServer
	whatsApp      *fakes.WhatsAppServer
	emailRules    *fakes.FaultRules
	whatsAppRules *fakes.FaultRules
}

func newFakeChannelServers(t *testing.T, seed uint64) *fakeChannelServers {
	s := &fakeChannelServers{
		webhooks:      appliancetest.NewWebhookReceiver(t),
		emailRules:    fakes.NewFaultRules(t, seed).WithProbability(0.1, fakes.FaultDropAfterData),
		whatsAppRules: fakes.NewFaultRules(t, seed+1).WithProbability(0.1, fakes.FaultDropAfterAccept),
	}
	s.relay = fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, s.emailRules, nil)
	s.whatsApp = acceptance.NewUnlimitedWhatsAppServer(t, seed, s.whatsAppRules)
	return s
}

// envVars returns the environment variables that make a process deliver to the fake servers.
func (s *fakeChannelServers) envVars(t *testing.T, policy string) []string {
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte(fakes.WhatsAppToken), 0o600))
	return []string{"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]", "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=" + s.relay.Host(),
		fmt.Sprint("FOREBAY_CHANNELS_EMAIL_PORT=", s.relay.Port()),
		"FOREBAY_CHANNELS_EMAIL_TLS=none", "FOREBAY_CHANNELS_EMAIL_FROM=noreply@example.org",
		"FOREBAY_CHANNELS_WHATSAPP_ENABLED=true", "FOREBAY_CHANNELS_WHATSAPP_BASE_URL=" + s.whatsApp.URL(),
		"FOREBAY_CHANNELS_WHATSAPP_PHONE_NUMBER_ID=" + fakes.WhatsAppNumberID,
		"FOREBAY_CHANNELS_WHATSAPP_ACCESS_TOKEN_FILE=" + tokenFile,
		"FOREBAY_CHANNELS_WHATSAPP_APP_SECRET_FILE=" + tokenFile,
		"FOREBAY_CHANNELS_WHATSAPP_MESSAGES_PER_SECOND=10000",
		"FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=1000", "FOREBAY_RATE_LIMITING_ENABLED=false",
		"FOREBAY_DELIVERY_UNKNOWN_OUTCOME=" + policy,
		"FOREBAY_DELIVERY_BASE_DELAY=20ms", "FOREBAY_DELIVERY_MAX_DELAY=200ms", "FOREBAY_DELIVERY_MAX_ATTEMPTS=20"}
}

// nthMessage returns the i-th message of a test load. Consecutive messages use the channels in
// turn.
func (s *fakeChannelServers) nthMessage(i int) map[string]any {
	switch i % 3 {
	case 0:
		return map[string]any{"channel": "webhook", "to": fmt.Sprintf("%s/k%d", s.webhooks.URL, i%5), "body": "x"}
	case 1:
		return map[string]any{"channel": "email", "to": fmt.Sprintf("a%d@example.org", i), "subject": "s", "body": "x"}
	}
	return acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i % 1_000_000))
}

// deliveryCount returns how many times a message was delivered, on any channel.
func (s *fakeChannelServers) deliveryCount(id string) int {
	return s.webhooks.DeliveryCount(id) + s.relay.TimesAccepted(id) + s.whatsApp.TimesAccepted(id)
}

// lostResponseCount returns the number of messages that a provider accepted without responding.
func (s *fakeChannelServers) lostResponseCount() int {
	return s.emailRules.InjectionCount(fakes.FaultDropAfterData) +
		s.whatsAppRules.InjectionCount(fakes.FaultDropAfterAccept)
}

// awaitOutcomesAndCheckDuplicates waits until every acknowledged message has been delivered or has
// failed. The Forebay process p and the fake servers must both confirm this. The method then calls
// checkDuplicates.
func (s *fakeChannelServers) awaitOutcomesAndCheckDuplicates(
	t *testing.T, p *appliancetest.Process, acked map[string]string, unknownOutcomePolicy string, inFlight int,
) {
	t.Helper()
	failedCount := 0
	// The two-minute timeout applies to each message separately. A shared timeout could expire
	// merely because looking up thousands of messages takes a long time.
	for id, channel := range acked {
		isFinished, outcomeUnknown := s.checkFinalStatus(t, p, id, channel, unknownOutcomePolicy)
		for start := time.Now(); !isFinished; isFinished, outcomeUnknown = s.checkFinalStatus(t, p, id, channel,
			unknownOutcomePolicy) {
			if time.Since(start) > 2*time.Minute {
				t.Fatalf("a message is neither delivered nor failed: %s\n%s",
					p.AsNode().MustGet("/v1/messages/"+id), p.LogTail())
			}
			time.Sleep(100 * time.Millisecond)
		}
		if outcomeUnknown {
			failedCount++
		}
	}
	s.checkDuplicates(t, acked, failedCount, unknownOutcomePolicy, inFlight)
}

// checkFinalStatus reports whether a message has been delivered or has failed. The second result is
// true if the message failed with an unknown outcome, which means that it may or may not have been
// delivered.
func (s *fakeChannelServers) checkFinalStatus(
	t *testing.T, p *appliancetest.Process, id, channel, unknownOutcomePolicy string,
) (finished, outcomeUnknown bool) {
	t.Helper()
	if unknownOutcomePolicy == "retry" || channel == "webhook" {
		return s.deliveryCount(id) > 0, false
	}
	v := p.AsNode().GetMessage(id)
	switch v.Status {
	case "sent":
		if s.deliveryCount(id) == 0 {
			t.Fatalf("%s is marked sent, but no provider accepted it", id)
		}
		return true, false
	case "failed":
		// The error code outcome_unknown means that the process was killed during the attempt. Such
		// an attempt is missing from v.Attempts.
		if n := len(v.Attempts); v.Error.Code != "outcome_unknown" && (n == 0 || v.Attempts[n-1].Outcome != "unknown") {
			t.Fatalf("%s failed for a reason other than an unknown outcome: %+v", id, v)
		}
		return true, true
	}
	return false, false
}

// checkDuplicates checks that the fake servers received no more duplicates of the acknowledged
// messages than expected. inFlight is the maximum number of attempts per channel that were in
// progress when the process was killed.
func (s *fakeChannelServers) checkDuplicates(
	t *testing.T, ackedMessages map[string]string, failed int, policy string, inFlight int,
) {
	t.Helper()
	duplicates := map[string]int{}
	for id, channel := range ackedMessages {
		duplicates[channel] += max(s.deliveryCount(id)-1, 0)
	}
	t.Logf("%d acknowledged, none lost; duplicates %v; %d failed with an unknown outcome; %d lost responses",
		len(ackedMessages), duplicates, failed, s.lostResponseCount())
	maxDuplicates := map[string]int{
		"webhook": inFlight, "email": inFlight + s.emailRules.InjectionCount(fakes.FaultDropAfterData),
		"whatsapp": inFlight + s.whatsAppRules.InjectionCount(fakes.FaultDropAfterAccept),
	}
	if policy == "fail" {
		maxDuplicates["email"], maxDuplicates["whatsapp"] = 0, 0
		if failed == 0 || failed > s.lostResponseCount()+2*inFlight {
			t.Errorf("%d messages failed with an unknown outcome, but %d responses were lost",
				failed, s.lostResponseCount())
		}
	}
	for channel, n := range duplicates {
		if n > maxDuplicates[channel] {
			t.Errorf("%s: got %d duplicates, want at most %d", channel, n, maxDuplicates[channel])
		}
	}
	if violations := append(s.relay.Violations(), s.whatsApp.Violations()...); len(violations) > 0 {
		t.Errorf("a real provider would reject: %q", violations)
	}
}
