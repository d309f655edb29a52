package dispatch_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

// webPageProvider responds with an unexplained 200 while showsPage is set, and to the body "odd".
// Unlike that page, its responses to the bodies "unknown shape" and "partly sent" are its own.
type webPageProvider struct {
	fakeChannel
	showsPage atomic.Bool
	pages     atomic.Int32
}

var unexplainedBodies = []string{"odd", "unknown shape", "partly sent"}

func newWebPageProvider() *webPageProvider {
	p := &webPageProvider{}
	p.handler = func(_ context.Context, d *sink.Delivery) error {
		time.Sleep(50 * time.Millisecond)
		if !p.showsPage.Load() && !slices.Contains(unexplainedBodies, d.Record.Body) {
			return nil
		}
		p.pages.Add(1)
		err := responseError(sink.OutcomeUnknown, "200")
		err.IsUnexplained = true
		if d.Record.Body == "unknown shape" {
			err.Cause = fmt.Errorf(`{"parts": [%q]}`, d.Record.ID)
		}
		if d.Record.Body == "partly sent" {
			err.ChannelCode += message.PartlySentSuffix
		}
		return err
	}
	return p
}

func (p *webPageProvider) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	result, err := p.fakeChannel.Send(ctx, d)
	result.ResponseFormat = "JSON"
	if err != nil && d.Record.Body != "unknown shape" {
		result.ResponseFormat = "other"
	}
	return result, err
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

func TestProvidersOwnResponsesAreNoOutage(t *testing.T) {
	for _, body := range []string{"unknown shape", "partly sent"} {
		t.Run(body, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := newWebPageProvider()
				site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: p, MayBeSmall: true})
				site.idle(1)
				site.submit(10, func(_ int, r *message.Record) { r.Body = body })
				time.Sleep(time.Hour)
				if pages, pending := p.pages.Load(), site.store.pendingCount(); pages != 20 || pending > 0 {
					t.Errorf("10 messages caused %d requests, and %d are pending; want 20 and 0", pages, pending)
				}
			})
		})
	}
}

// withOwnCredentials makes a message the account's, and sends it with that account's credentials.
func withOwnCredentials(account, body string) func(int, *message.Record) {
	return func(_ int, r *message.Record) { r.Account, r.Destination, r.Body = account, "sms:"+account, body }
}

func TestOtherCredentialsSuccessStartsNoOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newWebPageProvider()
		site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: p, MayBeSmall: true, IsPerAccount: true})
		site.deliver(1, withOwnCredentials("a", "good"))
		site.submit(10, withOwnCredentials("b", "odd"))
		time.Sleep(time.Hour)
		if pages, pending := p.pages.Load(), site.store.pendingCount(); pages != 20 || pending > 0 {
			t.Errorf("10 messages caused %d requests, and %d are pending; want 20 and 0", pages, pending)
		}
	})
}

func TestOtherCredentialsSuccessEndsNoOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newWebPageProvider()
		site := startSMSSite(t, 1, dispatch.ChannelSettings{Channel: p, MayBeSmall: true, IsPerAccount: true})
		site.deliver(1, withOwnCredentials("b", "good"))
		time.Sleep(time.Hour)

		site.submit(10, withOwnCredentials("b", "odd"))
		site.trickle(600, 500*time.Millisecond, withOwnCredentials("a", "good"))
		if pending := site.store.pendingCount(); pending != 10 {
			t.Errorf("%d of 10 messages wait for the end of the maintenance", pending)
		}
	})
}
