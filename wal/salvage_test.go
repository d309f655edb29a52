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

	"forebay/appliance/test/testenv"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// removeAll deletes the files under dir that match pattern. It fails the test if there are none.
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

// TestMissingAndTruncatedFilesAreReported removes or truncates a WAL's files. If data was lost,
// Open must fail with an error that identifies the loss. Salvage must report the loss too, and
// afterward Open must succeed.
func TestMissingAndTruncatedFilesAreReported(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	dir, intactResult, idsBySequence := newCrashedWALDir(t)
	truncateFile := func(name string, bytesToKeep func(n int64) int64) func(t *testing.T, dir string) {
		return func(t *testing.T, dir string) {
			t.Helper()
			path := filepath.Join(dir, name)
			n := int64(len(badgerfile.TrimTrailingZeros(readFile(t, path))))
			if err := os.Truncate(path, bytesToKeep(n)); err != nil {
				t.Fatal(err)
			}
		}
	}
	halveSize := func(n int64) int64 { return n / 2 }
	tableFileName := tableNameFromManifest(t, dir)
	for _, fileLoss := range []struct {
		name    string
		do      func(t *testing.T, dir string)
		wantErr string
	}{
		{"table removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/"+tableFileName) }, tableFileName},
		{"table truncated", truncateFile("db/"+tableFileName, halveSize), tableFileName},
		{"table empty", truncateFile("db/"+tableFileName, func(int64) int64 { return 0 }), tableFileName},
		{"log file removed", func(t *testing.T, dir string) {
			removeAll(t, dir, "db/*.mem")
		}, "A Badger log file (db/*.mem) is missing"},
		{"manifest removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/MANIFEST") }, "MANIFEST"},
		{"manifest truncated", truncateFile("db/MANIFEST", halveSize), ""},
		{"manifest empty", truncateFile("db/MANIFEST", func(int64) int64 { return 0 }), "MANIFEST"},
		{"key registry removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/KEYREGISTRY") }, ""},
		{"value log removed", func(t *testing.T, dir string) { removeAll(t, dir, "db/*.vlog") }, ""},
		{"high-water mark removed", func(t *testing.T, dir string) {
			removeAll(t, dir, highWaterMarkFileName)
		}, highWaterMarkFileName},
		{"high-water mark truncated", truncateFile(highWaterMarkFileName, halveSize), highWaterMarkFileName},
		{"high-water mark empty", truncateFile(highWaterMarkFileName, func(int64) int64 { return 0 }),
			highWaterMarkFileName},
		{"high-water mark ahead", func(t *testing.T, dir string) {
			setHighWaterMark(t, dir, 5000)
		}, "high-water mark is 5000"},
		{"database removed", func(t *testing.T, dir string) {
			removeAll(t, dir, "db")
			if err := os.Mkdir(dbDir(dir), 0o700); err != nil {
				t.Fatal(err)
			}
		}, "A Badger log file (db/*.mem) is missing"},
	} {
		t.Run(fileLoss.name, func(t *testing.T) {
			corruptDir := copyDirSimulatingCrash(t, dir)
			fileLoss.do(t, corruptDir)
			if got := checkCorruptionDetectedOrHarmless(t, corruptDir, "", intactResult,
				idsBySequence); !strings.Contains(got, fileLoss.wantErr) {
				t.Errorf("got error %q, want it to contain %q", got, fileLoss.wantErr)
			}
		})
	}
}

// tableNameFromManifest returns the name of a table that is listed in the manifest. The directory
// may also contain obsolete tables, whose removal would lose nothing.
func tableNameFromManifest(t *testing.T, dir string) string {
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

// setHighWaterMark writes seq to the HIGHWATER file as the highest durable sequence number.
func setHighWaterMark(t *testing.T, dir string, seq uint64) {
	t.Helper()
	if err := writeHighWaterMark(dir, 7, checkpoint{Seq: seq}); err != nil {
		t.Fatal(err)
	}
}

func TestInvalidBlocksAreReported(t *testing.T) {
	t.Parallel()
	id := message.NewID(1<<41, 0, 7, 1, 5)
	for name, block := range map[string]struct {
		key []byte
		seq uint64 // sequence number of the block's only message; if 0, the block is stored with an empty value
	}{
		"short key":      {[]byte("a\x01short"), 0},
		"wrong priority": {append(appendBlockKeyPrefix(nil, timeBucketOf(id), 2), id[:]...), 1},
		"invalid priority": {append(appendBlockKeyPrefix(nil, timeBucketOf(id), message.NumPriorities),
			id[:]...), 1},
		"wrong time bucket": {append(appendBlockKeyPrefix(nil, timeBucketOf(id)+1, 1), id[:]...), 1},
		"invalid ID": {append(appendBlockKeyPrefix(nil, 1<<63, 2), bytes.Repeat([]byte{0xff}, 16)...),
			0},
		"sequence number never issued": {blockKey(id), 99},
		"empty value":                  {blockKey(id), 0},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cfg := tinyMemTableConfig(t)
				l := mustOpen(t, cfg)
				mustAppend(t, l, testMessage(1))
				var value []byte
				if block.seq > 0 {
					value = encodeTestBlock(block.key, message.Entry{ID: id, Seq: block.seq})
				}
				err := l.db.Update(func(txn *badger.Txn) error { return txn.Set(block.key, value) })
				if err != nil {
					t.Fatal(err)
				}
				mustClose(t, l)
				var corruptErr *CorruptError
				if _, err := Open(cfg); !errors.As(err, &corruptErr) {
					t.Fatalf("%v", err)
				}
				s, err := Salvage(cfg.Dir)
				if err != nil || s.PendingCount < 1 {
					t.Fatalf("%+v, %v", s, err)
				}
				l = mustOpen(t, cfg)
				mustClose(t, l)
			})
		})
	}
}

// TestReappearingDeletedBlockIsIgnored covers a block that the WAL deleted after its message was
// drained to the store. If the block reappears on disk, the message must still count as drained.
func TestReappearingDeletedBlockIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		for i := range 10 {
			mustAppend(t, l, testMessage(i))
		}
		got := dequeueAll(t, l)
		if err := l.Complete(t.Context(), got[:2]); err != nil {
			t.Fatal(err)
		}
		err := l.db.Update(func(txn *badger.Txn) error {
			return txn.Set(blockKey(got[0].ID), encodeTestBlock(blockKey(got[0].ID), got[0]))
		})
		if err != nil {
			t.Fatal(err)
		}
		mustClose(t, l)
		for range 2 {
			l = mustOpen(t, cfg)
			if l.QueuedCount() != 8 {
				t.Fatalf("got %d queued messages, want 8", l.QueuedCount())
			}
			if _, err := l.LookupMessage(got[0].ID); !errors.Is(err, message.ErrNotFound) {
				t.Fatal(err)
			}
			if dequeuedEntries := dequeueAll(t, l); len(dequeuedEntries) != 8 {
				t.Fatalf("dequeued %d messages, want 8", len(dequeuedEntries))
			}
			mustClose(t, l)
		}
	})
}

// TestOpenWithSmallerMemtablesAfterCrash reopens a crashed WAL with a smaller MemTableSize.
// Badger's existing log file does not fit into a memtable of that size, so replaying the file would
// make Badger terminate the process. Open must therefore use larger memtables than configured.
func TestOpenWithSmallerMemtablesAfterCrash(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		for _, hasHighWaterMark := range []bool{true, false} {
			cfg := testConfig(t)
			cfg.MemTableSize = 2 << 20
			l := mustOpen(t, cfg)
			want := expectedMessages{}
			for i := range 75 {
				m := bigMessage(i, 20_000)
				want[mustAppend(t, l, m).ID] = m.AppendEncoded(nil)
			}
			dir := copyDirSimulatingCrash(t, cfg.Dir)
			mustClose(t, l)
			smallConfig := cfg
			smallConfig.Dir, smallConfig.MemTableSize = dir, tinyMemTableSize
			// Remove the HIGHWATER file so that Salvage has something to repair. Then run Verify
			// and Salvage before opening the WAL. Like Open, they must not terminate the process.
			if !hasHighWaterMark {
				removeAll(t, dir, highWaterMarkFileName)
				s, err := Verify(dir)
				if err != nil || len(s.Findings) != 1 {
					t.Fatalf("%+v, %v", s, err)
				}
				if s, err = Salvage(dir); err != nil || s.Node != 7 {
					t.Fatalf("%+v, %v", s, err)
				}
			}
			l = mustOpen(t, smallConfig)
			if err := want.check(dequeueAll(t, l)); err != nil {
				t.Fatal(err)
			}
			mustClose(t, l)
		}
	})
}

func TestSalvageLeavesIntactWALUnchanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		for i := range 100 {
			mustAppend(t, l, bigMessage(i, 10_000))
		}
		dir := copyDirSimulatingCrash(t, cfg.Dir)
		mustClose(t, l)
		checksumsBefore := fileChecksums(t, dir)
		if _, err := Salvage(dir); !errors.Is(err, ErrNothingToSalvage) {
			t.Fatal(err)
		}
		s, err := Verify(dir)
		if err != nil || len(s.Findings) != 0 || s.PendingCount != 100 || s.LastSeq != 100 || s.Node != 7 {
			t.Fatalf("%+v, %v", s, err)
		}
		if checksumsAfter := fileChecksums(t, dir); fmt.Sprint(checksumsBefore) != fmt.Sprint(checksumsAfter) {
			t.Fatal("the WAL was modified")
		}
		if _, err := Verify(filepath.Join(dir, "nowhere")); err == nil {
			t.Fatal("Verify succeeded for a missing WAL")
		}
	})
}

// TestCompletionSetStaysSmallAfterBillionsOfMessages checks that a drainedSeqSet needs only two
// bitmaps if all but two of billions of messages have been drained to the store.
func TestCompletionSetStaysSmallAfterBillionsOfMessages(t *testing.T) {
	const lastSeq = 40_000_000_005
	presentSeqs, oldChunkBitmap := seqSet{}, new(seqBitmap)
	presentSeqs.add(7)
	for i := range uint64(seqsPerChunk) {
		if i != 6 {
			oldChunkBitmap.set(i)
		}
	}
	presentSeqs.add(lastSeq)
	chunk, bit := seqChunkAndBit(lastSeq)
	lastChunkBits := new(seqBitmap)
	for i := range bit {
		lastChunkBits.set(i)
	}
	completions, chunkLost := loadCompletionSet(checkpoint{Seq: lastSeq, CompletedCount: lastSeq - 2},
		map[uint64]*seqBitmap{0: oldChunkBitmap, chunk: lastChunkBits})
	if chunkLost {
		t.Fatal("chunkLost is true for a correct total")
	}
	if missingRanges := completions.findMissingSeqs(lastSeq, presentSeqs); len(missingRanges) > 0 {
		t.Errorf("%v are missing", missingRanges)
	}
	want := []IntegrityProblem{{FirstSeq: 7, LastSeq: 7}, {FirstSeq: lastSeq, LastSeq: lastSeq}}
	if missingRanges := completions.findMissingSeqs(lastSeq, nil); !slices.Equal(missingRanges, want) {
		t.Errorf("with no messages present: got missing ranges %v", missingRanges)
	}
	if completions.isDrained(7) || !completions.isDrained(8) || !completions.isDrained(9_000_000_000) ||
		completions.isDrained(lastSeq) || len(completions.chunksWithUndrainedMessages) != 2 {
		t.Fatalf("%d chunks open", len(completions.chunksWithUndrainedMessages))
	}
	if _, chunkLost := loadCompletionSet(checkpoint{Seq: lastSeq, CompletedCount: lastSeq - 3},
		map[uint64]*seqBitmap{0: oldChunkBitmap, chunk: lastChunkBits}); !chunkLost {
		t.Fatal("chunkLost is false for a wrong total")
	}
	if n := completions.issueNextSeq(); n != lastSeq+1 || completions.isDrained(n) {
		t.Fatal(n)
	}
	if _, changed := completions.markDrained(lastSeq); !changed || completions.completedMessageCount != lastSeq-1 {
		t.Fatal(completions.completedMessageCount)
	}
}

// TestSalvageLosesOnlyTheCorruptBlock corrupts one block of messages in the WAL. Salvage must
// recover the messages in the other blocks. It must report a message in the corrupt block as lost,
// unless that message had already been written to the store.
func TestSalvageLosesOnlyTheCorruptBlock(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		const blockCount, messagesPerBlock = 3, 4
		for range blockCount {
			msgs := make([]*message.Message, messagesPerBlock)
			for i := range msgs {
				msgs[i] = testMessage(0)
			}
			if err := l.AppendBatch(t.Context(), msgs, make([]message.Receipt, messagesPerBlock)); err != nil {
				t.Fatal(err)
			}
		}
		inFlight := dequeueAll(t, l)
		if err := l.Complete(t.Context(), inFlight[:messagesPerBlock+1]); err != nil {
			t.Fatal(err)
		}
		mustClose(t, l) // makes Badger flush its memtable to a table file
		path := filepath.Join(dbDir(cfg.Dir), tableNameFromManifest(t, cfg.Dir))
		blockToCorrupt := encodeTestBlock(blockKey(inFlight[2*messagesPerBlock-1].ID),
			inFlight[messagesPerBlock:2*messagesPerBlock]...)
		flipBit(t, path, int64(bytes.Index(readFile(t, path), blockToCorrupt)+len(blockToCorrupt)/2), 0)
		var corrupt *CorruptError
		if _, err := Open(cfg); !errors.As(err, &corrupt) {
			t.Fatal(err)
		}
		var lostRanges []IntegrityProblem
		s, err := Salvage(cfg.Dir)
		for _, f := range s.Findings {
			if f.FirstSeq > 0 {
				lostRanges = append(lostRanges, IntegrityProblem{FirstSeq: f.FirstSeq, LastSeq: f.LastSeq})
				if f.PrecedingID != inFlight[messagesPerBlock-1].ID && !f.PrecedingID.IsZero() ||
					f.FollowingID != inFlight[2*messagesPerBlock].ID {
					t.Errorf("%+v does not name the nearest readable messages", f)
				}
			}
		}
		if err != nil || s.LostMessageCount != messagesPerBlock-1 || s.PendingCount != messagesPerBlock ||
			s.CompletedCount != blockCount*messagesPerBlock-messagesPerBlock {
			t.Fatalf("%+v, %v", s, err)
		}
		if want := []IntegrityProblem{
			{FirstSeq: inFlight[messagesPerBlock+1].Seq, LastSeq: inFlight[messagesPerBlock+3].Seq},
		}; !slices.Equal(lostRanges, want) {
			t.Errorf("got lost ranges %v, want %v", lostRanges, want)
		}
		l = mustOpen(t, cfg)
		if recovered := dequeueAll(t, l); len(recovered) != messagesPerBlock ||
			recovered[0].ID != inFlight[2*messagesPerBlock].ID {
			t.Errorf("dequeued %d messages, want %d", len(recovered), messagesPerBlock)
		}
		mustClose(t, l)
	})
}
