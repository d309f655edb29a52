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

// IntegritySummary describes the contents and integrity of a WAL, as found by Verify, Salvage or
// Restore.
type IntegritySummary struct {
	Node    uint16 `json:"node"`
	LastSeq uint64 `json:"last_seq"` // highest sequence number issued
	// readable messages not yet marked as drained to the store
	PendingCount   uint64 `json:"waiting"`
	CompletedCount uint64 `json:"complete"`

	// Set only by Salvage.
	CorruptDir string `json:"corrupt_wal,omitzero"` // where the corrupt WAL was moved
	// accepted messages that could not be recovered
	LostMessageCount uint64 `json:"lost,omitzero"`

	// Findings lists the corruption that prevents the WAL from being opened. In a result of
	// Salvage, it describes the original WAL, not the rebuilt one.
	Findings []IntegrityProblem `json:"findings"`
}

func (insp *inspectionResult) summary() IntegritySummary {
	return IntegritySummary{
		Node:           insp.savedHighWaterMark.Node,
		LastSeq:        max(insp.checkpoint.Seq, insp.savedHighWaterMark.Seq),
		PendingCount:   insp.undrainedMessageCount,
		CompletedCount: insp.checkpoint.CompletedCount,
		Findings:       insp.findings,
	}
}

// Verify checks the integrity of the WAL in dir without modifying it. No process may have the WAL
// open. Corruption is reported in IntegritySummary.Findings, not as an error.
func Verify(dir string) (s IntegritySummary, err error) {
	unlock, err := lockWAL(dir)
	if err != nil {
		return s, err
	}
	defer unlock()
	insp, err := inspectWAL(dir, false)
	if err != nil {
		return s, err
	}
	return insp.summary(), nil
}

// ErrNothingToSalvage is returned by Salvage if the WAL is intact.
var ErrNothingToSalvage = errors.New("the WAL is intact: there is nothing to salvage")

// Salvage recovers the corrupt WAL in dir. It moves the corrupt WAL to a sibling directory, and
// leaves in dir a new WAL that has every readable message. Salvage needs about 30 bytes of memory
// per message.
//
// The new WAL marks unrecoverable messages as already drained to the store, so the WAL itself does
// not show that they were lost. The only record of the loss is the returned
// IntegritySummary.Findings.
//
// If Verify finds no corruption, the WAL is left unchanged and the error is ErrNothingToSalvage.
func Salvage(dir string) (s IntegritySummary, err error) {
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

	insp, err := inspectWAL(dir, true)
	if err != nil {
		return s, err
	}
	lostCount := insp.countLostMessages()

	// Build the new WAL next to the corrupt one and then swap the two atomically. The WAL directory
	// must never be missing, even briefly, because a node that started at that moment would create
	// an empty WAL.
	timestamp := time.Now().UTC().Format("20060102T150405.000Z")
	siblingDir := filepath.Clean(dir) + ".corrupt-" + timestamp
	if err = insp.rebuildWAL(dir, siblingDir); err == nil {
		err = disk.SwapDirs(siblingDir, dir)
	}
	if err != nil {
		return s, errors.Join(fmt.Errorf("write salvaged WAL: %w", err), os.RemoveAll(siblingDir))
	}

	s = insp.summary()
	s.LostMessageCount, s.CorruptDir = lostCount, siblingDir
	return s, z.SyncDir(filepath.Dir(siblingDir))
}

// PreviewSalvage returns the summary that Salvage would return for the WAL in dir, without
// modifying the WAL. The summary has no findings if the WAL is intact.
func PreviewSalvage(dir string) (s IntegritySummary, err error) {
	if s, err = Verify(dir); err != nil || len(s.Findings) == 0 {
		return s, err
	}
	unlock, err := lockWAL(dir)
	if err != nil {
		return s, err
	}
	defer unlock()
	insp, err := inspectWAL(dir, true)
	if err != nil {
		return s, err
	}
	s = insp.summary()
	s.LostMessageCount = insp.countLostMessages()
	return s, nil
}

// countLostMessages returns the number of accepted messages that Salvage cannot recover.
func (insp *inspectionResult) countLostMessages() uint64 {
	count := insp.savedHighWaterMark.Seq - min(insp.savedHighWaterMark.Seq, insp.checkpoint.Seq)
	for _, f := range insp.findings {
		if f.FirstSeq > 0 {
			count += f.LastSeq - f.FirstSeq + 1
		}
	}
	return count
}

// rebuildWAL copies the readable contents of the WAL in srcDir to a new WAL in dstDir. The new WAL
// marks unreadable messages as already drained to the store, so that Open does not report them as
// missing.
func (insp *inspectionResult) rebuildWAL(srcDir, dstDir string) error {
	if err := os.MkdirAll(dbDir(dstDir), 0o700); err != nil {
		return err
	}
	writeMetadata := func(setKey func(key, value []byte)) {
		insp.markMissingMessagesComplete()
		for chunk, b := range insp.completions.chunksWithUndrainedMessages {
			setKey(completionChunkKey(chunk), encodeValue(completionChunkKey(chunk), b[:]))
		}
		setKey(timeIndexKey, encodeValue(timeIndexKey, insp.timeIndex))
		setKey(checkpointKey, encodeValue(checkpointKey, insp.checkpoint))
	}
	options := badgerOptions(dbDir(dstDir), defaultMemTableSize)
	err := badgerfile.Rebuild(options, dbDir(srcDir), insp.shouldSalvageEntry, writeMetadata)
	return errors.Join(err,
		writeHighWaterMark(dstDir, insp.savedHighWaterMark.Node, insp.checkpoint))
}

// shouldSalvageEntry reports whether Salvage should copy a Badger entry from the corrupt WAL to the
// new WAL.
func (insp *inspectionResult) shouldSalvageEntry(e badgerfile.KeyVersion) bool {
	switch e.Key[0] {
	case keyPrefixBlock:
		recs, err := decodeBlock(nil, e.Key, e.Value)
		isIncomplete := func(rec encodedRecord) bool { return insp.incompleteSeqs.has(rec.seq()) }
		return err == nil && (isReplicaKey(e.Key) || slices.ContainsFunc(recs, isIncomplete))
	case keyPrefixIdempotency, keyPrefixMessageState:
		_, err := verifyAndStripChecksum(e.Value, e.Key)
		return err == nil || e.Deleted
	}
	return false
}

// markMissingMessagesComplete makes the WAL's metadata consistent with the messages that could be
// recovered. It advances the checkpoint to the highest sequence number known to have been issued.
// Up to that number, every message that could not be recovered is marked as complete, which
// normally means "drained to the store".
func (insp *inspectionResult) markMissingMessagesComplete() {
	cp := &insp.checkpoint
	advanceCheckpoint := func(pos message.SeqPosition) {
		cp.Seq = max(cp.Seq, pos.Seq)
		if pos.ID.Compare(cp.ID) > 0 {
			cp.ID = pos.ID
		}
	}
	advanceCheckpoint(message.SeqPosition{
		Seq: insp.savedHighWaterMark.Seq, ID: insp.savedHighWaterMark.ID,
	})
	if n := len(insp.readableMessagePositions); n > 0 {
		advanceCheckpoint(insp.readableMessagePositions[n-1])
	}

	// The node ID is normally read from the HIGHWATER file. If that file was lost, take the node ID
	// from the ID of the last message.
	if insp.savedHighWaterMark.Node == 0 {
		insp.savedHighWaterMark.Node = cp.ID.Node()
	}

	cp.CompletedCount = cp.Seq - insp.undrainedMessageCount
	if chunk, bit := seqChunkAndBit(cp.Seq + 1); bit != 0 && insp.incompleteSeqs[chunk] == nil {
		insp.incompleteSeqs[chunk] = new(seqBitmap)
	}
	insp.completions.chunksWithUndrainedMessages = map[uint64]*seqBitmap{}
	for chunk, incompleteBits := range insp.incompleteSeqs {
		done := new(seqBitmap)
		for bit := range uint64(seqsPerChunk) {
			if chunk*seqsPerChunk+bit < cp.Seq && !incompleteBits.isSet(bit) {
				done.set(bit)
			}
		}
		insp.completions.chunksWithUndrainedMessages[chunk] = done
	}
}
