package wal

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// opened is what a child saw in a log that it opened: its own process, for it
// may be ended by Badger.
type opened struct {
	Err     string
	Damaged bool              // *CorruptError
	Waiting map[string]string // SHA-256 of the payload by id
	Keys    map[string]string // id by idempotency key
}

const damagedKeys = 20 // idempotency keys in damagedWorld: key 0 …

func childOpen() error {
	var o opened
	l, err := Open(realTimeConfig(os.Getenv("DIR"), tinyMemTable))
	if err != nil {
		_, o.Damaged = err.(*CorruptError)
		o.Err = err.Error()
		return json.NewEncoder(os.Stdout).Encode(o)
	}
	o.Waiting, o.Keys = map[string]string{}, map[string]string{}
	for l.QueuedCount() > 0 {
		got, err := l.NextBatch(background(), 1000, 0)
		if err != nil {
			return fmt.Errorf("next: %w", err)
		}
		for _, e := range got {
			o.Waiting[e.ID.String()] = sumOf(e.Payload)
		}
	}
	for i := range damagedKeys {
		r, err := l.Append(background(), keyed(i))
		if err != nil {
			return fmt.Errorf("append key %d: %w", i, err)
		}
		if !r.Replayed {
			return fmt.Errorf("key %d was forgotten", i)
		}
		o.Keys[fmt.Sprint(i)] = r.ID.String()
	}
	if err := l.Close(); err != nil {
		return err
	}
	return json.NewEncoder(os.Stdout).Encode(o)
}

func sumOf(b []byte) string {
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:])
}

func keyed(i int) *message.Message {
	m := testMessage(i)
	m.IdempotencyKey = fmt.Sprint("key ", i)
	m.Fingerprint = m.PayloadFingerprint()
	return m
}

// openInChild returns what a child sees; it fails the test if the child dies.
func openInChild(t *testing.T, dir string) opened {
	t.Helper()
	cmd := child(t, "open", "DIR="+dir)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("the process that opened the log ended: %v\n%s", err, stderr.String())
	}
	var o opened
	if err := json.Unmarshal(out, &o); err != nil {
		t.Fatalf("%v: %q", err, out)
	}
	return o
}

// damagedWorld makes a log with tables, a .mem file, completions and keys, and returns a copy as of a kill, what is in it, and the id of
// every number. The high-water mark is that of a moment after the kill: it may lag a second.
func damagedWorld(t *testing.T) (dir string, whole opened, issued map[uint64]message.ID) {
	t.Helper()
	cfg := realTimeConfig(tempDir(t), tinyMemTable) // the child shares the clock that expires keys
	l := openTest(t, cfg)
	issued = map[uint64]message.ID{}
	issue := func(r message.Receipt) { issued[r.Seq] = r.ID }
	for i := range damagedKeys {
		issue(mustAppend(t, l, keyed(i)))
	}
	var ms []*message.Message
	for i := range 1400 {
		ms = append(ms, bigMessage(i, 500))
	}
	for part := range slices.Chunk(ms, 50) {
		out := make([]message.Receipt, len(part))
		if err := l.AppendBatch(t.Context(), part, out); err != nil {
			t.Fatal(err)
		}
		for _, r := range out {
			issue(r)
		}
	}
	taken, err := l.NextBatch(t.Context(), 500, 0)
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Complete(t.Context(), taken[:300]); err != nil {
		t.Fatal(err)
	}
	for _, e := range taken[300:310] {
		if err := l.UpdateState(t.Context(), e.ID, []byte("state")); err != nil {
			t.Fatal(err)
		}
	}
	for i := range 60 { // in the .mem file, whatever was flushed
		issue(mustAppend(t, l, bigMessage(i, 250)))
	}
	eventually(t, "all full memtables are flushed", func() bool { return len(activeMemFiles(cfg.Dir)) == 1 })
	dir = crashCopy(t, cfg.Dir)
	raiseHighWater(t, dir, uint64(len(issued)))
	closeTest(t, l)
	probe := crashCopy(t, dir)
	if whole = openInChild(t, probe); whole.Err != "" || len(whole.Waiting) != 1460+damagedKeys-300 {
		t.Fatalf("%s; %d waiting", whole.Err, len(whole.Waiting))
	}
	return dir, whole, issued
}

// activeMemFiles returns the .mem files of a log, without the empty ones that only reserve space.
func activeMemFiles(dir string) []string {
	names, _ := filepath.Glob(filepath.Join(dbDir(dir), "*.mem")) // only a bad pattern is an error
	return slices.DeleteFunc(names, func(name string) bool {
		info, err := os.Stat(name)
		return err != nil || info.Size() == 0
	})
}

// places are offsets worth a flip: in a file's head, its body and its end, and
// some by chance.
func places(t *testing.T, rnd *rand.Rand, path string) (at []int64) {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	n := int64(len(badgerfile.TrimTrailingZeros(data)))
	if n == 0 {
		return nil
	}
	at = []int64{0, rnd.Int64N(n)}
	if filepath.Ext(path) == ".mem" || filepath.Ext(path) == ".sst" {
		at = append(at, n/2, n-5)
	}
	return slices.DeleteFunc(at, func(i int64) bool { return i < 0 || i >= n })
}

func TestOneFlippedBitInAnyFileIsFoundOrHarmless(t *testing.T) {
	t.Parallel()
	dir, whole, issued := damagedWorld(t)
	rnd := rand.New(rand.NewPCG(testenv.Seed(t), 1))
	files, err := os.ReadDir(dbDir(dir))
	if err != nil {
		t.Fatal(err)
	}
	names := []string{filepath.Join("..", highWaterFileName)}
	for _, f := range files {
		names = append(names, f.Name())
	}
	kinds := map[string]int{}
	for _, name := range names {
		kind := filepath.Ext(name)
		if kinds[kind]++; kind != "" && kinds[kind] > 1 {
			continue // one of each kind is enough
		}
		for _, at := range places(t, rnd, filepath.Join(dbDir(dir), name)) {
			bit := rnd.IntN(8)
			t.Run(fmt.Sprintf("%s/byte=%d,bit=%d", filepath.Base(name), at, bit), func(t *testing.T) {
				t.Parallel()
				hurt := crashCopy(t, dir)
				flip(t, filepath.Join(dbDir(hurt), name), at, bit)
				mustBeFoundOrHarmless(t, hurt, filepath.Base(name), whole, issued)
			})
		}
	}
}

// mustBeFoundOrHarmless opens a copy of a damaged log. If that is refused,
// Verify must say why and change nothing, and Salvage must get back all that it
// does not name as lost. It returns the text of Open's error, if any.
func mustBeFoundOrHarmless(t *testing.T, hurt, name string, whole opened, issued map[uint64]message.ID) string {
	t.Helper()
	got := openInChild(t, crashCopy(t, hurt))
	if got.Err == "" {
		if diff := cmp.Diff(whole, got); diff != "" {
			t.Fatalf("the log opened, and is not what it was:\n%.2000s", diff)
		}
		return ""
	}
	if !strings.Contains(got.Err, name) && !strings.Contains(got.Err, "number") && !strings.Contains(got.Err, " id ") && !strings.Contains(got.Err, "key") {
		t.Errorf("the error names neither the file nor a key: %s", got.Err)
	}
	before := fileSums(t, hurt)
	s, err := Verify(hurt)
	if err != nil {
		t.Fatalf("verify: %v (open: %s)", err, got.Err)
	}
	if len(s.Findings) == 0 {
		t.Fatalf("open says %q, verify finds nothing", got.Err)
	}
	if diff := cmp.Diff(before, fileSums(t, hurt)); diff != "" {
		t.Fatalf("verify changed the log:\n%s", diff)
	}
	salvaged(t, hurt, before, whole, issued)
	return got.Err
}

// salvaged salvages a log and checks that every lost message is named.
func salvaged(t *testing.T, hurt string, before map[string]string, whole opened, issued map[uint64]message.ID) {
	t.Helper()
	lost := 0
	unnamed := false
	s, err := Salvage(hurt)
	for _, f := range s.Findings {
		if f.FirstSeq != 0 {
			lost += int(f.LastSeq - f.FirstSeq + 1)
			if first, last := issued[f.FirstSeq], issued[f.LastSeq]; f.AfterID.Compare(first) >= 0 || !f.BeforeID.IsZero() && f.BeforeID.Compare(last) <= 0 {
				t.Errorf("%s to %s are said to be between %s and %s", first, last, f.AfterID, f.BeforeID)
			}
		}
		unnamed = unnamed || strings.Contains(f.Description, "the log ends at")
	}
	if err != nil {
		t.Fatalf("salvage: %v", err)
	}
	if diff := cmp.Diff(before, fileSums(t, s.CorruptDir)); diff != "" {
		t.Fatalf("the log that is kept is not the damaged one:\n%s", diff)
	}
	l := openTest(t, realTimeConfig(hurt, tinyMemTable))
	have := 0
	for _, e := range drain(t, l) {
		want, ok := whole.Waiting[e.ID.String()]
		if !ok {
			continue // it was complete: it is handed out again
		}
		have++
		if sumOf(e.Payload) != want {
			t.Fatalf("%s came back with another payload", e.ID)
		}
	}
	missing := len(whole.Waiting) - have
	if missing > lost && !unnamed {
		t.Fatalf("%d messages are missing, %d are named as lost", missing, lost)
	}
	r := mustAppend(t, l, testMessage(0))
	if r.Seq <= s.LastSeq {
		t.Fatalf("number %d is issued again after %d", r.Seq, s.LastSeq)
	}
	closeTest(t, l)
	t.Logf("%d recovered, %d missing, %d named", have, missing, lost)
}
