//go:build system

package guarantees

import (
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// TestKillDuringDeliveryFollowsUnknownOutcomePolicy sends SIGKILL to a real process while the
// process delivers on all channels. The providers sometimes accept a message without responding.
//
// Every acknowledged message must reach its recipient. A message may arrive twice only after an
// attempt with an unknown outcome. An outcome is unknown if the process was killed during the
// attempt or the response was lost. If the setting delivery.unknown_outcome is "fail", only
// webhooks may arrive twice, and any other message must be marked as failed after such an attempt.
func TestKillDuringDeliveryFollowsUnknownOutcomePolicy(t *testing.T) {
	t.Parallel()
	for _, policy := range []string{"retry", "fail"} {
		t.Run("unknown_outcome="+policy, func(t *testing.T) {
			t.Parallel()
			testKillDuringDeliveryWithPolicy(t, policy)
		})
	}
}

func testKillDuringDeliveryWithPolicy(t *testing.T, policy string) {
	seed := testenv.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	s := newFakeChannelServers(t, seed)
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), s.envVars(t, policy)...)
	var mu sync.Mutex
	ackedChannelsByID := map[string]string{} // the channel of each acknowledged message, by message ID
	rounds := testenv.IterationCount(3, 30)
	// Each message has its own recipient, because WhatsApp throttles repeated messages to one person.
	var messageCount atomic.Int64
	for range rounds {
		stop := make(chan struct{})
		var load sync.WaitGroup
		for range 6 {
			load.Go(func() {
				for {
					select {
					case <-stop:
						return
					case <-time.After(5 * time.Millisecond):
					}
					fields := s.nthMessage(int(messageCount.Add(1)))
					if id := p.Target().TrySubmit(fields); id != "" {
						mu.Lock()
						ackedChannelsByID[id] = fields["channel"].(string)
						mu.Unlock()
					}
				}
			})
		}
		func() {
			defer load.Wait()
			defer close(stop)
			waitForMoreRequests(t, func() int {
				mu.Lock()
				defer mu.Unlock()
				return len(ackedChannelsByID)
			}, 100+r.IntN(300))
			appliancetest.Eventually(t, time.Minute, "a response of a provider is cut off", func() bool {
				return s.lostResponseCount() > 0
			})
			p.Kill()
		}()
		p.Spawn()
		p.WaitUntilReady(time.Minute)
	}
	s.awaitOutcomesAndCheckDuplicates(t, p, ackedChannelsByID, policy, rounds*acceptance.MaxUnrecordedAttempts)
	appliancetest.WaitUntilDrained(t, p.Admin())
	acceptance.RunVerifyCommand(t, p)
}
