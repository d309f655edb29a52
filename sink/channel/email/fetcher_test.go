package email

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/retry"
	"forebay/wal/message"
)

// fakeFetch returns a fetch function that simulates a file server. URLs have the form
// https://a.example/SECONDS/SIZE, where SECONDS is the response delay and SIZE is the file size in
// bytes.
func fakeFetch(fetches *atomic.Int32) func(ctx context.Context, url string, maxBytes int64) ([]byte, error) {
	return func(ctx context.Context, url string, maxBytes int64) ([]byte, error) {
		var seconds time.Duration
		var size int64
		if _, err := fmt.Sscanf(url, "https://a.example/%d/%d", &seconds, &size); err != nil {
			return nil, err
		}
		fetches.Add(1)
		unavailable := sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "attachment_unavailable"}
		if err := retry.Sleep(ctx, seconds*time.Second); err != nil {
			return nil, unavailable.ToErrorWithoutResponse(err)
		}
		if size > maxBytes {
			return nil, unavailable.ToErrorWithoutResponse(sink.ErrFileTooLarge)
		}
		return []byte(strings.Repeat("x", int(size))), nil
	}
}

type fetcherFixture struct {
	*attachmentFetcher
	t          *testing.T
	fetchCount atomic.Int32
	lastSeq    uint64
}

// runWithFetcher runs a test on virtual time with a new attachmentFetcher, and then checks that the
// fetcher has leaked no slots or jobs.
func runWithFetcher(t *testing.T, test func(fixture *fetcherFixture)) {
	synctest.Test(t, func(t *testing.T) {
		fixture := &fetcherFixture{t: t}
		fixture.attachmentFetcher = newAttachmentFetcher(fakeFetch(&fixture.fetchCount))
		test(fixture)
		fixture.close()
		if fixture.downloadSlots.TotalInUse() != 0 || fixture.largeDownloadSlots.TotalInUse() != 0 ||
			len(fixture.jobs) != 0 {
			t.Errorf("leaked %d slots, %d large slots and %d jobs",
				fixture.downloadSlots.TotalInUse(), fixture.largeDownloadSlots.TotalInUse(), len(fixture.jobs))
		}
	})
}

// newRecord returns a new email with one attachment that is given by URL. The attachment has size
// bytes, and downloading it takes the given number of seconds.
func (fixture *fetcherFixture) newRecord(account string, seconds, size int) message.Record {
	fixture.lastSeq++
	return message.Record{ID: message.NewID(1, 1, 1, message.Normal, fixture.lastSeq),
		Message: message.Message{Account: account,
			Parts: &message.ChannelFields{
				Attachments: []message.Attachment{
					{Filename: "a", URL: fmt.Sprintf("https://a.example/%d/%d", seconds, size)},
				},
			}}}
}

// attempt simulates a delivery attempt. It returns the outcome, how long the attempt waited for the
// attachments, and the requested retry delay.
func (fixture *fetcherFixture) attempt(r message.Record) (outcome sink.Outcome, blockedFor, retryAfter time.Duration) {
	start := time.Now()
	got, release, err := fixture.resolveAttachments(fixture.t.Context(), r)
	defer release()
	if f := sink.AsDeliveryError(err); f != nil {
		return f.Outcome, time.Since(start), f.RetryAfter
	}
	if len(got.Parts.Attachments[0].Content) == 0 || r.Parts.Attachments[0].Content != nil {
		fixture.t.Errorf("got %+v from the original %+v; want content in the copy only", got.Parts, r.Parts)
	}
	return sink.OutcomeSent, time.Since(start), 0
}

// An email is sent on the first attempt if its attachments download quickly. Otherwise the attempt
// returns without sending, and a later attempt picks up the finished download.
func TestSlowAttachmentsDownloadInBackground(t *testing.T) {
	runWithFetcher(t, func(fixture *fetcherFixture) {
		for size := range map[int]bool{1: true, largeFetchThresholdBytes + 1: true, maxAttachmentBytes: true} {
			if outcome, blockedFor, _ := fixture.attempt(fixture.newRecord("a", 0,
				size)); outcome != sink.OutcomeSent || blockedFor > 0 {
				t.Errorf("%d bytes: %s after %v", size, outcome, blockedFor)
			}
		}
		slowRecord := fixture.newRecord("a", 5, 1)
		outcome, blockedFor, _ := fixture.attempt(slowRecord)
		if outcome != sink.OutcomeNotAttempted || blockedFor != attachmentWaitTimeout {
			t.Errorf("first attempt: got %s after %v", outcome, blockedFor)
		}
		attempts := 1
		for ; outcome == sink.OutcomeNotAttempted; attempts++ {
			time.Sleep(time.Second)
			synctest.Wait()
			if outcome, blockedFor, _ = fixture.attempt(slowRecord); blockedFor > 0 {
				t.Errorf("attempt %d blocked for %v, want 0", attempts+1, blockedFor)
			}
		}
		if outcome != sink.OutcomeSent || attempts != 6 {
			t.Errorf("after %d attempts: got %s, want sent after 6", attempts, outcome)
		}
		if outcome, _, _ = fixture.attempt(fixture.newRecord("a", 0,
			maxAttachmentBytes+1)); outcome != sink.OutcomeTemporaryFailure {
			t.Errorf("too large: %s", outcome)
		}
		timingOutRecord := fixture.newRecord("a", 60, 1)
		for outcome = sink.OutcomeNotAttempted; outcome == sink.OutcomeNotAttempted; time.Sleep(time.Second) {
			outcome, _, _ = fixture.attempt(timingOutRecord)
		}
		if outcome != sink.OutcomeTemporaryFailure {
			t.Errorf("server that times out: got %s, want a temporary failure", outcome)
		}
		fetchCountBefore := fixture.fetchCount.Load()
		// Start a download, and never retry the email, so that nothing claims the download's
		// result.
		fixture.attempt(fixture.newRecord("a", 2, 1))
		time.Sleep(unclaimedFetchJobTTL + 2*time.Second)
		if fixture.fetchCount.Load() != fetchCountBefore+1 || fixture.downloadSlots.TotalInUse() != 0 {
			t.Errorf("%d slots are still held for an email that was never retried", fixture.downloadSlots.TotalInUse())
		}
	})
}

// While the attachments of ten accounts are downloading from slow servers, the attachments of
// another account must download immediately. No delivery attempt may block for longer than
// attachmentWaitTimeout.
func TestDownloadSlotsAreSharedFairly(t *testing.T) {
	for _, size := range []int{1, largeFetchThresholdBytes + 1} {
		runWithFetcher(t, func(fixture *fetcherFixture) {
			for n := range 200 {
				fixture.wg.Go(func() {
					for mail := fixture.newRecord(fmt.Sprint("slow", n/20), 15, size); fixture.ctx.Err() == nil; {
						outcome, blockedFor, retryAfter := fixture.attempt(mail)
						if blockedFor > attachmentWaitTimeout || outcome == sink.OutcomeTemporaryFailure {
							t.Errorf("an email with a slow attachment blocked for %v with outcome %s",
								blockedFor, outcome)
						}
						if outcome == sink.OutcomeSent {
							return
						}
						_ = retry.Sleep(fixture.ctx, max(retryAfter, time.Second))
					}
				})
				// Let this goroutine call newRecord before the next goroutine starts. newRecord
				// updates lastSeq without a lock.
				synctest.Wait()
				if n%20 == 19 {
					// Pause after starting each account's 20 emails. The head start lets the first
					// accounts take most of the download slots.
					time.Sleep(time.Second / 2)
				}
			}
			for range 100 {
				time.Sleep(700 * time.Millisecond)
				if outcome, blockedFor, _ := fixture.attempt(fixture.newRecord("other", 0,
					1)); outcome != sink.OutcomeSent || blockedFor > 0 {
					t.Fatalf("the other account's email: got %s after %v, want sent immediately", outcome, blockedFor)
				}
			}
		})
	}
}

// If many emails of one account are waiting for a download slot, their retries are spread over
// time. The emails do not all retry every second.
func TestRetriesWithoutDownloadSlotAreSpreadOut(t *testing.T) {
	runWithFetcher(t, func(fixture *fetcherFixture) {
		const emailCount = 1000
		var longestDelay time.Duration
		for range emailCount {
			longestDelay = max(longestDelay, fixture.nextRetryDelay("a"))
		}
		if longestDelay < (emailCount-1)*fetchRetryStaggerInterval || fixture.nextRetryDelay("b") > 0 {
			t.Errorf("the last of %d emails is retried after %v", emailCount, longestDelay)
		}
		time.Sleep(emailCount*fetchRetryStaggerInterval + time.Second)
		fixture.nextRetryDelay("b")
		if len(fixture.retryTimeByAccount) != 1 {
			t.Errorf("retry times are kept for %d accounts, want 1", len(fixture.retryTimeByAccount))
		}
	})
}
