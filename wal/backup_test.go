package wal

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// backedUp makes a log of n messages (more than 300), backs it up while appends run, and returns the backup
// and what was surely in it.
func backedUp(t *testing.T, n int) (backup []byte, before held, amended message.ID) {
	t.Helper()
	l := openTest(t, testConfig(t))
	before = held{}
	for i := range n {
		m := bigMessage(i, 500)
		if i%100 == 0 {
			m = keyed(i)
		}
		before[mustAppend(t, l, m).ID] = m.AppendEncoded(nil)
	}
	got, err := l.NextBatch(t.Context(), 300, 0)
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Complete(t.Context(), got[:100]); err != nil {
		t.Fatal(err)
	}
	amended = got[100].ID
	if err := l.UpdateState(t.Context(), amended, []byte("state")); err != nil {
		t.Fatal(err)
	}
	for _, e := range got[:100] {
		delete(before, e.ID)
	}
	stop := make(chan struct{})
	var wg sync.WaitGroup
	for range 4 {
		wg.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				if _, err := l.Append(t.Context(), testMessage(i)); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	var b bytes.Buffer
	if err := l.Backup(t.Context(), &b); err != nil {
		t.Fatal(err)
	}
	close(stop)
	wg.Wait()
	closeTest(t, l)
	return b.Bytes(), before, amended
}

func TestBackupWhileRunningAndRestore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backup, before, amended := backedUp(t, 2000)
		cfg := testConfig(t)
		s, err := Restore(bytes.NewReader(backup), cfg.Dir)
		if err != nil {
			t.Fatal(err)
		}
		if s.Node != cfg.Node || len(s.Findings) != 0 || s.Pending < uint64(len(before)) {
			t.Fatalf("%+v", s)
		}
		l := openTest(t, cfg)
		if e, err := l.Lookup(amended); err != nil || string(e.Progress) != "state" {
			t.Errorf("the amended message has the state %q, %v", e.Progress, err)
		}
		there := held{}
		var last uint64
		for _, e := range drain(t, l) {
			last = max(last, e.Seq)
			if before[e.ID] != nil {
				there[e.ID] = e.Payload
			}
		}
		if err := before.check(entriesOf(there)); err != nil {
			t.Fatal(err)
		}
		if r := mustAppend(t, l, keyed(300)); !r.Replayed {
			t.Fatal("the idempotency keys are not in the backup")
		}
		if r := mustAppend(t, l, testMessage(0)); r.Seq != s.LastSeq+1 || r.Seq <= last {
			t.Fatalf("number %d after %d", r.Seq, s.LastSeq)
		}
		closeTest(t, l)
		if _, err := Restore(bytes.NewReader(backup), cfg.Dir); err == nil {
			t.Fatal("a log was restored over another")
		}
		l = openTest(t, cfg)
		closeTest(t, l)
	})
}

func entriesOf(h held) (all []message.Entry) {
	for id, payload := range h {
		all = append(all, message.Entry{ID: id, Payload: payload})
	}
	return all
}

// TestACutBackupIsRefused, though a checksum would tell before, in an appliance.
func TestACutBackupIsRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backup, _, _ := backedUp(t, 2000)
		for _, at := range []int{0, 8, 9, 11, 30, len(backup) / 2, len(backup) - 40, len(backup) - 1} {
			dir := filepath.Join(tempDir(t), "wal")
			if s, err := Restore(bytes.NewReader(backup[:at]), dir); err == nil {
				t.Errorf("cut at byte %d of %d: restored, %+v", at, len(backup), s)
			}
			if left, _ := filepath.Glob(dir + "*"); len(left) > 0 {
				t.Errorf("cut at byte %d: left %v", at, left)
			}
		}
	})
}

func TestRestoreTouchesNothingThatIsThere(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		backup, _, _ := backedUp(t, 400)
		dir := tempDir(t)
		precious := filepath.Join(dir, "precious")
		writeFile(t, precious, []byte("data"))
		if _, err := Restore(bytes.NewReader(backup), dir); !errors.Is(err, fs.ErrExist) {
			t.Fatal(err)
		}
		if string(readFile(t, precious)) != "data" {
			t.Fatal("a file is gone")
		}
		empty := filepath.Join(dir, "empty")
		if err := os.Mkdir(empty, 0o700); err != nil {
			t.Fatal(err)
		}
		if _, err := Restore(bytes.NewReader(backup), empty); err != nil {
			t.Fatal(err)
		}
	})
}

// failingWriter fails after some bytes.
type failingWriter struct{ left int }

var errNoClient = errors.New("the client has gone")

func (w *failingWriter) Write(p []byte) (int, error) {
	if w.left -= len(p); w.left < 0 {
		return 0, errNoClient
	}
	return len(p), nil
}

func TestABackupThatFailsHurtsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := openTest(t, testConfig(t))
		for i := range 300 {
			mustAppend(t, l, bigMessage(i, 10_000))
		}
		for _, after := range []int{0, 9, 10, 1 << 20} {
			if err := l.Backup(t.Context(), &failingWriter{after}); !errors.Is(err, errNoClient) {
				t.Fatalf("after %d bytes: %v", after, err)
			}
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := l.Backup(ctx, &failingWriter{1 << 30}); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		mustAppend(t, l, testMessage(0))
		closeTest(t, l)
		if err := l.Backup(t.Context(), new(bytes.Buffer)); !errors.Is(err, message.ErrClosed) {
			t.Fatal(err)
		}
	})
}

// TestAdvance has a log go on behind more numbers than it has given out: near and far,
// at the ends of the completions's chunks and within them. None is given out twice, what
// waited is there, and the completions hold through other starts.
func TestAdvance(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backup, before, _ := backedUp(t, 400)
		later := message.NewID(uint64(time.Now().Add(time.Hour).UnixMilli()), 0, 7, message.Normal, 1)
		last := uint64(0)
		for _, to := range []uint64{0, 1, seqsPerChunk - 1, seqsPerChunk, seqsPerChunk + 1, 3 * seqsPerChunk, 3*seqsPerChunk + 5, 1 << 40} {
			cfg := tinyConfig(t)
			cfg.Dir = filepath.Join(tempDir(t), "log")
			old, err := Restore(bytes.NewReader(backup), cfg.Dir)
			if err != nil {
				t.Fatal(err)
			}
			last = old.LastSeq
			if to <= 1 {
				to += last
			}
			want := max(last, to)
			for round := range uint64(3) {
				l := openTest(t, cfg)
				if round < 2 { // the second time it is there
					if err := l.AdvanceTo(t.Context(), message.SeqPosition{Seq: to, ID: later}); err != nil {
						t.Fatal(err)
					}
				}
				if r := mustAppend(t, l, testMessage(1)); r.Seq != want+1+round || r.ID.Compare(later) <= 0 {
					t.Errorf("to %d: the next is %d, %s, want %d, after %s", to, r.Seq, r.ID, want+1+round, later)
				}
				for id := range before {
					if _, err := l.Lookup(id); err != nil {
						t.Fatalf("to %d: %s waited: %v", to, id, err)
					}
				}
				closeTest(t, l)
			}
			if s, err := Verify(cfg.Dir); err != nil || len(s.Findings) != 0 || s.Pending != old.Pending+3 || s.LastSeq != want+3 {
				t.Errorf("to %d: %+v, %v; before it %+v", to, s, err, old)
			}
		}
	})
}
