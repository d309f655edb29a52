//go:build system

package acceptance

import (
	"math/rand/v2"
	"path/filepath"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv"
)

// TestKillDuringDelivery kills a real process with -9 while it delivers over all
// channels, to services that now and then take a message and never say so: what it
// had acknowledged reaches its receiver, and no more is sent twice than may have
// been in flight at the kills or was taken in silence. Where delivery.unknown_outcome
// is fail, nothing but a webhook is sent twice, and what nobody can know ends as
// failed for that reason.
func TestKillDuringDelivery(t *testing.T) {
	t.Parallel()
	for _, policy := range []string{"retry", "fail"} {
		t.Run("unknown_outcome="+policy, func(t *testing.T) {
			t.Parallel()
			killDuringDelivery(t, policy)
		})
	}
}

func killDuringDelivery(t *testing.T, policy string) {
	const workers = 8
	seed := testenv.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	s := newServices(t, seed)
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), s.settings(t, workers, policy)...)
	var mu sync.Mutex
	acked := map[string]string{} // id → channel
	rounds := testenv.Rounds(3, 30)
	for range rounds {
		stop := make(chan struct{})
		var load sync.WaitGroup
		for c := range 6 {
			load.Go(func() {
				for i := c; ; i += 5 {
					select {
					case <-stop:
						return
					case <-time.After(5 * time.Millisecond):
					}
					order := s.order(i)
					if id := p.Target().TrySubmit(order); id != "" {
						mu.Lock()
						acked[id] = order["channel"].(string)
						mu.Unlock()
					}
				}
			})
		}
		func() {
			defer load.Wait()
			defer close(stop)
			awaitLoad(t, func() int {
				mu.Lock()
				defer mu.Unlock()
				return len(acked)
			}, 100+r.IntN(300))
			appliancetest.Eventually(t, time.Minute, "a response of a provider is cut off", func() bool { return s.cuts() > 0 })
			p.Kill()
		}()
		p.Spawn()
		p.WaitUntilReady(time.Minute)
	}
	s.await(t, p, acked, policy, rounds*unrecorded)
	appliancetest.WaitUntilDrained(t, p.Admin())
	commandAudit(t, p)
}
