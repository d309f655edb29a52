package wal

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/dgraph-io/badger/v4"
	"github.com/klauspost/compress/s2"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestGoldenFormat(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		golden.Check(t, compat.V1, func(g *golden.File) {
			describeDatabase(t, g)

			id := message.NewID(1_800_000_000_000, 1, 2, message.Low, 3)
			key, clock := messageStateKey(id), message.ClockReading{Wall: 4, Node: 5}
			g.Bytes("record", appendRecord(nil, message.Entry{ID: id, Seq: 6, AcceptedAt: clock}))
			g.Bytes("checkpoint", encodeValue(checkpointKey,
				checkpoint{Seq: 1, CompletedCount: 2, ID: id, Time: clock, StorePosition: 3}))
			g.Bytes("replicated write",
				appendReplicatedWrite(nil, key, encodeValue(key, []byte("v"))))
			g.Bytes("replicated deletion", AppendBlockDeletion(nil, id))
			g.Bytes("replicated retention", AppendBlockRetention(nil, id))
			g.Bytes("mark of a retained replica", retentionMarkKey(id))
			g.Bytes("key of a replica", new(Log).localBlockKey(id))
			g.Shape(highWaterMarkFileName, highWaterMark{})
		})
	})
}

// describeDatabase records everything that a WAL writes for a drained and an undrained message.
// Blocks are recorded uncompressed, because the compressor's output may change.
func describeDatabase(t *testing.T, g *golden.File) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := testConfig(t)
	l := mustOpen(t, cfg)
	m := message.Message{Account: "acme", Channel: message.ChannelArchive, Body: "body"}
	mustAppend(t, l, &m)
	drained, err := l.NextBatch(t.Context(), 1, 0)
	check(err)
	m.IdempotencyKey, m.Fingerprint = "key", message.Fingerprint{1}
	id := mustAppend(t, l, &m).ID
	check(l.putState(t.Context(), id, []byte("state")))
	check(l.Complete(t.Context(), drained))

	maskRandomID := func(b []byte) []byte { return bytes.ReplaceAll(b, id[:], []byte("<ID>")) }
	check(l.db.Read(nil, func(txn *badger.Txn) error {
		it := txn.NewIterator(badger.IteratorOptions{})
		defer it.Close()
		for it.Rewind(); it.Valid(); it.Next() {
			key := it.Item().Key()
			value, err := it.Item().ValueCopy(nil)
			check(err)
			value, err = verifyAndStripChecksum(value, key)
			check(err)
			if key[0] == keyPrefixBlock {
				value, err = s2.Decode(nil, value)
				check(err)
			}
			g.Bytes(fmt.Sprintf("entry of %d bytes, without trailing zeros", len(value)),
				maskRandomID(key), bytes.TrimRight(maskRandomID(value), "\x00"))
		}
		return nil
	}))

	var backup bytes.Buffer
	check(l.Backup(t.Context(), &backup))
	g.Bytes("backup header", backup.Next(len(backupMagic)+3))
	mustClose(t, l)
	mark, err := os.ReadFile(filepath.Join(cfg.Dir, highWaterMarkFileName))
	check(err)
	beforeID, _, _ := strings.Cut(string(mark), id.String())
	g.Value("start of "+highWaterMarkFileName, beforeID)
}
