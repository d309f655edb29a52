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

// What a writing child tells its parent, each in one write, so that a kill
// leaves whole ones. The bookkeeping is on the safe side of the call: a message
// is announced before it is submitted and a completion before it is asked for.
const (
	tellSubmit    = 's' // number of the message
	tellAccepted  = 'a' // number of the message, and its id
	tellComplete  = 'c' // id
	tellCompleted = 'd' // id
	tellAmended   = 'm' // id, which is also the state
	tellReady     = 'r'
	tellFailed    = 'f'
	tellFull      = 'x' // refused with ErrWALFull
	tellSize      = 1 + 8 + 16
)

type teller struct{ w io.Writer }

func (t teller) tell(kind byte, n uint64, id message.ID) {
	var b [tellSize]byte
	b[0] = kind
	binary.BigEndian.PutUint64(b[1:], n)
	copy(b[9:], id[:])
	_, _ = t.w.Write(b[:])
}

// childConfig is what parent and child agree on, by environment.
func childConfig() Config {
	cfg := realTimeConfig(os.Getenv("DIR"), 1<<20)
	cfg.Capacity, cfg.noSync = 500, os.Getenv("UNSAFE") != ""
	return cfg
}

// childWrite appends, takes, amends and completes until it is killed or its log
// fails. Message n has the number as its client reference.
func childWrite() error {
	cfg := childConfig()
	failed := make(chan struct{})
	cfg.OnFatal = func(error) { close(failed) }
	l, err := Open(cfg)
	if err != nil {
		return err
	}
	out := teller{os.Stdout}
	from, err := strconv.ParseUint(os.Getenv("FROM"), 10, 64)
	if err != nil {
		return err
	}
	out.tell(tellReady, 0, message.ID{})
	const writers = 8
	var wg sync.WaitGroup
	for w := range uint64(writers) {
		wg.Go(func() {
			for n := from + w; ; n += writers {
				m := numbered(n)
				out.tell(tellSubmit, n, message.ID{})
				r, err := l.Append(background(), m)
				if errors.Is(err, message.ErrWALFull) {
					out.tell(tellFull, n, message.ID{})
					time.Sleep(time.Millisecond)
					continue
				}
				if err != nil {
					return
				}
				out.tell(tellAccepted, n, r.ID)
			}
		})
	}
	if os.Getenv("KEEP") == "" {
		wg.Go(func() { childConsume(l, out) })
	}
	<-failed
	out.tell(tellFailed, 0, message.ID{})
	wg.Wait()
	return nil
}

func childConsume(l *Log, out teller) {
	rnd := rand.New(rand.NewPCG(uint64(os.Getpid()), 0))
	for {
		got, err := l.NextBatch(background(), 1+rnd.IntN(300), time.Millisecond)
		if err != nil {
			return
		}
		keep := got[:rnd.IntN(len(got)+1)]
		if len(keep) > 0 && rnd.IntN(4) == 0 {
			id := keep[0].ID
			if l.UpdateState(background(), id, id[:]) != nil {
				return
			}
			out.tell(tellAmended, 0, id)
		}
		rest := got[len(keep):]
		for _, e := range rest {
			out.tell(tellComplete, 0, e.ID)
		}
		if l.Complete(background(), rest) != nil {
			return
		}
		for _, e := range rest {
			out.tell(tellCompleted, 0, e.ID)
		}
	}
}

// numbered is message n, which knows its number.
func numbered(n uint64) *message.Message {
	m := bigMessage(int(n), 100+int(n*7919%1500))
	m.ClientRef = strconv.FormatUint(n, 10)
	return m
}

// told is the parent's account of what its children said.
type told struct {
	submitted map[uint64]bool
	accepted  map[message.ID]uint64
	completed map[message.ID]bool // false means asked for, not confirmed
	amended   map[message.ID]bool
	failed    bool

	taken, refused atomic.Int64 // accepted, and refused with ErrWALFull: these can be read while the child runs
}

func newTold() *told {
	return &told{submitted: map[uint64]bool{}, accepted: map[message.ID]uint64{}, completed: map[message.ID]bool{}, amended: map[message.ID]bool{}}
}

// listen reads until the child's end. It closes reached once the child has opened its log and
// accepted so many messages.
func (a *told) listen(r io.Reader, messages int, reached chan<- struct{}) {
	in := bufio.NewReaderSize(r, 1<<20)
	var b [tellSize]byte
	for {
		if _, err := io.ReadFull(in, b[:]); err != nil {
			return
		}
		n, id := binary.BigEndian.Uint64(b[1:]), message.ID(b[9:])
		switch b[0] {
		case tellReady:
			if messages == 0 {
				close(reached)
			}
		case tellSubmit:
			a.submitted[n] = true
		case tellAccepted:
			a.accepted[id] = n
			a.taken.Add(1)
			if messages--; messages == 0 {
				close(reached)
			}
		case tellComplete:
			a.completed[id] = false
		case tellCompleted:
			a.completed[id] = true
		case tellAmended:
			a.amended[id] = true
		case tellFailed:
			a.failed = true
		case tellFull:
			a.refused.Add(1)
		}
	}
}

// next is the first number that no child has used.
func (a *told) next() (n uint64) {
	for used := range a.submitted {
		n = max(n, used+1)
	}
	return n
}

// check holds a log against what was told: every message that was accepted is
// there or was asked to be completed; none is there that was completed, or never
// submitted, or twice. It completes what it finds if forget is set.
func (a *told) check(t testing.TB, l *Log, forget bool) {
	t.Helper()
	there := map[message.ID]bool{}
	numbers := map[uint64]bool{}
	err := l.db.View(func(txn *badger.Txn) error {
		see := func(r record) error {
			e := r.entry()
			if err := loadState(txn, &e); err != nil {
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
			case there[id] || numbers[n]:
				return fmt.Errorf("message %d, %s, is there twice", n, id)
			case !a.submitted[n]:
				return fmt.Errorf("message %d, %s, was never submitted", n, id)
			case a.completed[id]:
				return fmt.Errorf("message %d, %s, was completed and is there", n, id)
			case a.amended[id] && string(e.Progress) != string(id[:]):
				return fmt.Errorf("message %d, %s, was amended and has the state %q", n, id, e.Progress)
			case m.Body != numbered(n).Body:
				return fmt.Errorf("message %d, %s, has another body", n, id)
			}
			there[id], numbers[n] = true, true
			return nil
		}
		return each(txn, prefixBlock, func(key, value []byte) error {
			block, err := decodeBlock(nil, key, value)
			for _, r := range block {
				if err == nil && !l.writer.completions.isComplete(r.seq()) {
					err = see(r)
				}
			}
			return err
		})
	})
	if err != nil {
		t.Fatal(err)
	}
	lost := 0
	for id, n := range a.accepted {
		if _, asked := a.completed[id]; !there[id] && !asked {
			lost++
			if lost < 5 {
				t.Errorf("message %d, %s, was accepted and is gone", n, id)
			}
		}
	}
	if lost > 0 {
		t.Fatalf("%d of %d accepted messages are gone", lost, len(a.accepted))
	}
	if forget {
		a.forget(t, l)
	}
}

func (a *told) forget(t testing.TB, l *Log) {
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
	clear(a.accepted)
	clear(a.completed)
	clear(a.amended)
}
