package wal

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// subprocessOpenResult is what a child process found when it opened a WAL. The test uses a child
// process because Badger may terminate the process that opens a corrupt WAL.
type subprocessOpenResult struct {
	Err                     string
	IsCorruptError          bool              // the error is a *CorruptError
	PayloadHashByID         map[string]string // message ID → SHA-256 of the payload
	IDByIdempotencyKeyIndex map[string]string // index of the test's idempotency key → message ID
}

const fixtureIdempotencyKeyCount = 20 // number of idempotency keys in the WAL that newCrashedWALDir creates

func runWALOpenerChild() error {
	var o subprocessOpenResult
	l, err := Open(realTimeConfig(os.Getenv("DIR"), tinyMemTableSize))
	if err != nil {
		_, o.IsCorruptError = err.(*CorruptError)
		o.Err = err.Error()
		return json.NewEncoder(os.Stdout).Encode(o)
	}
	o.PayloadHashByID, o.IDByIdempotencyKeyIndex = map[string]string{}, map[string]string{}
	for l.QueuedCount() > 0 {
		got, err := l.NextBatch(backgroundCtx(), 1000, 0)
		if err != nil {
			return fmt.Errorf("next: %w", err)
		}
		for _, e := range got {
			o.PayloadHashByID[e.ID.String()] = sha256Hex(e.Payload)
		}
	}
	for i := range fixtureIdempotencyKeyCount {
		r, err := l.Append(backgroundCtx(), messageWithIdempotencyKey(i))
		if err != nil {
			return fmt.Errorf("append key %d: %w", i, err)
		}
		if !r.IsIdempotentReplay {
			return fmt.Errorf("key %d was forgotten", i)
		}
		o.IDByIdempotencyKeyIndex[fmt.Sprint(i)] = r.ID.String()
	}
	if err := l.Close(); err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(o)
}

func sha256Hex(b []byte) string {
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:])
}

func messageWithIdempotencyKey(i int) *message.Message {
	m := testMessage(i)
	m.IdempotencyKey = fmt.Sprint("key ", i)
	m.Fingerprint = m.PayloadFingerprint()
	return m
}

// openInChild opens the WAL in a child process and returns the result. It fails the test if the
// child crashes.
func openInChild(t *testing.T, dir string) subprocessOpenResult {
	t.Helper()
	cmd := childCommand(t, "open", "DIR="+dir)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("the child that opened the WAL failed: %v\n%s", err, stderr.String())
	}
	var o subprocessOpenResult
	if err := json.Unmarshal(out, &o); err != nil {
		t.Fatalf("%v: %q", err, out)
	}
	return o
}

// newCrashedWALDir builds a WAL that has Badger tables, a .mem file, drained messages and
// idempotency keys. It returns three things:
//   - a copy of the WAL directory, in the state in which a killed process would leave it;
//   - the expected result of opening that copy;
//   - the message ID for each sequence number.
//
// The copy's HIGHWATER file holds the very last sequence number. In a real WAL, that file lags by
// up to a second.
func newCrashedWALDir(
	t *testing.T,
) (dir string, intactOpenResult subprocessOpenResult, idsBySequence map[uint64]message.ID) {
	t.Helper()
	// Use real time, because the child process that later opens this WAL also uses real time. The
	// virtual clock is years behind the real one, so idempotency keys written on virtual time would
	// look expired to the child process.
	cfg := realTimeConfig(tempDir(t), tinyMemTableSize)
	l := mustOpen(t, cfg)
	idsBySequence = map[uint64]message.ID{}
	recordIssuedID := func(r message.Receipt) { idsBySequence[r.Seq] = r.ID }
	for i := range fixtureIdempotencyKeyCount {
		recordIssuedID(mustAppend(t, l, messageWithIdempotencyKey(i)))
	}
	var msgs []*message.Message
	for i := range 1400 {
		msgs = append(msgs, bigMessage(i, 500))
	}
	for part := range slices.Chunk(msgs, 50) {
		out := make([]message.Receipt, len(part))
		if err := l.AppendBatch(t.Context(), part, out); err != nil {
			t.Fatal(err)
		}
		for _, r := range out {
			recordIssuedID(r)
		}
	}
	inFlightEntries, err := l.NextBatch(t.Context(), 500, 0)
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Complete(t.Context(), inFlightEntries[:300]); err != nil {
		t.Fatal(err)
	}
	for _, e := range inFlightEntries[300:310] {
		if err := l.putState(t.Context(), e.ID, []byte("state")); err != nil {
			t.Fatal(err)
		}
	}
	// Append more messages, so that Badger's memtable log (the .mem file) is not empty. All earlier
	// messages may have been flushed to tables.
	for i := range 60 {
		recordIssuedID(mustAppend(t, l, bigMessage(i, 250)))
	}
	eventually(t, "all full memtables are flushed", func() bool { return len(nonEmptyMemTableFiles(cfg.Dir)) == 1 })
	dir = copyDirSimulatingCrash(t, cfg.Dir)
	setHighWaterMark(t, dir, uint64(len(idsBySequence)))
	mustClose(t, l)
	copyDir := copyDirSimulatingCrash(t, dir)
	if intactOpenResult = openInChild(t, copyDir); intactOpenResult.Err != "" ||
		len(intactOpenResult.PayloadHashByID) != 1460+fixtureIdempotencyKeyCount-300 {
		t.Fatalf("%s; %d waiting", intactOpenResult.Err, len(intactOpenResult.PayloadHashByID))
	}
	return dir, intactOpenResult, idsBySequence
}

// nonEmptyMemTableFiles returns the paths of a WAL's non-empty .mem files. The empty .mem files
// only reserve disk space.
func nonEmptyMemTableFiles(dir string) []string {
	names, _ := filepath.Glob(filepath.Join(dbDir(dir), "*.mem")) // Glob fails only for a malformed pattern
	return slices.DeleteFunc(names, func(name string) bool {
		info, err := os.Stat(name)
		return err != nil || info.Size() == 0
	})
}

// offsetsToCorrupt returns the offsets at which to flip a bit: the first byte, a random byte and,
// for data files, the middle and the end.
func offsetsToCorrupt(t *testing.T, rnd *rand.Rand, path string) (offsets []int64) {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	n := int64(len(badgerfile.TrimTrailingZeros(data)))
	if n == 0 {
		return nil
	}
	offsets = []int64{0, rnd.Int64N(n)}
	if filepath.Ext(path) == ".mem" || filepath.Ext(path) == ".sst" {
		offsets = append(offsets, n/2, n-5)
	}
	return slices.DeleteFunc(offsets, func(i int64) bool { return i < 0 || i >= n })
}

func TestBitFlipInAnyFileIsDetectedOrHarmless(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	dir, intactResult, idsBySequence := newCrashedWALDir(t)
	rnd := rand.New(rand.NewPCG(testenv.Seed(t), 1))
	files, err := os.ReadDir(dbDir(dir))
	if err != nil {
		t.Fatal(err)
	}
	names := []string{filepath.Join("..", highWaterMarkFileName)}
	for _, f := range files {
		names = append(names, f.Name())
	}
	fileCountByExtension := map[string]int{}
	for _, name := range names {
		kind := filepath.Ext(name)
		if fileCountByExtension[kind]++; kind != "" && fileCountByExtension[kind] > 1 {
			continue // for each file extension, it is enough to corrupt one file
		}
		for _, offset := range offsetsToCorrupt(t, rnd, filepath.Join(dbDir(dir), name)) {
			bit := rnd.IntN(8)
			t.Run(fmt.Sprintf("%s/byte=%d,bit=%d", filepath.Base(name), offset, bit), func(t *testing.T) {
				t.Parallel()
				corruptDir := copyDirSimulatingCrash(t, dir)
				flipBit(t, filepath.Join(dbDir(corruptDir), name), offset, bit)
				checkCorruptionDetectedOrHarmless(t, corruptDir, filepath.Base(name), intactResult, idsBySequence)
			})
		}
	}
}

// checkCorruptionDetectedOrHarmless opens a copy of a corrupted WAL, and returns the text of Open's
// error, if any.
//
// If Open succeeds, the contents must equal those of the intact WAL. If Open fails, Verify must
// report the corruption without modifying the WAL. Salvage must then either recover each message or
// report it as lost.
func checkCorruptionDetectedOrHarmless(
	t *testing.T, corruptDir, name string, intact subprocessOpenResult, idsBySequence map[uint64]message.ID,
) string {
	t.Helper()
	got := openInChild(t, copyDirSimulatingCrash(t, corruptDir))
	if got.Err == "" {
		if diff := cmp.Diff(intact, got); diff != "" {
			t.Fatalf("the WAL opened, but its contents changed:\n%.2000s", diff)
		}
		return ""
	}
	if !strings.Contains(got.Err, name) && !strings.Contains(got.Err, "number") && !strings.Contains(got.Err, " id ") &&
		!strings.Contains(got.Err, "key") {
		t.Errorf("the error names neither the file nor a key: %s", got.Err)
	}
	checksumsBefore := fileChecksums(t, corruptDir)
	s, err := Verify(corruptDir)
	if err != nil {
		t.Fatalf("verify: %v (open: %s)", err, got.Err)
	}
	if len(s.Findings) == 0 {
		t.Fatalf("Open failed with %q, but Verify has no findings", got.Err)
	}
	if diff := cmp.Diff(checksumsBefore, fileChecksums(t, corruptDir)); diff != "" {
		t.Fatalf("Verify modified the WAL:\n%s", diff)
	}
	checkSalvage(t, corruptDir, checksumsBefore, intact, idsBySequence)
	return got.Err
}

// checkSalvage runs Salvage on a corrupt WAL, and checks that Salvage reports every message that it
// could not recover.
func checkSalvage(
	t *testing.T, corruptDir string, checksumsBefore map[string]string, intactResult subprocessOpenResult,
	idsBySequence map[uint64]message.ID,
) {
	t.Helper()
	lostCount := 0
	tailLost := false
	s, err := Salvage(corruptDir)
	for _, f := range s.Findings {
		if f.FirstSeq != 0 {
			lostCount += int(f.LastSeq - f.FirstSeq + 1)
			if firstLostID, lastLostID := idsBySequence[f.FirstSeq],
				idsBySequence[f.LastSeq]; f.PrecedingID.Compare(firstLostID) >= 0 ||
				!f.FollowingID.IsZero() && f.FollowingID.Compare(lastLostID) <= 0 {
				t.Errorf("lost messages %s to %s are not between the reported IDs %s and %s",
					firstLostID, lastLostID, f.PrecedingID, f.FollowingID)
			}
		}
		tailLost = tailLost || strings.Contains(f.Description, "the WAL ends at")
	}
	if err != nil {
		t.Fatalf("salvage: %v", err)
	}
	if diff := cmp.Diff(checksumsBefore, fileChecksums(t, s.CorruptDir)); diff != "" {
		t.Fatalf("CorruptDir differs from the corrupt WAL:\n%s", diff)
	}
	l := mustOpen(t, realTimeConfig(corruptDir, tinyMemTableSize))
	recoveredCount := 0
	for _, e := range dequeueAll(t, l) {
		want, ok := intactResult.PayloadHashByID[e.ID.String()]
		if !ok {
			continue // Salvage may bring back a message that was already marked as drained to the store.
		}
		recoveredCount++
		if sha256Hex(e.Payload) != want {
			t.Fatalf("%s was recovered with the wrong payload", e.ID)
		}
	}
	missingCount := len(intactResult.PayloadHashByID) - recoveredCount
	if missingCount > lostCount && !tailLost {
		t.Fatalf("%d messages are missing, but only %d are reported as lost", missingCount, lostCount)
	}
	r := mustAppend(t, l, testMessage(0))
	if r.Seq <= s.LastSeq {
		t.Fatalf("sequence number %d was reused; the last was %d", r.Seq, s.LastSeq)
	}
	mustClose(t, l)
	t.Logf("%d recovered, %d missing, %d reported as lost", recoveredCount, missingCount, lostCount)
}

// The bit flips in a message's idempotency key, or in its state, of which another table has an older version.
func TestCorruptionWhileOpenFailsWALAndLosesNoOtherData(t *testing.T) {
	testenv.Require(t, badgerfile.IsPatched(), "Badger is not patched; run the test with make")
	for name, test := range map[string]struct {
		corruptText string
		use         func(*Log, message.ID) error
	}{
		"retry": {"key 1", func(l *Log, _ message.ID) error {
			_, err := l.Append(backgroundCtx(), messageWithIdempotencyKey(1))
			return err
		}},
		"lookup": {"newer state", func(l *Log, id message.ID) error {
			_, err := l.LookupMessage(id)
			return err
		}},
		"drain": {"newer state", func(l *Log, _ message.ID) error {
			_, err := l.NextBatch(backgroundCtx(), 1, 0)
			return err
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := tinyMemTableConfig(t)
				l := mustOpen(t, cfg)
				id := mustAppend(t, l, messageWithIdempotencyKey(1)).ID
				for _, state := range []string{"older state", "newer state"} {
					if err := l.putState(t.Context(), id, []byte(state)); err != nil {
						t.Fatal(err)
					}
					mustClose(t, l) // writes a table
					l = mustOpen(t, cfg)
				}
				synctest.Wait()
				tables, _ := filepath.Glob(filepath.Join(dbDir(cfg.Dir), "*.sst"))
				for _, path := range tables {
					if offset := bytes.LastIndex(readFile(t, path), []byte(test.corruptText)); offset >= 0 {
						flipBit(t, path, int64(offset), 0)
					}
				}
				if err := test.use(l, id); !errors.Is(err, errCorrupt) {
					t.Errorf("got %v, want corruption", err)
				}
				time.Sleep(maintenanceInterval)
				synctest.Wait()
				if err := l.Close(); !errors.Is(err, ErrFailed) {
					t.Errorf("close: got %v, want ErrFailed", err)
				}
				if _, err := Open(cfg); !errors.As(err, new(*CorruptError)) {
					t.Fatalf("open: got %v, want a CorruptError", err)
				}
				if _, err := Salvage(cfg.Dir); err != nil {
					t.Fatal(err)
				}
				if got := dequeueAll(t, mustOpen(t, cfg)); len(got) != 1 || got[0].ID != id {
					t.Errorf("got %d messages after the salvage, want only %s", len(got), id)
				}
			})
		})
	}
}
