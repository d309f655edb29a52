package dispatch_test

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/sink/dispatch"
)

// TestProperty15_MessagesWaitForTheirBreaker opens and closes a service's circuit breaker while
// messages arrive at random times. No message may be sent while the breaker is open. Soon after the
// breaker closes for the last time, every message must have been sent exactly once.
func TestProperty15_MessagesWaitForTheirBreaker(t *testing.T) {
	testenv.CheckProperty(t, func(rt *rapid.T) {
		failure := "" // reported after synctest.Test returns, because rt.Fatal must run on this goroutine
		synctest.Test(t, func(t *testing.T) {
			queue, channel, breakers := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}, newBreakers()
			h := startDispatcher(t, queue, dispatch.Config{Settings: webhookSettings(channel), Breakers: breakers})
			defer h.stop()
			setOpen := func(open bool) { forceBreakerOpen(breakers, "webhook:x.test:443", open) }
			synctest.Wait() // wait until the dispatcher has subscribed to the breaker
			submittedCount := 0
			for range rapid.IntRange(1, 8).Draw(rt, "steps") {
				setOpen(true)
				synctest.Wait()
				arrivedBefore, _ := channel.countAcceptedAndDuplicated()
				for i := range rapid.IntRange(0, 20).Draw(rt, "messages") {
					queue.insert(rapid.Bool().Draw(rt, "handed off"), newWebhook("a", fmt.Sprint(i%3), 0))
					submittedCount++
				}
				time.Sleep(time.Duration(rapid.IntRange(0, 3600).Draw(rt, "seconds open")) * time.Second)
				synctest.Wait()
				if arrivedAfter, _ := channel.countAcceptedAndDuplicated(); arrivedAfter != arrivedBefore {
					failure = fmt.Sprintf("%d messages were sent to a service whose breaker was open",
						arrivedAfter-arrivedBefore)
				}
				setOpen(false)
				time.Sleep(time.Duration(rapid.IntRange(0, 60).Draw(rt, "seconds closed")) * time.Second)
			}
			time.Sleep(2 * time.Minute)
			synctest.Wait()
			if arrived, duplicateCount := channel.countAcceptedAndDuplicated(); arrived != submittedCount ||
				duplicateCount != 0 {
				failure = fmt.Sprintf("%d of %d messages arrived after the breaker had closed, %d of them repeatedly",
					arrived, submittedCount, duplicateCount)
			}
		})
		if failure != "" {
			rt.Fatal(failure)
		}
	})
}
