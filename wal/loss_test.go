package wal

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/table"

	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// removeAll makes a loss: whole files.
func removeAll(t *testing.T, dir, pattern string) {
	t.Helper()
	names, err := filepath.Glob(filepath.Join(dir, pattern))
	if err != nil || len(names) == 0 {
		t.Fatalf("%s: %v, %v", pattern, names, err)
	}
	for _, name := range names {
		if err := os.RemoveAll(name); err != nil {
			t.Fatal(err)
		}
	}
}

// TestLostAndCutFilesAreNamed: a log of which something is gone does not open,
// says what, and opens after Salvage, without the loss being counted as none.
func TestLostAndCutFilesAreNamed(t *testing.T) {
	t.Parallel()
	dir, whole, issued := damagedWorld(t)
	cut := func(name string, keep func(n int64) int64) func(t *testing.T, dir string) {
		return func(t *testing.T, dir string) {
			t.Helper()
			path := filepath.Join(dir, name)
			n := int64(len(badgerfile.TrimTrailingZeros(readFile(t, path))))
			if err := os.Truncate(path, keep(n)); err != nil {
				t.Fatal(err)
			}
		}
	}
	half := func(n int64) int64 { return n / 2 }
	sst := anyTable(t, dir)
	for _, loss := range []struct {
		name    string
		do      func(t *testing.T, dir string)
		content string
	}{
		{"table removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/"+sst) }, sst},
		{"table cut", cut("db/"+sst, half), sst},
		{"table empty", cut("db/"+sst, func(int64) int64 { return 0 }), sst},
		{"log file removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/*.mem") }, "A log file (db/*.mem) is missing"},
		{"manifest removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/MANIFEST") }, "MANIFEST"},
		{"manifest cut", cut("db/MANIFEST", half), ""},
		{"manifest empty", cut("db/MANIFEST", func(int64) int64 { return 0 }), "MANIFEST"},
		{"key registry removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/KEYREGISTRY") }, ""},
		{"value log removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/*.vlog") }, ""},
		{"high-water mark removed", func(t *testing.T, dir string) { removeAll(t, dir, highWaterFileName) }, highWaterFileName},
		{"high-water mark cut", cut(highWaterFileName, half), highWaterFileName},
		{"high-water mark empty", cut(highWaterFileName, func(int64) int64 { return 0 }), highWaterFileName},
		{"high-water mark ahead", func(t *testing.T, dir string) {
			raiseHighWater(t, dir, 5000)
		}, "had come to 5000"},
		{"database removed", func(t *testing.T, dir string) {
			removeAll(t, dir, "db")
			if err := os.Mkdir(dbDir(dir), 0o700); err != nil {
				t.Fatal(err)
			}
		}, "A log file (db/*.mem) is missing"},
	} {
		t.Run(loss.name, func(t *testing.T) {
			hurt := crashCopy(t, dir)
			loss.do(t, hurt)
			if got := mustBeFoundOrHarmless(t, hurt, "", whole, issued); !strings.Contains(got, loss.content) {
				t.Errorf("the error is %q, want %q in it", got, loss.content)
			}
		})
	}
}

// anyTable is a table of the log: one that a compaction has replaced may still be
// there, and is no loss.
func anyTable(t *testing.T, dir string) string {
	t.Helper()
	f, err := os.Open(filepath.Join(dbDir(dir), badger.ManifestFilename))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	m, _, err := badger.ReplayManifestFile(f, 0, badger.DefaultOptions(dbDir(dir)))
	if err != nil || len(m.Tables) == 0 {
		t.Fatalf("%d tables, %v", len(m.Tables), err)
	}
	return table.IDToFilename(slices.Min(slices.Collect(maps.Keys(m.Tables))))
}

// raiseHighWater writes a high-water mark at seq.
func raiseHighWater(t *testing.T, dir string, seq uint64) {
	t.Helper()
	if err := writeHighWaterMark(dir, 7, checkpoint{Seq: seq}); err != nil {
		t.Fatal(err)
	}
}

func TestBlocksThatAreNoneAreNamed(t *testing.T) {
	t.Parallel()
	id := message.NewID(1<<41, 0, 7, 1, 5)
	for name, block := range map[string]struct {
		key []byte
		seq uint64 // 0 means nothing is in it
	}{
		"a short message key":  {[]byte("a\x01short"), 0},
		"another lane's key":   {append(priorityPrefix(nil, timeBucketOf(id), 2), id[:]...), 1},
		"no lane's key":        {append(priorityPrefix(nil, timeBucketOf(id), message.NumPriorities), id[:]...), 1},
		"another span's key":   {append(priorityPrefix(nil, timeBucketOf(id)+1, 1), id[:]...), 1},
		"no id":                {append(priorityPrefix(nil, 1<<63, 2), bytes.Repeat([]byte{0xff}, 16)...), 0},
		"a number never given": {blockKey(id), 99},
		"an empty record":      {blockKey(id), 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := tinyConfig(t)
				l := openTest(t, cfg)
				mustAppend(t, l, testMessage(1))
				var value []byte
				if block.seq > 0 {
					value = blockOf(block.key, message.Entry{ID: id, Seq: block.seq})
				}
				err := l.db.Update(func(txn *badger.Txn) error { return txn.Set(block.key, value) })
				if err != nil {
					t.Fatal(err)
				}
				closeTest(t, l)
				var damaged *CorruptError
				if _, err := Open(cfg); !errors.As(err, &damaged) {
					t.Fatalf("%v", err)
				}
				s, err := Salvage(cfg.Dir)
				if err != nil || s.Pending < 1 {
					t.Fatalf("%+v, %v", s, err)
				}
				l = openTest(t, cfg)
				closeTest(t, l)
			})
		})
	}
}

// TestARecordThatRoseAgainIsHarmless: what counts as complete is passed over.
func TestARecordThatRoseAgainIsHarmless(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := openTest(t, cfg)
		for i := range 10 {
			mustAppend(t, l, testMessage(i))
		}
		got := drain(t, l)
		if err := l.Complete(t.Context(), got[:2]); err != nil {
			t.Fatal(err)
		}
		err := l.db.Update(func(txn *badger.Txn) error { return txn.Set(blockKey(got[0].ID), blockOf(blockKey(got[0].ID), got[0])) })
		if err != nil {
			t.Fatal(err)
		}
		closeTest(t, l)
		for range 2 {
			l = openTest(t, cfg)
			if l.QueuedCount() != 8 {
				t.Fatalf("%d wait", l.QueuedCount())
			}
			if _, err := l.Lookup(got[0].ID); !errors.Is(err, message.ErrNotFound) {
				t.Fatal(err)
			}
			if again := drain(t, l); len(again) != 8 {
				t.Fatalf("%d are handed out", len(again))
			}
			closeTest(t, l)
		}
	})
}

// TestSmallerMemtablesAfterAKill: Badger ends the process over them.
func TestSmallerMemtablesAfterAKill(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, highWater := range []bool{true, false} {
			cfg := testConfig(t)
			cfg.MemTableSize = 2 << 20
			l := openTest(t, cfg)
			want := held{}
			for i := range 75 {
				m := bigMessage(i, 20_000)
				want[mustAppend(t, l, m).ID] = m.AppendEncoded(nil)
			}
			dir := crashCopy(t, cfg.Dir)
			closeTest(t, l)
			small := cfg
			small.Dir, small.MemTableSize = dir, tinyMemTable
			if !highWater { // Verify and Salvage must not die of it either
				removeAll(t, dir, highWaterFileName)
				s, err := Verify(dir)
				if err != nil || len(s.Findings) != 1 {
					t.Fatalf("%+v, %v", s, err)
				}
				if s, err = Salvage(dir); err != nil || s.Node != 7 {
					t.Fatalf("%+v, %v", s, err)
				}
			}
			l = openTest(t, small)
			if err := want.check(drain(t, l)); err != nil {
				t.Fatal(err)
			}
			closeTest(t, l)
		}
	})
}

func TestSalvageLeavesAWholeLogAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := openTest(t, cfg)
		for i := range 100 {
			mustAppend(t, l, bigMessage(i, 10_000))
		}
		dir := crashCopy(t, cfg.Dir)
		closeTest(t, l)
		before := fileSums(t, dir)
		if _, err := Salvage(dir); !errors.Is(err, ErrNothingToSalvage) {
			t.Fatal(err)
		}
		s, err := Verify(dir)
		if err != nil || len(s.Findings) != 0 || s.Pending != 100 || s.LastSeq != 100 || s.Node != 7 {
			t.Fatalf("%+v, %v", s, err)
		}
		if after := fileSums(t, dir); fmt.Sprint(before) != fmt.Sprint(after) {
			t.Fatal("the log was changed")
		}
		if _, err := Verify(filepath.Join(dir, "nowhere")); err == nil {
			t.Fatal("a log that is not there was verified")
		}
	})
}

// TestCompletionsOfALongHistoryIsSmall: numbers in the billions, a few of them open.
func TestCompletionsOfALongHistoryIsSmall(t *testing.T) {
	const last = 40_000_000_005
	c, old := seqSet{}, new(bitmap)
	c.add(7)
	for i := range uint64(seqsPerChunk) {
		if i != 6 {
			old.set(i)
		}
	}
	c.add(last)
	chunk, bit := locateSeq(last)
	end := new(bitmap)
	for i := range bit {
		end.set(i)
	}
	l, lost := loadCompletionSet(checkpoint{Seq: last, Completed: last - 2}, map[uint64]*bitmap{0: old, chunk: end})
	if lost {
		t.Fatal("a right total is not believed")
	}
	if gone := l.findMissing(last, c); len(gone) > 0 {
		t.Errorf("%v are missing", gone)
	}
	want := []Finding{{FirstSeq: 7, LastSeq: 7}, {FirstSeq: last, LastSeq: last}}
	if gone := l.findMissing(last, nil); !slices.Equal(gone, want) {
		t.Errorf("of an empty log %v are missing", gone)
	}
	if l.isComplete(7) || !l.isComplete(8) || !l.isComplete(9_000_000_000) || l.isComplete(last) || len(l.openChunks) != 2 {
		t.Fatalf("%d chunks open", len(l.openChunks))
	}
	if _, lost := loadCompletionSet(checkpoint{Seq: last, Completed: last - 3}, map[uint64]*bitmap{0: old, chunk: end}); !lost {
		t.Fatal("a wrong total is believed")
	}
	if n := l.issueSeq(); n != last+1 || l.isComplete(n) {
		t.Fatal(n)
	}
	if _, fresh := l.markComplete(last); !fresh || l.completed != last-1 {
		t.Fatal(l.completed)
	}
}

// TestSalvageOfADamagedBlock: its messages are lost, and named, but for those that are
// complete; what is in other blocks comes back.
func TestSalvageOfADamagedBlock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := openTest(t, cfg)
		const blocks, each = 3, 4
		for range blocks {
			ms := make([]*message.Message, each)
			for i := range ms {
				ms[i] = testMessage(0)
			}
			if err := l.AppendBatch(t.Context(), ms, make([]message.Receipt, each)); err != nil {
				t.Fatal(err)
			}
		}
		taken := drain(t, l)
		if err := l.Complete(t.Context(), taken[:each+1]); err != nil {
			t.Fatal(err)
		}
		closeTest(t, l) // which makes a table
		path := filepath.Join(dbDir(cfg.Dir), anyTable(t, cfg.Dir))
		hurt := blockOf(blockKey(taken[2*each-1].ID), taken[each:2*each]...)
		flip(t, path, int64(bytes.Index(readFile(t, path), hurt)+len(hurt)/2), 0)
		var damaged *CorruptError
		if _, err := Open(cfg); !errors.As(err, &damaged) {
			t.Fatal(err)
		}
		var lost []Finding
		s, err := Salvage(cfg.Dir)
		for _, f := range s.Findings {
			if f.FirstSeq > 0 {
				lost = append(lost, Finding{FirstSeq: f.FirstSeq, LastSeq: f.LastSeq})
				if f.AfterID != taken[each-1].ID && !f.AfterID.IsZero() || f.BeforeID != taken[2*each].ID {
					t.Errorf("%+v is between others than the last one before it and the next one that can be read", f)
				}
			}
		}
		if err != nil || s.Lost != each-1 || s.Pending != each || s.Complete != blocks*each-each {
			t.Fatalf("%+v, %v", s, err)
		}
		if want := []Finding{{FirstSeq: taken[each+1].Seq, LastSeq: taken[each+3].Seq}}; !slices.Equal(lost, want) {
			t.Errorf("%v are named as lost, want %v", lost, want)
		}
		l = openTest(t, cfg)
		if back := drain(t, l); len(back) != each || back[0].ID != taken[2*each].ID {
			t.Errorf("%d messages are handed out, want %d", len(back), each)
		}
		closeTest(t, l)
	})
}
