package dispatch_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// webPageProvider responds with an unexplained 200 while showsPage is set, and to the body "odd".
type webPageProvider struct {
	fakeChannel
	showsPage atomic.Bool
	pages     atomic.Int32
}

func newWebPageProvider() *webPageProvider {
	p := &webPageProvider{}
	p.handler = func(_ context.Context, d *sink.Delivery) error {
		time.Sleep(50 * time.Millisecond)
		if !p.showsPage.Load() && d.Record.Body != "odd" {
			return nil
		}
		p.pages.Add(1)
		err := responseError(sink.OutcomeUnknown, "200")
		err.IsUnexplained = true
		return err
	}
	return p
}

func (s *smsSite) trickle(n int, interval time.Duration, edit func(i int, r *message.Record)) {
	for i := range n {
		s.submit(1, func(_ int, r *message.Record) {
			if edit != nil {
				edit(i, r)
			}
		})
		time.Sleep(interval)
	}
}

var trickleIntervals = []time.Duration{0, 100 * time.Millisecond, 2 * time.Second, time.Minute}

func TestProviderThatIsNeverUnderstoodGetsEachMessageTwice(t *testing.T) {
	for _, interval := range trickleIntervals {
		t.Run(interval.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newWebPageProvider()
				p.showsPage.Store(true)
				site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: p, MayBeSmall: true})
				site.trickle(30, interval, nil)
				time.Sleep(time.Hour)
				if pages, pending := p.pages.Load(), site.store.pendingCount(); pages != 60 || pending > 0 {
					t.Errorf("30 messages caused %d requests, and %d are pending; want 60 and 0", pages, pending)
				}
			})
		})
	}
}

func TestUnexplainedResponsesAmongSuccessesCauseOneCopyEach(t *testing.T) {
	for _, interval := range trickleIntervals[2:] {
		t.Run(interval.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newWebPageProvider()
				site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: p, MayBeSmall: true})
				site.trickle(100, interval, func(i int, r *message.Record) {
					if i%5 == 4 {
						r.Body = "odd"
					}
				})
				time.Sleep(time.Hour)
				if pages, pending := p.pages.Load(), site.store.pendingCount(); pages != 40 || pending > 0 {
					t.Errorf("20 messages caused %d requests, and %d are pending; want 40 and 0", pages, pending)
				}
			})
		})
	}
}

func TestMessagesOutlastMaintenancePage(t *testing.T) {
	for _, interval := range trickleIntervals {
		for _, restarts := range []bool{false, true} {
			t.Run(fmt.Sprintf("%v/restart=%v", interval, restarts), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					p := newWebPageProvider()
					provider := dispatch.ChannelSettings{Channel: p, MayBeSmall: true}
					site := startSMSSite(t, 1, provider)
					site.idle(1)

					p.showsPage.Store(true)
					site.trickle(15, interval, nil)
					time.Sleep(5 * time.Minute)
					if restarts {
						site.nodes[0].stop()
						channels := map[string]dispatch.ChannelSettings{"sms": provider}
						site.nodes[0] = startDispatcher(t, site.store.queueForNewProcess(1, 1),
							dispatch.Config{Settings: dispatch.Settings{Channels: channels}})
						defer site.nodes[0].stop()
						time.Sleep(time.Minute)
					}
					site.trickle(15, interval, nil)
					time.Sleep(5 * time.Minute)
					p.showsPage.Store(false)
					time.Sleep(2 * time.Minute)

					// Messages that are far apart fail one by one, until the third shows the outage.
					want := 30
					if interval == time.Minute {
						want = 28
					}
					if accepted, _ := p.countAcceptedAndDuplicated(); accepted-1 != want {
						t.Errorf("%d of 30 messages arrived after the maintenance, want %d", accepted-1, want)
					}
				})
			})
		}
	}
}
