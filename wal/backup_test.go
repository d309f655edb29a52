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

// backupUnderLoad creates a WAL with n messages (n > 300) and backs it up during concurrent
// appends. It returns the backup, the messages that the backup must contain, and the ID of the only
// message that has a state.
func backupUnderLoad(t *testing.T, n int) (backup []byte, messagesBeforeBackup expectedMessages, updatedID message.ID) {
	t.Helper()
	l := mustOpen(t, testConfig(t))
	messagesBeforeBackup = expectedMessages{}
	for i := range n {
		m := bigMessage(i, 500)
		if i%100 == 0 {
			m = messageWithIdempotencyKey(i)
		}
		messagesBeforeBackup[mustAppend(t, l, m).ID] = m.AppendEncoded(nil)
	}
	got, err := l.NextBatch(t.Context(), 300, 0)
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Complete(t.Context(), got[:100]); err != nil {
		t.Fatal(err)
	}
	updatedID = got[100].ID
	if err := l.putState(t.Context(), updatedID, []byte("state")); err != nil {
		t.Fatal(err)
	}
	for _, e := range got[:100] {
		delete(messagesBeforeBackup, e.ID)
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
	mustClose(t, l)
	return b.Bytes(), messagesBeforeBackup, updatedID
}

func TestBackupTakenUnderLoadCanBeRestored(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backupData, messagesBeforeBackup, updatedID := backupUnderLoad(t, 2000)
		cfg := testConfig(t)
		s, err := Restore(bytes.NewReader(backupData), cfg.Dir)
		if err != nil {
			t.Fatal(err)
		}
		if s.Node != cfg.Node || len(s.Findings) != 0 || s.PendingCount < uint64(len(messagesBeforeBackup)) {
			t.Fatalf("%+v", s)
		}
		l := mustOpen(t, cfg)
		if e, err := l.LookupMessage(updatedID); err != nil || string(e.EncodedState) != "state" {
			t.Errorf("the updated message has state %q, %v", e.EncodedState, err)
		}
		restoredMessages := expectedMessages{}
		var lastSeq uint64
		for _, e := range dequeueAll(t, l) {
			lastSeq = max(lastSeq, e.Seq)
			if messagesBeforeBackup[e.ID] != nil {
				restoredMessages[e.ID] = e.Payload
			}
		}
		if err := messagesBeforeBackup.check(expectedEntries(restoredMessages)); err != nil {
			t.Fatal(err)
		}
		if r := mustAppend(t, l, messageWithIdempotencyKey(300)); !r.IsIdempotentReplay {
			t.Fatal("the idempotency keys are not in the backup")
		}
		if r := mustAppend(t, l, testMessage(0)); r.Seq != s.LastSeq+1 || r.Seq <= lastSeq {
			t.Fatalf("got sequence number %d after %d", r.Seq, s.LastSeq)
		}
		mustClose(t, l)
		if _, err := Restore(bytes.NewReader(backupData), cfg.Dir); err == nil {
			t.Fatal("Restore overwrote an existing WAL")
		}
		l = mustOpen(t, cfg)
		mustClose(t, l)
	})
}

func expectedEntries(h expectedMessages) (all []message.Entry) {
	for id, payload := range h {
		all = append(all, message.Entry{ID: id, Payload: payload})
	}
	return all
}

// TestRestoreRejectsTruncatedBackup checks that the WAL itself detects a truncated backup. In
// production, the WAL's backup is part of a larger backup file, whose checksum would reveal the
// truncation first.
func TestRestoreRejectsTruncatedBackup(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backup, _, _ := backupUnderLoad(t, 2000)
		for _, size := range []int{0, 8, 9, 11, 30, len(backup) / 2, len(backup) - 40, len(backup) - 1} {
			dir := filepath.Join(tempDir(t), "wal")
			if s, err := Restore(bytes.NewReader(backup[:size]), dir); err == nil {
				t.Errorf("truncated at byte %d of %d: Restore succeeded with %+v", size, len(backup), s)
			}
			if leftovers, _ := filepath.Glob(dir + "*"); len(leftovers) > 0 {
				t.Errorf("truncated at byte %d: Restore left %v behind", size, leftovers)
			}
		}
	})
}

func TestRestoreRejectsNonEmptyDir(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		backup, _, _ := backupUnderLoad(t, 400)
		dir := tempDir(t)
		existingFile := filepath.Join(dir, "precious")
		writeFile(t, existingFile, []byte("data"))
		if _, err := Restore(bytes.NewReader(backup), dir); !errors.Is(err, fs.ErrExist) {
			t.Fatal(err)
		}
		if string(readFile(t, existingFile)) != "data" {
			t.Fatal("Restore modified an existing file")
		}
		emptyDir := filepath.Join(dir, "empty")
		if err := os.Mkdir(emptyDir, 0o700); err != nil {
			t.Fatal(err)
		}
		if _, err := Restore(bytes.NewReader(backup), emptyDir); err != nil {
			t.Fatal(err)
		}
	})
}

// failingWriter fails after accepting a fixed number of bytes.
type failingWriter struct{ remainingBytes int }

var errClientDisconnected = errors.New("client disconnected")

func (w *failingWriter) Write(p []byte) (int, error) {
	if w.remainingBytes -= len(p); w.remainingBytes < 0 {
		return 0, errClientDisconnected
	}
	return len(p), nil
}

func TestFailedBackupLeavesWALUsable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := mustOpen(t, testConfig(t))
		for i := range 300 {
			mustAppend(t, l, bigMessage(i, 10_000))
		}
		for _, failAfterBytes := range []int{0, 9, 10, 1 << 20} {
			if err := l.Backup(t.Context(), &failingWriter{failAfterBytes}); !errors.Is(err, errClientDisconnected) {
				t.Fatalf("after %d bytes: %v", failAfterBytes, err)
			}
		}
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := l.Backup(ctx, &failingWriter{1 << 30}); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		mustAppend(t, l, testMessage(0))
		mustClose(t, l)
		if err := l.Backup(t.Context(), new(bytes.Buffer)); !errors.Is(err, message.ErrClosed) {
			t.Fatal(err)
		}
	})
}

// TestAdvancingSequenceSkipsNumbersWithoutReuse advances the sequence number of a restored WAL by
// small and large amounts. Some steps end on a multiple of seqsPerChunk, where a new completion
// bitmap starts. No sequence number may be reused, and pending messages must remain. The WAL must
// pass its integrity check after each restart.
func TestAdvancingSequenceSkipsNumbersWithoutReuse(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backup, before, _ := backupUnderLoad(t, 400)
		futureID := message.NewID(uint64(time.Now().Add(time.Hour).UnixMilli()), 0, 7, message.Normal, 1)
		lastSeq := uint64(0)
		for _, to := range []uint64{
			0, 1, seqsPerChunk - 1, seqsPerChunk, seqsPerChunk + 1, 3 * seqsPerChunk, 3*seqsPerChunk + 5, 1 << 40,
		} {
			cfg := tinyMemTableConfig(t)
			cfg.Dir = filepath.Join(tempDir(t), "log")
			restoredSummary, err := Restore(bytes.NewReader(backup), cfg.Dir)
			if err != nil {
				t.Fatal(err)
			}
			lastSeq = restoredSummary.LastSeq
			if to <= 1 {
				to += lastSeq
			}
			want := max(lastSeq, to)
			for round := range uint64(3) {
				l := mustOpen(t, cfg)
				// Rounds 0 and 1 both call AdvanceSequenceTo with the same position. The second
				// call must change nothing.
				if round < 2 {
					if err := l.AdvanceSequenceTo(t.Context(), message.SeqPosition{Seq: to, ID: futureID}); err != nil {
						t.Fatal(err)
					}
				}
				if r := mustAppend(t, l, testMessage(1)); r.Seq != want+1+round || r.ID.Compare(futureID) <= 0 {
					t.Errorf("AdvanceTo %d: next message has sequence number %d and ID %s, want %d and an ID after %s",
						to, r.Seq, r.ID, want+1+round, futureID)
				}
				for id := range before {
					if _, err := l.LookupMessage(id); err != nil {
						t.Fatalf("AdvanceTo %d: look up pending message %s: %v", to, id, err)
					}
				}
				mustClose(t, l)
			}
			if s, err := Verify(cfg.Dir); err != nil || len(s.Findings) != 0 ||
				s.PendingCount != restoredSummary.PendingCount+3 || s.LastSeq != want+3 {
				t.Errorf("AdvanceTo %d: Verify returned %+v, %v; summary after Restore was %+v",
					to, s, err, restoredSummary)
			}
		}
	})
}
