package dispatch_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/sink/dispatch"
)

// TestProperty15_MessagesWaitForTheirBreaker: whenever the breaker of a service opens and
// closes, and whenever messages come, none is sent while it is open, and each is sent once
// soon after it has closed for good.
func TestProperty15_MessagesWaitForTheirBreaker(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		fault := "" // told outside of the bubble, which has a goroutine of its own
		synctest.Test(t, func(t *testing.T) {
			v, r, b := newTable().process(1, 7), &receiver{}, newGates()
			w := run(t, v, dispatch.Config{Settings: webhooks(r), Breakers: b})
			defer w.stop()
			set := func(open bool) { holdStatus(b, "webhook:x.test:443", open) }
			synctest.Wait() // until the dispatcher listens to the breaker
			sent := 0
			for range rapid.IntRange(1, 8).Draw(rt, "steps") {
				set(true)
				synctest.Wait()
				before, _ := r.tally()
				for i := range rapid.IntRange(0, 20).Draw(rt, "messages") {
					v.insert(rapid.Bool().Draw(rt, "offered"), hook("a", fmt.Sprint(i%3), 0))
					sent++
				}
				time.Sleep(time.Duration(rapid.IntRange(0, 3600).Draw(rt, "seconds open")) * time.Second)
				synctest.Wait()
				if now, _ := r.tally(); now != before {
					fault = fmt.Sprintf("%d messages were sent to a service whose breaker was open", now-before)
				}
				set(false)
				time.Sleep(time.Duration(rapid.IntRange(0, 60).Draw(rt, "seconds closed")) * time.Second)
			}
			time.Sleep(2 * time.Minute)
			synctest.Wait()
			if arrived, repeated := r.tally(); arrived != sent || repeated != 0 {
				fault = fmt.Sprintf("%d of %d messages arrived after the breaker had closed, %d of them repeatedly", arrived, sent, repeated)
			}
		})
		if fault != "" {
			rt.Fatal(fault)
		}
	})
}
