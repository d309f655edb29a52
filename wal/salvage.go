package wal

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/dgraph-io/ristretto/v2/z"

	"forebay/wal/badgerfile"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// Summary is what Verify and Salvage have found out about a log.
type Summary struct {
	Node     uint16 `json:"node"`
	LastSeq  uint64 `json:"last_seq"` // the highest number that was issued
	Pending  uint64 `json:"waiting"`  // messages that are not complete, and can be read
	Complete uint64 `json:"complete"`

	// After Salvage:
	CorruptDir string `json:"corrupt_wal,omitzero"` // where the damaged log is now
	Lost       uint64 `json:"lost,omitzero"`        // how many accepted messages could not be read

	Findings []Finding `json:"findings"` // why the log does not open, or did not before Salvage
}

func (insp *inspection) summary() Summary {
	return Summary{
		Node:     insp.highWater.Node,
		LastSeq:  max(insp.checkpoint.Seq, insp.highWater.Seq),
		Pending:  insp.incomplete,
		Complete: insp.checkpoint.Completed,
		Findings: insp.findings,
	}
}

// Verify checks the log in dir, which no process may have open, and changes nothing. Damage is no
// error, but stands in the summary's findings.
func Verify(dir string) (s Summary, err error) {
	unlock, err := lockWAL(dir)
	if err != nil {
		return s, err
	}
	defer unlock()
	insp, err := inspect(dir, false)
	if err != nil {
		return s, err
	}
	return insp.summary(), nil
}

// ErrNothingToSalvage is returned for a log that opens as it is.
var ErrNothingToSalvage = errors.New("the log is whole: there is nothing to salvage")

// Salvage makes a damaged log usable: it writes every message that can be read to a new log, and
// keeps the damaged one beside it. The findings name the accepted messages that could not be read.
// Nothing else will: in the new log they count as complete. Salvage needs some 30 bytes of memory
// for each message.
//
// A log without findings is left alone: the error is ErrNothingToSalvage.
func Salvage(dir string) (s Summary, err error) {
	if s, err = Verify(dir); err == nil && len(s.Findings) == 0 {
		err = ErrNothingToSalvage
	}
	if err != nil {
		return s, err
	}
	unlock, err := lockWAL(dir)
	if err != nil {
		return s, err
	}
	defer unlock()
	insp, err := inspect(dir, true)
	if err != nil {
		return s, err
	}
	lost := insp.highWater.Seq - min(insp.highWater.Seq, insp.checkpoint.Seq)
	for _, f := range insp.findings {
		if f.FirstSeq > 0 {
			lost += f.LastSeq - f.FirstSeq + 1
		}
	}
	// The new log is made beside the damaged one, and then the two are exchanged. So there is a log
	// in dir at every moment: if there were none, a start would begin an empty one.
	siblingDir := filepath.Clean(dir) + ".corrupt-" + time.Now().UTC().Format("20060102T150405.000Z")
	if err = insp.rebuild(dir, siblingDir); err == nil {
		err = disk.Exchange(siblingDir, dir)
	}
	if err != nil {
		return s, errors.Join(fmt.Errorf("write the salvaged log: %w", err), os.RemoveAll(siblingDir))
	}
	s = insp.summary()
	s.Lost, s.CorruptDir = lost, siblingDir
	return s, z.SyncDir(filepath.Dir(siblingDir))
}

// rebuild writes what can be read of a log to a new one, in which everything else counts as
// complete.
func (insp *inspection) rebuild(from, to string) error {
	if err := os.MkdirAll(dbDir(to), 0o700); err != nil {
		return err
	}
	addMeta := func(set func(key, value []byte)) {
		insp.markMissingComplete()
		for chunk, b := range insp.completions.openChunks {
			set(chunkKey(chunk), encodeValue(chunkKey(chunk), b[:]))
		}
		set(timeIndexKey, encodeValue(timeIndexKey, insp.timeIndex))
		set(checkpointKey, encodeValue(checkpointKey, insp.checkpoint))
	}
	options := badgerOptions(dbDir(to), defaultMemTableSize)
	err := badgerfile.Rebuild(options, dbDir(from), insp.shouldKeep, addMeta)
	return errors.Join(err, writeHighWaterMark(to, insp.highWater.Node, insp.checkpoint))
}

// shouldKeep reports whether the new log gets the entry, too.
func (insp *inspection) shouldKeep(e badgerfile.Entry) bool {
	switch e.Key[0] {
	case prefixBlock:
		recs, err := decodeBlock(nil, e.Key, e.Value)
		isIncomplete := func(rec record) bool { return insp.present.has(rec.seq()) }
		return err == nil && (isReplicaKey(e.Key) || slices.ContainsFunc(recs, isIncomplete))
	case prefixIdempotency, prefixState:
		_, err := verifyValue(e.Value, e.Key)
		return err == nil || e.Deleted
	}
	return false
}

// markMissingComplete marks everything as complete that is not there, up to the highest number that is known
// to have been issued.
func (insp *inspection) markMissingComplete() {
	cp := &insp.checkpoint
	advance := func(pos message.SeqPosition) {
		cp.Seq = max(cp.Seq, pos.Seq)
		if pos.ID.Compare(cp.ID) > 0 {
			cp.ID = pos.ID
		}
	}
	advance(message.SeqPosition{Seq: insp.highWater.Seq, ID: insp.highWater.ID})
	if n := len(insp.readable); n > 0 {
		advance(insp.readable[n-1])
	}
	if insp.highWater.Node == 0 { // the mark is lost
		insp.highWater.Node = cp.ID.Node()
	}
	cp.Completed = cp.Seq - insp.incomplete
	if chunk, bit := locateSeq(cp.Seq + 1); bit != 0 && insp.present[chunk] == nil {
		insp.present[chunk] = new(bitmap)
	}
	insp.completions.openChunks = map[uint64]*bitmap{}
	for chunk, present := range insp.present {
		done := new(bitmap)
		for bit := range uint64(seqsPerChunk) {
			if chunk*seqsPerChunk+bit < cp.Seq && !present.get(bit) {
				done.set(bit)
			}
		}
		insp.completions.openChunks[chunk] = done
	}
}
