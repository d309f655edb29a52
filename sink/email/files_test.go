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

// server stands for all servers of files: the path of an address says how long it takes and how much it has.
func server(fetches *atomic.Int32) func(ctx context.Context, url string, most int64) ([]byte, error) {
	return func(ctx context.Context, url string, most int64) ([]byte, error) {
		var seconds time.Duration
		var size int64
		if _, err := fmt.Sscanf(url, "https://a.example/%d/%d", &seconds, &size); err != nil {
			return nil, err
		}
		fetches.Add(1)
		gone := sink.Classification{Outcome: sink.OutcomeTemporaryFailure, Code: "attachment_unavailable"}
		if err := retry.Wait(ctx, seconds*time.Second); err != nil {
			return nil, gone.Err("", 0, err)
		}
		if size > most {
			return nil, gone.Err("", 0, sink.ErrFileTooLarge)
		}
		return []byte(strings.Repeat("x", int(size))), nil
	}
}

type filesWorld struct {
	*attachmentFetcher
	t       *testing.T
	fetches atomic.Int32
	next    uint64
}

// withFiles runs a test on virtual time.
func withFiles(t *testing.T, test func(w *filesWorld)) {
	synctest.Test(t, func(t *testing.T) {
		w := &filesWorld{t: t}
		w.attachmentFetcher = newAttachmentFetcher(server(&w.fetches))
		test(w)
		w.close()
		if w.slots.Used() != 0 || w.largeSlots.Used() != 0 || len(w.jobs) != 0 {
			t.Errorf("%d places and %d large ones are still used, and %d jobs kept", w.slots.Used(), w.largeSlots.Used(), len(w.jobs))
		}
	})
}

// mail is a new one with a file.
func (w *filesWorld) mail(account string, seconds, size int) message.Record {
	w.next++
	return message.Record{ID: message.NewID(1, 1, 1, message.Normal, w.next), Message: message.Message{Account: account,
		Parts: &message.Parts{Attachments: []message.Attachment{{Filename: "a", URL: fmt.Sprintf("https://a.example/%d/%d", seconds, size)}}}}}
}

// try makes an attempt to send. It returns how it ended and how long it had its place.
func (w *filesWorld) try(r message.Record) (end sink.Outcome, held, after time.Duration) {
	began := time.Now()
	got, release, err := w.resolveAttachments(w.t.Context(), r)
	defer release()
	if f := sink.AsDeliveryError(err); f != nil {
		return f.Outcome, time.Since(began), f.RetryAfter
	}
	if len(got.Parts.Attachments[0].Content) == 0 || r.Parts.Attachments[0].Content != nil {
		w.t.Errorf("got %+v, and the message is %+v", got.Parts, r.Parts)
	}
	return sink.OutcomeSent, time.Since(began), 0
}

// TestFilesInTheBackground: a mail is sent at once if its files come soon. Otherwise it gives its place back, and has them when
// it is tried again.
func TestFilesInTheBackground(t *testing.T) {
	withFiles(t, func(w *filesWorld) {
		for size := range map[int]bool{1: true, smallMailBytes + 1: true, maxAttachmentBytes: true} {
			if end, held, _ := w.try(w.mail("a", 0, size)); end != sink.OutcomeSent || held > 0 {
				t.Errorf("%d bytes: %s after %v", size, end, held)
			}
		}
		slow := w.mail("a", 5, 1)
		end, held, _ := w.try(slow)
		if end != sink.OutcomeNotAttempted || held != inlineFetchWait {
			t.Errorf("first: %s after %v", end, held)
		}
		tries := 1
		for ; end == sink.OutcomeNotAttempted; tries++ {
			time.Sleep(time.Second)
			synctest.Wait()
			if end, held, _ = w.try(slow); held > 0 {
				t.Errorf("try %d had its place for %v", tries+1, held)
			}
		}
		if end != sink.OutcomeSent || tries != 6 {
			t.Errorf("after %d tries: %s", tries, end)
		}
		if end, _, _ = w.try(w.mail("a", 0, maxAttachmentBytes+1)); end != sink.OutcomeTemporaryFailure {
			t.Errorf("too large: %s", end)
		}
		dead := w.mail("a", 60, 1)
		for end = sink.OutcomeNotAttempted; end == sink.OutcomeNotAttempted; time.Sleep(time.Second) {
			end, _, _ = w.try(dead)
		}
		if end != sink.OutcomeTemporaryFailure {
			t.Errorf("a dead server: %s", end)
		}
		before := w.fetches.Load()
		w.try(w.mail("a", 2, 1)) // and never again
		time.Sleep(unclaimedJobTTL + 2*time.Second)
		if w.fetches.Load() != before+1 || w.slots.Used() != 0 {
			t.Errorf("%d places are held for a mail that does not come", w.slots.Used())
		}
	})
}

// TestFilesAreShared: whatever ten accounts have fetched from slow servers, another's mail has its files at once, and no mail has
// its place on the channel for longer than inlineFetchWait.
func TestFilesAreShared(t *testing.T) {
	for _, size := range []int{1, smallMailBytes + 1} {
		withFiles(t, func(w *filesWorld) {
			for n := range 200 {
				w.wg.Go(func() {
					for mail := w.mail(fmt.Sprint("slow", n/20), 15, size); w.ctx.Err() == nil; {
						end, held, after := w.try(mail)
						if held > inlineFetchWait || end == sink.OutcomeTemporaryFailure {
							t.Errorf("a slow mail had its place for %v: %s", held, end)
						}
						if end == sink.OutcomeSent {
							return
						}
						_ = retry.Wait(w.ctx, max(after, time.Second))
					}
				})
				synctest.Wait() // next is not guarded
				if n%20 == 19 {
					time.Sleep(time.Second / 2) // so the first ones have most
				}
			}
			for range 100 {
				time.Sleep(700 * time.Millisecond)
				if end, held, _ := w.try(w.mail("other", 0, 1)); end != sink.OutcomeSent || held > 0 {
					t.Fatalf("another's mail: %s after %v", end, held)
				}
			}
		})
	}
}

// TestFilesComeInTurn: an account with many mails does not ask for all of them every second.
func TestFilesComeInTurn(t *testing.T) {
	withFiles(t, func(w *filesWorld) {
		const mails = 1000
		var last time.Duration
		for range mails {
			last = max(last, w.nextRetryDelay("a"))
		}
		if last < (mails-1)*retrySpacing || w.nextRetryDelay("b") > 0 {
			t.Errorf("the last of %d mails comes after %v", mails, last)
		}
		time.Sleep(mails*retrySpacing + time.Second)
		w.nextRetryDelay("b")
		if len(w.nextRetryByAccount) != 1 {
			t.Errorf("%d accounts are remembered", len(w.nextRetryByAccount))
		}
	})
}
