package dispatch_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// fakeDownloader is a relay that takes 100 ms for each email, together with its file servers. The
// URL of an attachment is "DELAY SIZE", and a negative size makes the download fail.
type fakeDownloader struct {
	fakeChannel
	t      testing.TB
	reject func(*sink.Delivery) error // may be nil

	stateMu sync.Mutex
	state   downloadState
	sentAt  map[string]time.Time // by recipient
}

type downloadState struct {
	started, running, openFiles int
	isDiskFull                  bool // every running download counts as waiting for space
	bytesInSend, maxBytesInSend int64
}

type fakeFiles struct {
	downloader *fakeDownloader
	owner      message.ID
	size       int64
	isClosed   bool
}

func (f *fakeFiles) Size() int64              { return f.size }
func (f *fakeFiles) Read(int) ([]byte, error) { return nil, nil }

func (f *fakeFiles) Close() {
	f.downloader.update(func(s *downloadState) {
		s.openFiles--
		f.isClosed = true
	})
}

func (c *fakeDownloader) update(change func(*downloadState)) {
	c.stateMu.Lock()
	defer c.stateMu.Unlock()
	change(&c.state)
}

func (c *fakeDownloader) currentState() (state downloadState) {
	synctest.Wait()
	c.update(func(s *downloadState) { state = *s })
	return state
}

func (c *fakeDownloader) Download(ctx context.Context, r *message.Record) (sink.Files, error) {
	var delay time.Duration
	var size int64
	if _, err := fmt.Sscan(r.Parts.Attachments[0].URL, &delay, &size); err != nil {
		c.t.Error(err)
	}

	c.update(func(s *downloadState) {
		s.started++
		s.running++
	})
	defer c.update(func(s *downloadState) { s.running-- })
	if retry.Sleep(ctx, delay) != nil || size < 0 {
		return nil, errorWithoutResponse(sink.OutcomeTemporaryFailure)
	}

	c.update(func(s *downloadState) { s.openFiles++ })
	return &fakeFiles{downloader: c, owner: r.ID, size: size}, nil
}

func (c *fakeDownloader) IsWaitingForSpace(string) (isWaiting bool) {
	c.update(func(s *downloadState) { isWaiting = s.isDiskFull && s.running > 0 })
	return isWaiting
}

func (c *fakeDownloader) send(ctx context.Context, d *sink.Delivery) error {
	files, hasFiles := d.Files.(*fakeFiles)
	if hasFiles != d.Record.HasAttachmentURLs() || (hasFiles && files.owner != d.Record.ID) {
		c.t.Errorf("the email to %s has the files %v", d.Record.To, d.Files)
	}
	if hasFiles {
		c.update(func(s *downloadState) {
			s.bytesInSend += files.size
			s.maxBytesInSend = max(s.maxBytesInSend, s.bytesInSend)
		})
		defer c.update(func(s *downloadState) {
			s.bytesInSend -= files.size
			if files.isClosed {
				c.t.Errorf("the files for %s were closed during the attempt", d.Record.To)
			}
		})
	}

	if err := respondAfter(100*time.Millisecond)(ctx, d); err != nil {
		return err
	}
	if c.reject != nil {
		if err := c.reject(d); err != nil {
			return err
		}
	}
	c.update(func(*downloadState) { c.sentAt[d.Record.To] = time.Now() })
	return nil
}

// downloadFixture is a dispatcher whose email channel is a fakeDownloader with 8 connections.
type downloadFixture struct {
	*harness
	relay    *fakeDownloader
	settings dispatch.Settings
}

// runWithDownloads runs a test on virtual time. It then checks that stopping the dispatcher has
// ended all downloads and closed all files. configure may be nil.
func runWithDownloads(
	t *testing.T, configure func(*dispatch.Settings, *dispatch.ChannelSettings),
	test func(*testing.T, downloadFixture),
) {
	synctest.Test(t, func(t *testing.T) {
		f := downloadFixture{relay: &fakeDownloader{t: t, sentAt: map[string]time.Time{}}}
		f.relay.handler = f.relay.send
		channel := dispatch.ChannelSettings{Channel: f.relay, MaxConcurrency: 8}
		if configure != nil {
			configure(&f.settings, &channel)
		}
		f.settings.Channels = map[string]dispatch.ChannelSettings{"email": channel}
		f.harness = startDispatcher(t, newFakeStore().queueForNewProcess(1, 7),
			dispatch.Config{Settings: f.settings})
		defer f.stop()
		time.Sleep(time.Second)

		test(t, f)

		f.stop()
		if s := f.relay.currentState(); s.running > 0 || s.openFiles > 0 {
			t.Errorf("after the shutdown: %+v", s)
		}
	})
}

// setStoreLatency is for tests with a full cache. Subqueues that evict each other would otherwise
// stop the clock with their reads.
func (f downloadFixture) setStoreLatency(latency time.Duration) {
	f.queue.mu.Lock()
	defer f.queue.mu.Unlock()
	f.queue.latency = latency
}

// timeToSend submits an email, and returns how long it takes until the relay has it.
func (f downloadFixture) timeToSend(m message.Record) time.Duration {
	start := time.Now()
	f.queue.insert(true, m)
	for sentAt := (time.Time{}); time.Since(start) < time.Hour; time.Sleep(100 * time.Millisecond) {
		f.relay.update(func(*downloadState) { sentAt = f.relay.sentAt[m.To] })
		if !sentAt.IsZero() {
			return sentAt.Sub(start)
		}
	}
	return time.Hour
}

func newInvoice(account, domain string, n int, delay time.Duration, size int) message.Record {
	m := newEmail(account, domain, n)
	m.Destination += "/files"
	url := fmt.Sprint(int64(delay), " ", size)
	m.Parts = &message.ChannelFields{Attachments: []message.Attachment{{URL: url}}}
	return m
}

func newInvoices(account string, count int, delay time.Duration, size int) (all []message.Record) {
	for n := range count {
		all = append(all, newInvoice(account, "example.org", n, delay, size))
	}
	return all
}

func TestDownloadIsTreatedLikeAnyOtherWait(t *testing.T) {
	const delay = 10 * time.Minute
	for name, c := range map[string]struct {
		ttl         time.Duration
		act         func(*testing.T, downloadFixture, message.ID)
		wantRunning int
		wantStatus  message.Status
	}{
		"waiting": {wantRunning: 1, wantStatus: message.Delivered},
		"expiry":  {ttl: time.Minute, wantStatus: message.Expired},
		"cancellation": {wantStatus: message.Canceled,
			act: func(t *testing.T, f downloadFixture, id message.ID) {
				if _, err := cancelOne(t.Context(), f.Dispatcher, id); err != nil {
					t.Error(err)
				}
			}},
		"reload": {wantRunning: 1, wantStatus: message.Delivered,
			act: func(_ *testing.T, f downloadFixture, _ message.ID) { f.Configure(f.settings) }},
		"disabled channel": {wantStatus: message.Queued,
			act: func(_ *testing.T, f downloadFixture, _ message.ID) { f.Configure(dispatch.Settings{}) }},
		"shutdown": {wantStatus: message.Queued,
			act: func(t *testing.T, f downloadFixture, _ message.ID) {
				start := time.Now()
				f.stop()
				if elapsed := time.Since(start); elapsed > 0 {
					t.Errorf("the shutdown took %v", elapsed)
				}
			}},
	} {
		t.Run(name, func(t *testing.T) {
			runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
				m := newInvoice("a", "example.org", 1, delay, 1)
				m.ID = message.NewID(uint64(time.Now().UnixMilli()), 1, 1, message.Critical, 1)
				m.Priority, m.Status, m.TTL = message.Critical, message.Queued, c.ttl
				f.queue.insert(true, m)
				time.Sleep(time.Second)
				if s := f.LiveMessageState(&m); !strings.Contains(s.HoldCause, "being downloaded") {
					t.Errorf("got the status %v and the cause %q", s.Status, s.HoldCause)
				}

				if c.act != nil {
					c.act(t, f, m.ID)
				}
				time.Sleep(delay / 2) // long enough for the watchdog
				if s := f.relay.currentState(); s.running != c.wantRunning {
					t.Errorf("%d downloads are running, want %d", s.running, c.wantRunning)
				}

				time.Sleep(delay)
				status, s := f.queue.state(m.ID).Status, f.relay.currentState()
				if status != c.wantStatus || s.started != 1 || s.openFiles != 0 {
					t.Errorf("got the status %v and %+v, want %v after one download", status, s, c.wantStatus)
				}
			})
		})
	}
}

func TestWaitForDiskSpaceHasItsOwnHoldReason(t *testing.T) {
	runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
		f.relay.update(func(s *downloadState) { s.isDiskFull = true })
		m := newInvoice("a", "example.org", 1, time.Hour, 1)
		m.ID = message.NewID(uint64(time.Now().UnixMilli()), 1, 1, message.Normal, 1)
		m.Priority, m.Status, m.TTL = message.Normal, message.Queued, time.Minute
		f.queue.insert(true, m)
		time.Sleep(time.Second)

		plain := newEmail("a", "example.org", 2)
		plain.Status = message.Queued
		for r, want := range map[*message.Record]string{&m: sink.HoldReasonDiskSpace, &plain: sink.HoldReasonInQueue} {
			if got := f.LiveMessageState(r).HoldReason; got != want {
				t.Errorf("%s: got the hold reason %q, want %q", r.Destination, got, want)
			}
		}

		time.Sleep(2 * time.Minute)
		if s := f.queue.state(m.ID); s.Status != message.Expired || !strings.HasSuffix(s.Error.Message, "disk_space") {
			t.Errorf("got %v with the error %+v, want an expiry that names the reason", s.Status, s.Error)
		}
	})
}

func TestNothingIsDownloadedWhileBreakerIsOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		relay, breakers := &fakeDownloader{t: t}, newBreakers()
		forceBreakerOpen(breakers, "email", true)
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 7),
			dispatch.Config{Settings: emailSettings(relay), Breakers: breakers})
		defer h.stop()

		h.queue.insert(true, newInvoices("a", 10, time.Second, 1)...)
		time.Sleep(time.Minute)
		if s := relay.currentState(); s.started > 0 {
			t.Errorf("%d downloads have started", s.started)
		}

		forceBreakerOpen(breakers, "email", false)
		h.queue.waitForPending(0)
	})
}

// The hostile accounts arrive one after another, so that the first ones get the most slots.
func TestHostileFileServersDelayOnlyTheirOwnEmails(t *testing.T) {
	const bystanderDelay = 400 * time.Millisecond
	for name, delay := range map[string]time.Duration{"silent": 15 * time.Second, "failing at once": 0} {
		t.Run(name, func(t *testing.T) {
			limitRate := func(_ *dispatch.Settings, c *dispatch.ChannelSettings) { c.MaxPerSecond = 1 }
			runWithDownloads(t, limitRate, func(t *testing.T, f downloadFixture) {
				for a := range 40 {
					f.queue.insert(true, newInvoices(fmt.Sprint("hostile", a, "-"), 30, delay, -1)...)
					synctest.Wait()
				}

				for n := 100; n < 110; n++ {
					critical := newInvoice("hostile0-", "example.net", n, bystanderDelay, 1)
					critical.Priority = message.Critical
					for _, m := range []message.Record{
						newInvoice("bystander", "example.org", n, bystanderDelay, 1), critical,
					} {
						time.Sleep(2 * time.Second)
						if got, want := f.timeToSend(m), bystanderDelay+100*time.Millisecond; got != want {
							t.Fatalf("the email to %s took %v, want %v", m.To, got, want)
						}
					}
				}
			})
		})
	}
}

func TestFailedDownloadsDoNotLowerProvidersConcurrency(t *testing.T) {
	unlimited := func(_ *dispatch.Settings, c *dispatch.ChannelSettings) { c.MaxConcurrency = 0 }
	runWithDownloads(t, unlimited, func(t *testing.T, f downloadFixture) {
		// measureLimit returns how many emails of a large burst start at once.
		measureLimit := func() int {
			pending := f.queue.pendingCount()
			defer f.queue.waitForPending(pending)
			for n := range 1000 {
				f.queue.insert(true, newEmail("a", "example.org", n))
			}

			synctest.Wait()
			f.relay.mu.Lock()
			defer f.relay.mu.Unlock()
			return f.relay.inFlight
		}
		initial := measureLimit() // the burst raises the limit

		f.queue.insert(true, newInvoices("b", 1, time.Second, -1)...)
		time.Sleep(time.Minute)
		if got := measureLimit(); got < 4*initial {
			t.Errorf("the limit is %d after the failed downloads, and was %d at first", got, initial)
		}
	})
}

func TestUrgentDownloadPassesBacklogOfItsAccount(t *testing.T) {
	runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
		const delay = 400 * time.Millisecond
		for n := range 500 {
			m := newInvoice("a", fmt.Sprintf("d%d.example", n), n, delay, 1)
			m.Priority = message.Low
			f.queue.insert(true, m)
		}
		time.Sleep(2 * time.Second)

		m := newInvoice("a", "example.org", 0, delay, 1)
		m.Priority = message.High
		if got := f.timeToSend(m); got > 2*delay {
			t.Errorf("the email took %v, want at most %v", got, 2*delay)
		}
		f.queue.waitForPending(0)
	})
}

func TestDownloadsForRetriesDoNotDelayFirstAttempts(t *testing.T) {
	runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
		f.queue.insert(true, newInvoices("a", 100, 15*time.Second, -1)...)
		time.Sleep(3*time.Minute + 7*time.Second) // all have had their first attempt

		if got := f.timeToSend(newInvoice("a", "example.net", 0, 0, 1)); got != 100*time.Millisecond {
			t.Errorf("a first attempt took %v", got)
		}
	})
}

// One domain takes none of an account's emails, so that these leave only every few seconds.
func TestSlowedDestinationDoesNotKeepDownloadSlots(t *testing.T) {
	for name, rejection := range map[string]*sink.DeliveryError{
		"rate limit":   responseError(sink.OutcomeThrottled, "452"),
		"retry budget": responseError(sink.OutcomeTemporaryFailure, "451"),
	} {
		t.Run(name, func(t *testing.T) {
			runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
				var rejects atomic.Bool
				f.relay.reject = func(*sink.Delivery) error {
					if rejects.Load() {
						return rejection
					}
					return nil
				}
				rejects.Store(true)
				f.queue.insert(true, newInvoices("a", 300, 400*time.Millisecond, 1)...)
				time.Sleep(2 * time.Minute)

				before := f.relay.currentState()
				time.Sleep(time.Minute)
				after := f.relay.currentState()
				if before.running+before.openFiles > 4 || after.started-before.started > 20 {
					t.Errorf("got %+v, and a minute later %+v", before, after)
				}

				rejects.Store(false)
				f.queue.waitForPending(0)
			})
		})
	}
}

func TestLargeMessageGetsItsDownloadBesideOtherAccountsBacklogs(t *testing.T) {
	runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
		for a := range 8 {
			f.queue.insert(true, newInvoices(fmt.Sprint("a", a, "-"), 500, 400*time.Millisecond, 1)...)
		}
		time.Sleep(10 * time.Second)

		m := newInvoice("b", "example.org", 0, 0, 1)
		m.Body = strings.Repeat("x", 950<<10)
		if got := f.timeToSend(m); got > time.Second {
			t.Errorf("the email took %v", got)
		}
	})
}

func TestLargeFilesTakeTurnsInMemoryWithoutHoldingConnections(t *testing.T) {
	runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
		const count, size = 50, 15 << 20
		start := time.Now()
		f.queue.insert(true, newInvoices("a", count, 0, size)...)
		f.queue.insert(true, newInvoices("b", count, 0, size)...)
		time.Sleep(1050 * time.Millisecond)

		const smallSize = 100_000
		if got := f.timeToSend(newInvoice("c", "example.org", 0, 0, smallSize)); got != 100*time.Millisecond {
			t.Errorf("a small email took %v", got)
		}

		time.Sleep(time.Until(start.Add(count * 100 * time.Millisecond)))
		s := f.relay.currentState()
		sent, _ := f.relay.countAcceptedAndDuplicated()
		if sent != 2*count+1 || s.maxBytesInSend != 2*size+smallSize {
			t.Errorf("%d emails are sent, with up to %d MiB in memory", sent, s.maxBytesInSend>>20)
		}
	})
}

func TestSmallerFilesDoNotStarveLargeOne(t *testing.T) {
	runWithDownloads(t, nil, func(t *testing.T, f downloadFixture) {
		for a := range 2 {
			f.queue.insert(true, newInvoices(fmt.Sprint("a", a, "-"), 1000, 0, 3<<20)...)
			time.Sleep(1030 * time.Millisecond) // so that their requests never end together
		}

		if got := f.timeToSend(newInvoice("b", "example.org", 0, 0, 15<<20)); got > time.Second {
			t.Errorf("the email took %v", got)
		}
	})
}

func TestBacklogMovesToFallbackWithoutDownloads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const count = 1000
		first, spare, breakers := &fakeDownloader{t: t}, &fakeDownloader{t: t}, newBreakers()
		settings := dispatch.Settings{Channels: map[string]dispatch.ChannelSettings{
			"email": {Channel: first, Fallback: "spare"}, "spare": {Channel: spare},
		}}
		h := startDispatcher(t, newFakeStore().queueForNewProcess(1, 7),
			dispatch.Config{Settings: settings, Breakers: breakers})
		defer h.stop()
		h.queue.insert(true, newInvoices("a", count, time.Second, 1)...)
		time.Sleep(500 * time.Millisecond)

		forceBreakerOpen(breakers, "email", true)
		h.queue.waitForPending(0)
		wasted, needed := first.currentState().started, spare.currentState().started
		if wasted > 50 || needed != count {
			t.Errorf("got %d downloads for the provider, and %d for its fallback", wasted, needed)
		}
	})
}

func TestFullCacheDoesNotDiscardDownloads(t *testing.T) {
	smallCache := func(s *dispatch.Settings, _ *dispatch.ChannelSettings) { s.CacheBytes = 1 << 20 }
	runWithDownloads(t, smallCache, func(t *testing.T, f downloadFixture) {
		const accounts, count = 8, 200
		f.setStoreLatency(time.Millisecond)
		for a := range accounts {
			invoices := newInvoices(fmt.Sprint("a", a, "-"), count, time.Second, 1)
			for i := range invoices {
				invoices[i].Body = strings.Repeat("x", 10_000)
			}
			f.queue.insert(true, invoices...)
			time.Sleep(2500 * time.Millisecond)
		}

		f.queue.waitForPending(0)
		if s := f.relay.currentState(); s.started != accounts*count {
			t.Errorf("got %d downloads for %d emails", s.started, accounts*count)
		}
		if reads := f.queue.readsSinceLastCall(); reads > accounts*count {
			t.Errorf("got %d reads, so the subqueues have evicted each other in turns", reads)
		}
	})
}

// The traffic includes what release 0.8.0 has stored: emails with and without files in the same
// subqueue. Once the relay accepts everything, every email must leave, and none twice.
func TestEveryEmailWithFilesIsSentUnderRandomTraffic(t *testing.T) {
	for round := range uint64(10) {
		rng := rand.New(rand.NewPCG(testenv.Seed(t), round))
		slots := 4 + rng.IntN(60)
		configure := func(s *dispatch.Settings, c *dispatch.ChannelSettings) {
			s.DownloadSlots, s.CacheBytes, s.MaxDelay = slots, 64<<10<<rng.IntN(6), time.Minute
			c.MaxConcurrency, c.MaxPerSecond = 1+rng.IntN(8), float64(20*rng.IntN(2))
		}
		runWithDownloads(t, configure, func(t *testing.T, f downloadFixture) {
			f.setStoreLatency(10 * time.Millisecond)
			failure := []error{
				unreachableServiceError(), unclassified550Error(),
				responseError(sink.OutcomeThrottled, "452"), responseError(sink.OutcomeChannelStopped, "535"),
			}[round%4]
			start := time.Now()
			f.relay.reject = func(*sink.Delivery) error {
				if elapsed := time.Since(start); elapsed > 5*time.Second && elapsed < 20*time.Second {
					return failure
				}
				return nil
			}

			for n := range 300 {
				f.queue.insert(true, newRandomEmail(rng, n))
				time.Sleep(time.Duration(rng.IntN(200)) * time.Millisecond)
				if rng.IntN(50) == 0 {
					f.Configure(f.settings)
				}
				if s := f.relay.currentState(); s.running+s.openFiles > slots {
					t.Fatalf("round %d: %+v, with %d slots", round, s, slots)
				}
			}

			time.Sleep(20 * time.Minute)
			_, repeated := f.relay.countAcceptedAndDuplicated()
			if s := f.relay.currentState(); f.queue.pendingCount() > 0 || repeated > 0 || s.openFiles > 0 {
				t.Errorf("round %d: %d pending, %d repeated, %+v", round, f.queue.pendingCount(), repeated, s)
			}
		})
	}
}

func newRandomEmail(rng *rand.Rand, n int) message.Record {
	account, domain := fmt.Sprint("a", rng.IntN(3), "-"), fmt.Sprintf("d%d.example", rng.IntN(3))
	m := newEmail(account, domain, n)
	if rng.IntN(4) > 0 {
		plain := m.Destination
		m = newInvoice(account, domain, n, time.Duration(rng.IntN(2000))*time.Millisecond, 15<<rng.IntN(21))
		if rng.IntN(4) == 0 {
			m.Destination = plain
		}
	}

	m.Priority = message.Priority(rng.IntN(message.NumPriorities))
	if rng.IntN(10) == 0 {
		m.TTL = time.Second
	}
	return m
}
