package wal

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/wal/message"
)

// The events that a child process reports to its parent while the child writes to the WAL. The
// child sends each event in a single write, so killing the child never leaves a partial event. For
// each append and each completion, the child sends one event before calling the WAL and one
// afterward. The parent therefore knows of every operation that may have taken effect.
const (
	eventBeforeWALAppend   = 's' // the child is about to append a message; carries the message number
	eventAppendSucceeded   = 'a' // Append succeeded; carries the message's number and ID
	eventBeforeWALComplete = 'c' // the child process is about to call Complete; carries the message ID
	eventCompleteSucceeded = 'd' // Complete succeeded; carries the ID
	// eventStateUpdated means that putState succeeded. The event carries the message ID. The
	// child also uses that ID as the content of the message's new state.
	eventStateUpdated = 'm'
	eventChildReady   = 'r'
	eventChildFailed  = 'f'
	eventWALFull      = 'x' // Append returned ErrWALFull
	childEventSize    = 1 + 8 + 16
)

type eventWriter struct{ w io.Writer }

func (t eventWriter) reportEvent(kind byte, n uint64, id message.ID) {
	var b [childEventSize]byte
	b[0] = kind
	binary.BigEndian.PutUint64(b[1:], n)
	copy(b[9:], id[:])
	_, _ = t.w.Write(b[:])
}

// childProcessConfig builds the child process's WAL configuration from environment variables that
// the parent process sets.
func childProcessConfig() Config {
	cfg := realTimeConfig(os.Getenv("DIR"), 1<<20)
	cfg.PrefetchCapacity, cfg.noSync = 500, os.Getenv("UNSAFE") != ""
	return cfg
}

// runWriterChild appends, dequeues, updates and completes messages until the process is killed or
// its WAL fails.
func runWriterChild() error {
	cfg := childProcessConfig()
	walFailed := make(chan struct{})
	cfg.OnFatal = func(error) { close(walFailed) }
	l, err := Open(cfg)
	if err != nil {
		return err
	}
	out := eventWriter{os.Stdout}
	firstMessageNumber, err := strconv.ParseUint(os.Getenv("FROM"), 10, 64)
	if err != nil {
		return err
	}
	out.reportEvent(eventChildReady, 0, message.ID{})
	const writers = 8
	var wg sync.WaitGroup
	for w := range uint64(writers) {
		wg.Go(func() {
			for n := firstMessageNumber + w; ; n += writers {
				m := numberedMessage(n)
				out.reportEvent(eventBeforeWALAppend, n, message.ID{})
				r, err := l.Append(backgroundCtx(), m)
				if errors.Is(err, message.ErrWALFull) {
					out.reportEvent(eventWALFull, n, message.ID{})
					time.Sleep(time.Millisecond)
					continue
				}
				if err != nil {
					return
				}
				out.reportEvent(eventAppendSucceeded, n, r.ID)
			}
		})
	}
	if os.Getenv("KEEP") == "" {
		wg.Go(func() { runChildProcessConsumer(l, out) })
	}
	<-walFailed
	out.reportEvent(eventChildFailed, 0, message.ID{})
	wg.Wait()
	return nil
}

func runChildProcessConsumer(l *Log, out eventWriter) {
	rnd := rand.New(rand.NewPCG(uint64(os.Getpid()), 0))
	for {
		got, err := l.NextBatch(backgroundCtx(), 1+rnd.IntN(300), time.Millisecond)
		if err != nil {
			return
		}
		keepInFlight := got[:rnd.IntN(len(got)+1)]
		if len(keepInFlight) > 0 && rnd.IntN(4) == 0 {
			id := keepInFlight[0].ID
			if l.putState(backgroundCtx(), id, id[:]) != nil {
				return
			}
			out.reportEvent(eventStateUpdated, 0, id)
		}
		toComplete := got[len(keepInFlight):]
		for _, e := range toComplete {
			out.reportEvent(eventBeforeWALComplete, 0, e.ID)
		}
		if l.Complete(backgroundCtx(), toComplete) != nil {
			return
		}
		for _, e := range toComplete {
			out.reportEvent(eventCompleteSucceeded, 0, e.ID)
		}
	}
}

// numberedMessage returns a deterministic message whose ClientRef is n.
func numberedMessage(n uint64) *message.Message {
	m := bigMessage(int(n), 100+int(n*7919%1500))
	m.ClientRef = strconv.FormatUint(n, 10)
	return m
}

// childProcessEventLog is the parent's record of the events reported by its child processes.
type childProcessEventLog struct {
	submittedMessageNumbers   map[uint64]bool
	messageNumberByAcceptedID map[message.ID]uint64
	// A value of false means that the child began to complete the message but did not confirm
	// success.
	completionConfirmedByID map[message.ID]bool
	idsWithUpdatedState     map[message.ID]bool
	walFailed               bool

	// These counters hold the number of accepted appends and of ErrWALFull rejections. Unlike the
	// fields above, the counters may be read while the child process is running.
	acceptedCount, rejectedCount atomic.Int64
}

func newChildEventLog() *childProcessEventLog {
	return &childProcessEventLog{
		submittedMessageNumbers: map[uint64]bool{}, messageNumberByAcceptedID: map[message.ID]uint64{},
		completionConfirmedByID: map[message.ID]bool{}, idsWithUpdatedState: map[message.ID]bool{},
	}
}

// readEvents reads a child process's events from r and records them, until r is closed. It closes
// the channel countReached once the child has opened its WAL and accepted the given number of
// messages.
func (h *childProcessEventLog) readEvents(r io.Reader, messages int, countReached chan<- struct{}) {
	in := bufio.NewReaderSize(r, 1<<20)
	var b [childEventSize]byte
	for {
		if _, err := io.ReadFull(in, b[:]); err != nil {
			return
		}
		n, id := binary.BigEndian.Uint64(b[1:]), message.ID(b[9:])
		switch b[0] {
		case eventChildReady:
			if messages == 0 {
				close(countReached)
			}
		case eventBeforeWALAppend:
			h.submittedMessageNumbers[n] = true
		case eventAppendSucceeded:
			h.messageNumberByAcceptedID[id] = n
			h.acceptedCount.Add(1)
			if messages--; messages == 0 {
				close(countReached)
			}
		case eventBeforeWALComplete:
			h.completionConfirmedByID[id] = false
		case eventCompleteSucceeded:
			h.completionConfirmedByID[id] = true
		case eventStateUpdated:
			h.idsWithUpdatedState[id] = true
		case eventChildFailed:
			h.walFailed = true
		case eventWALFull:
			h.rejectedCount.Add(1)
		}
	}
}

// nextMessageNumber returns the first message number that no child has used.
func (h *childProcessEventLog) nextMessageNumber() (n uint64) {
	for submittedNumber := range h.submittedMessageNumbers {
		n = max(n, submittedNumber+1)
	}
	return n
}

// checkAgainstWAL compares the WAL with the events that the child processes reported. Every
// accepted message must be in the WAL, unless a child had started to call Complete for that
// message. The WAL must not contain messages for which Complete succeeded, messages that were never
// submitted, or duplicates. If resetAfterCheck is true, checkAgainstWAL then calls
// markDrainedAndClearEvents.
func (h *childProcessEventLog) checkAgainstWAL(t testing.TB, l *Log, resetAfterCheck bool) {
	t.Helper()
	presentIDs := map[message.ID]bool{}
	seenSeqs := map[uint64]bool{}
	err := l.db.View(func(txn *badger.Txn) error {
		checkRecord := func(r encodedRecord) error {
			e := r.entry()
			if err := loadMessageState(txn, &e); err != nil {
				return err
			}
			id := e.ID
			m, err := message.Decode(e.Payload)
			if err != nil {
				return err
			}
			n, err := strconv.ParseUint(m.ClientRef, 10, 64)
			switch {
			case err != nil:
				return err
			case presentIDs[id] || seenSeqs[n]:
				return fmt.Errorf("message %d (%s) is present twice", n, id)
			case !h.submittedMessageNumbers[n]:
				return fmt.Errorf("message %d (%s) was never submitted", n, id)
			case h.completionConfirmedByID[id]:
				return fmt.Errorf("message %d (%s) was completed but is still present", n, id)
			case h.idsWithUpdatedState[id] && string(e.EncodedState) != string(id[:]):
				return fmt.Errorf("message %d (%s) lost its state update: got state %q", n, id, e.EncodedState)
			case m.Body != numberedMessage(n).Body:
				return fmt.Errorf("message %d (%s) has the wrong body", n, id)
			}
			presentIDs[id], seenSeqs[n] = true, true
			return nil
		}
		return forEachKey(txn, keyPrefixBlock, func(key, value []byte) error {
			block, err := decodeBlock(nil, key, value)
			for _, r := range block {
				if err == nil && !l.writer.completions.isDrained(r.seq()) {
					err = checkRecord(r)
				}
			}
			return err
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	lostCount := 0
	for id, n := range h.messageNumberByAcceptedID {
		if _, completionStarted := h.completionConfirmedByID[id]; !presentIDs[id] && !completionStarted {
			lostCount++
			if lostCount < 5 {
				t.Errorf("message %d (%s) was accepted but is missing", n, id)
			}
		}
	}
	if lostCount > 0 {
		t.Fatalf("%d of %d accepted messages are missing", lostCount, len(h.messageNumberByAcceptedID))
	}
	if resetAfterCheck {
		h.markDrainedAndClearEvents(t, l)
	}
}

// markDrainedAndClearEvents marks all queued messages as drained to the store, and clears the
// events that h has recorded for those messages.
func (h *childProcessEventLog) markDrainedAndClearEvents(t testing.TB, l *Log) {
	t.Helper()
	for l.QueuedCount() > 0 {
		got, err := l.NextBatch(t.Context(), 1000, 0)
		if err != nil {
			t.Fatal(err)
		}
		if err := l.Complete(t.Context(), got); err != nil {
			t.Fatal(err)
		}
	}
	clear(h.messageNumberByAcceptedID)
	clear(h.completionConfirmedByID)
	clear(h.idsWithUpdatedState)
}
