package dispatch_test

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// Each case closes one gate. The message must then wait, its state must say why, and the watchdog
// must not take it for stuck. Once the gate is open again, the message must be sent.
func TestAdmissionExplanationAndWatchdogAgree(t *testing.T) {
	const wait = 5 * time.Minute
	type fixture struct {
		*harness
		relay    *fakeChannel
		settings dispatch.Settings
	}
	occupy := func(n int) func(fixture) {
		return func(f fixture) {
			f.relay.setHandler(respondAfter(wait + time.Minute))
			for i := range n {
				f.queue.insert(true, newEmail(string(rune('b'+i)), "example.org", i))
			}
		}
	}
	setLatency := func(f fixture, latency time.Duration) {
		f.queue.mu.Lock()
		defer f.queue.mu.Unlock()
		f.queue.latency = latency
	}
	for name, c := range map[string]struct {
		slots         int
		close, open   func(fixture)
		reason, cause string
	}{
		"disabled channel": {reason: sink.HoldReasonChannelDisabled, cause: "email is not configured",
			close: func(f fixture) { f.Configure(dispatch.Settings{}) },
			open:  func(f fixture) { f.Configure(f.settings) }},
		"restore": {reason: sink.HoldReasonChannelStopped, cause: "restored from a backup",
			close: func(f fixture) {
				f.queue.updateOwnership(func(o *sink.QueueOwnership) { o.DeliveryPaused = true })
			},
			open: func(f fixture) {
				f.queue.updateOwnership(func(o *sink.QueueOwnership) { o.DeliveryPaused = false })
			}},
		"lease": {reason: sink.HoldReasonStoreDown, cause: "lease",
			close: func(f fixture) {
				f.queue.updateOwnership(func(o *sink.QueueOwnership) { o.LeaseExpiry = time.Now() })
			},
			open: func(f fixture) {
				f.queue.updateOwnership(func(o *sink.QueueOwnership) { o.LeaseExpiry = time.Time{} })
			}},
		"provider's concurrency": {reason: sink.HoldReasonInQueue, cause: "with 32 other messages in flight",
			close: occupy(32), open: func(fixture) {}},
		"node's slots": {slots: 4, reason: sink.HoldReasonInQueue, cause: "memory and open files",
			close: occupy(4), open: func(fixture) {}},
		"unrecorded outcomes": {reason: sink.HoldReasonInQueue, cause: "written to the store first",
			close: func(f fixture) {
				setLatency(f, wait+time.Minute)
				for i := range 256 {
					f.queue.insert(true, newEmail("b", "example.org", i))
				}
			},
			open: func(f fixture) { setLatency(f, 0) }},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fixture{relay: &fakeChannel{}}
				f.settings = emailSettings(f.relay)
				f.settings.Slots, f.settings.AttemptTimeout = c.slots, time.Hour
				f.harness = startDispatcher(t, newFakeStore().queueForNewProcess(1, 7),
					dispatch.Config{Settings: f.settings})
				defer f.stop()
				time.Sleep(time.Second)
				c.close(f)
				time.Sleep(time.Second)
				f.relay.setHandler(nil)

				m := newEmail("a", "example.org", 1)
				m.Status, m.Body = message.Queued, "held"
				f.queue.insert(true, m)
				isSent := func() bool {
					return strings.Contains(strings.Join(f.relay.acceptedMessageBodies(), ""), "held")
				}
				time.Sleep(wait)
				if s := f.LiveMessageState(&m); isSent() || s.HoldReason != c.reason ||
					!strings.Contains(s.HoldCause, c.cause) {
					t.Errorf("sent: %v, hold reason %q, cause: %s", isSent(), s.HoldReason, s.HoldCause)
				}
				if overdue := f.OverdueMessages(); len(overdue) > 0 {
					t.Errorf("the watchdog reports %+v", overdue)
				}
				c.open(f)
				time.Sleep(2 * time.Minute)
				if !isSent() {
					t.Error("the message was not sent after the gate opened")
				}
			})
		})
	}
}

func TestHoldReasonIsStoreDownWhileStoreCannotBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		queue, relay := newFakeStore().queueForNewProcess(1, 7), &fakeChannel{}
		h := startDispatcher(t, queue, dispatch.Config{Settings: emailSettings(relay)})
		defer h.stop()
		time.Sleep(time.Second)
		m := newEmail("a", "example.org", 1)
		queue.setDown(true)
		queue.insert(false, m)
		h.RequestRescan()
		time.Sleep(time.Second)
		if reason, _ := h.holdReason(&m); reason != sink.HoldReasonStoreDown {
			t.Errorf("got the hold reason %q, want %q", reason, sink.HoldReasonStoreDown)
		}
		queue.setDown(false)
		time.Sleep(time.Minute)
		reason, _ := h.holdReason(&m)
		if n, _ := relay.countAcceptedAndDuplicated(); n != 1 || reason != sink.HoldReasonInQueue {
			t.Errorf("after the outage: %d sent, and the hold reason is %q", n, reason)
		}
	})
}

// The store records nothing, so a crash would repeat every message that was sent.
func TestCriticalMessagesPassUnrecordedOutcomesWithinLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		relay := &fakeChannel{}
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 7),
			dispatch.Config{Settings: emailSettings(relay)})
		defer h.stop()
		time.Sleep(time.Second)
		h.queue.setDown(true)
		for _, c := range []struct {
			account  string
			priority message.Priority
			want     int
		}{{"a", message.Normal, 256}, {"b", message.Critical, 256 + 128}} {
			for i := range 300 {
				m := newEmail(c.account, "example.org", i)
				m.Priority = c.priority
				h.queue.insert(true, m)
				synctest.Wait()
			}
			if n, _ := relay.countAcceptedAndDuplicated(); n != c.want {
				t.Errorf("%d messages were sent after those of %v priority, want %d", n, c.priority, c.want)
			}
		}
		h.queue.setDown(false)
		h.queue.waitForPending(0)
	})
}
