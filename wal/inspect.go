package wal

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"forebay/wal/badgerfile"
	"forebay/wal/compat"
	"forebay/wal/disk"
	"forebay/wal/message"
)

// IntegrityProblem describes one integrity problem in a WAL, such as corrupt or missing messages.
type IntegrityProblem struct {
	Location string `json:"where,omitzero"` // file name or database key
	// FirstSeq and LastSeq are the inclusive range of affected sequence numbers, if known.
	FirstSeq uint64 `json:"first_seq,omitzero"`
	LastSeq  uint64 `json:"last_seq,omitzero"`
	// PrecedingID is the ID of the nearest readable message before FirstSeq. FollowingID is the ID
	// of the nearest readable message after LastSeq. Each is zero if there is no such message.
	PrecedingID message.ID `json:"after_id,omitzero"`
	FollowingID message.ID `json:"before_id,omitzero"`
	Description string     `json:"text"`
}

func (f IntegrityProblem) String() string {
	switch {
	case f.LastSeq != f.FirstSeq:
		return fmt.Sprintf("sequence numbers %d to %d: %s", f.FirstSeq, f.LastSeq, f.Description)
	case f.FirstSeq != 0:
		return fmt.Sprintf("sequence number %d: %s", f.FirstSeq, f.Description)
	case f.Location != "":
		return f.Location + ": " + f.Description
	}
	return f.Description
}

// CorruptError is returned by Open if the WAL in Dir fails its integrity check.
type CorruptError struct {
	Dir      string
	Findings []IntegrityProblem
}

func (e *CorruptError) Error() string {
	var firstFindings []string
	for _, f := range e.Findings[:min(len(e.Findings), 3)] {
		firstFindings = append(firstFindings, f.String())
	}
	return fmt.Sprintf("the WAL in %s is corrupt (%d findings): %s. Nothing was changed. Run "+
		"`forebay wal verify` to list all findings, or `forebay wal salvage` to set the corrupt "+
		"WAL aside and recover the readable messages",
		e.Dir, len(e.Findings), strings.Join(firstFindings, "; "))
}

// highWaterMark is the highest sequence number and ID that the WAL is known to have synced. It is
// stored in a file outside the Badger database. If the database ends before the mark, Open knows
// that the database has lost its newest data.
type highWaterMark struct {
	FormatVersion compat.Version `json:"format"`
	Node          uint16         `json:"node"`
	Seq           uint64         `json:"seq"` // highest sequence number that is synced to disk
	ID            message.ID     `json:"id"`  // highest message ID that is durably on disk
}

const highWaterMarkFileName = "HIGHWATER"

func writeHighWaterMark(dir string, node uint16, cp checkpoint) error {
	mark := highWaterMark{FormatVersion: formatVersion, Node: node, Seq: cp.Seq, ID: cp.ID}
	return disk.WriteChecksummedJSON(filepath.Join(dir, highWaterMarkFileName), mark)
}

// inspectionResult is the result of the function inspect.
type inspectionResult struct {
	savedHighWaterMark highWaterMark
	findings           []IntegrityProblem

	checkpoint  checkpoint
	timeIndex   []seqTimestamp
	completions *drainedSeqSet
	clientRefs  *clientRefIndex
	deliveries  deliveryCounters
	lane        *expressLane

	incompleteSeqs        seqSet // messages found on disk that are not yet drained to the store
	queues                [message.NumPriorities]priorityQueue
	undrainedMessageCount uint64 // number of messages on disk that are not yet drained to the store
	// completedBlocks lists the blocks whose messages have all been drained to the store. Each
	// block is identified by the ID of its last message.
	completedBlocks   []message.ID
	largestRecordSize int    // size in bytes of the largest record not yet drained
	messageStateCount int64  // number of messages for which the WAL holds a message.State
	blockBuf          []byte // scratch buffer for decoding blocks

	// isSalvaging makes the inspection continue past corrupt files.
	isSalvaging bool
	// readableMessagePositions holds the sequence number and ID of each readable message, in
	// ascending order. See describeLostMessages.
	readableMessagePositions []message.SeqPosition
}

// inspectWAL checks the integrity of a WAL without modifying it. No process may have the WAL open.
//
// Every message that has not been drained to the store must be present. The WAL's last sequence
// number must be at least the one recorded in the HIGHWATER file. Violations are returned as
// findings in the result, not as an error. If isSalvaging is true, inspectWAL continues past
// corrupt files to determine what can be recovered.
func inspectWAL(dir string, isSalvaging bool) (*inspectionResult, error) {
	insp := &inspectionResult{
		completions:    &drainedSeqSet{},
		clientRefs:     &clientRefIndex{},
		lane:           &expressLane{flows: map[flowKey]*flow{}},
		incompleteSeqs: seqSet{},
		blockBuf:       make([]byte, 2*maxBlockBytes),
		isSalvaging:    isSalvaging,
	}

	err := disk.ReadChecksummedJSON(filepath.Join(dir, highWaterMarkFileName),
		&insp.savedHighWaterMark)
	hasHighWaterMark := err == nil
	// The tag is the file's first member, so it is decoded even if a later member is unknown.
	if tag := insp.savedHighWaterMark.FormatVersion; hasHighWaterMark || tag != 0 {
		if err := readableFormats.Check("the WAL in "+dir, tag); err != nil {
			return nil, err
		}
	}
	switch {
	case errors.Is(err, disk.ErrCorrupt):
		insp.addFinding(highWaterMarkFileName, "%v", err)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	}

	err = badgerfile.CheckDir(context.Background(), dbDir(dir), func(path string, problem error) {
		insp.addFinding(filepath.Base(path), "%v", problem)
	})
	if err != nil || (len(insp.findings) > 0 && !isSalvaging) {
		return insp, err
	}
	if err := insp.scanDatabase(dbDir(dir)); err != nil {
		return nil, err
	}

	// Open writes the HIGHWATER file before the WAL accepts any message. A WAL that has accepted a
	// message must therefore have that file.
	if !hasHighWaterMark && insp.checkpoint.Seq > 0 && len(insp.findings) == 0 {
		insp.addFinding(highWaterMarkFileName, "file is missing, so the WAL cannot be checked for "+
			"truncation")
	}
	if insp.checkpoint.Seq < insp.savedHighWaterMark.Seq {
		insp.addFinding(highWaterMarkFileName, "the WAL ends at sequence number %d, but its "+
			"high-water mark is %d: any messages in between that were not yet in the store are "+
			"lost. A Badger log file (db/*.mem) is missing or truncated",
			insp.checkpoint.Seq, insp.savedHighWaterMark.Seq)
	}
	return insp, nil
}

func (insp *inspectionResult) addFinding(location, format string, args ...any) {
	finding := IntegrityProblem{Location: location, Description: fmt.Sprintf(format, args...)}
	insp.findings = append(insp.findings, finding)
}

// scanDatabase reads the database files in two passes. The first loads the checkpoint, the
// completion bitmaps and the message states. The second loads the blocks of messages. Neither
// decodes the idempotency keys, which can be most of the WAL; CheckDir verifies their checksums.
func (insp *inspectionResult) scanDatabase(dir string) error {
	latestByKey := map[string]badgerfile.KeyVersion{} // the latest version of each key
	visit := func(e badgerfile.KeyVersion) {
		isMetaOrStateKey := e.Key[0] == keyPrefixMeta || e.Key[0] == keyPrefixMessageState
		if isMetaOrStateKey && e.Version >= latestByKey[string(e.Key)].Version {
			e.Value = bytes.Clone(e.Value)
			latestByKey[string(e.Key)] = e
		}
	}
	err := badgerfile.ScanFiles(dir, []byte{keyPrefixMessageState}, insp.isSalvaging, visit)
	if err != nil {
		return err
	}

	completionChunks := map[uint64]*seqBitmap{}
	for key, e := range latestByKey {
		if !e.Deleted {
			insp.loadMetadata([]byte(key), e.Value, completionChunks)
		}
	}
	var completionChunkLost bool
	insp.completions, completionChunkLost = loadCompletionSet(insp.checkpoint, completionChunks)
	if completionChunkLost {
		insp.addFinding("", "the checkpoint counts %d complete messages, but the completion "+
			"bitmaps count %d: some bitmaps are missing",
			insp.checkpoint.CompletedCount, insp.completions.completedMessageCount)
	}

	from, to := []byte{keyPrefixBlock}, []byte{keyPrefixBlock + 1}
	err = badgerfile.ScanRange(dir, from, to, insp.isSalvaging, func(e badgerfile.KeyVersion) {
		if !e.Deleted {
			insp.loadBlock(e.Key, e.Value, completionChunkLost)
		}
	})
	insp.clientRefs.sort()
	slices.SortFunc(insp.readableMessagePositions, func(a, b message.SeqPosition) int {
		return cmp.Compare(a.Seq, b.Seq)
	})

	for _, f := range insp.completions.findMissingSeqs(insp.checkpoint.Seq, insp.incompleteSeqs) {
		insp.findings = append(insp.findings, insp.describeLostMessages(f))
	}
	return err
}

// loadMetadata verifies a Badger value that is not a block of messages. The checkpoint, the time
// index and the completion bitmaps are also decoded and kept. Message states are only verified and
// counted.
func (insp *inspectionResult) loadMetadata(key, value []byte, chunks map[uint64]*seqBitmap) {
	var err error
	switch {
	case key[0] == keyPrefixMessageState:
		insp.messageStateCount++
		_, err = verifyAndStripChecksum(value, key)
	case bytes.Equal(key, checkpointKey):
		err = decodeValue(value, key, &insp.checkpoint)
	case bytes.Equal(key, timeIndexKey):
		count := max(len(value)-valueHeaderSize, 0) / binary.Size(seqTimestamp{})
		insp.timeIndex = make([]seqTimestamp, count)
		err = decodeValue(value, key, insp.timeIndex)
	case len(key) == 10 && key[1] == 'c':
		b := new(seqBitmap)
		if err = decodeValue(value, key, b[:]); err == nil {
			chunks[binary.BigEndian.Uint64(key[2:])] = b
		}
	}
	if err != nil {
		insp.addFinding(fmt.Sprintf("key %q", key), "%v", err)
	}
}

// loadBlock verifies a block, and records which of the block's messages have not been drained to
// the store. The same block may be loaded twice: once from a memtable's log file, and once from the
// table that was flushed from that memtable.
//
// A completion bitmap marks the drained messages in one chunk of sequence numbers (see
// drainedSeqSet). completionChunkLost means that at least one bitmap has been lost. If a chunk has
// no bitmap, all of its messages are then treated as not drained.
func (insp *inspectionResult) loadBlock(key, value []byte, completionChunkLost bool) {
	recs, err := decodeBlock(insp.blockBuf, key, value)
	if err != nil {
		insp.addFinding(fmt.Sprintf("key % x", key), "%v", err)
		return
	}
	if isReplicaKey(key) {
		return
	}

	allRecordsComplete, isFirstLoad := true, false
	for _, rec := range recs {
		if insp.isSalvaging {
			insp.readableMessagePositions = append(insp.readableMessagePositions,
				message.SeqPosition{Seq: rec.seq(), ID: rec.id()})
		}

		chunk, _ := seqChunkAndBit(rec.seq())
		switch {
		case rec.seq() > insp.checkpoint.Seq:
			const format = "message %s has sequence number %d, but the WAL ends at %d"
			insp.addFinding("", format, rec.id(), rec.seq(), insp.checkpoint.Seq)
			if !insp.isSalvaging {
				continue
			}
		case completionChunkLost && insp.completions.chunksWithUndrainedMessages[chunk] == nil:
			insp.completions.chunksWithUndrainedMessages[chunk] = new(seqBitmap)
		case insp.completions.isDrained(rec.seq()):
			continue
		}

		allRecordsComplete = false
		if isNew := insp.incompleteSeqs.add(rec.seq()); isNew {
			insp.countUndrainedMessage(rec)
			isFirstLoad = true
		}
	}

	blk := &block{lastID: recs[len(recs)-1].id()}
	if allRecordsComplete {
		insp.completedBlocks = append(insp.completedBlocks, blk.lastID)
	} else if isFirstLoad {
		for _, rec := range recs {
			blk.recordClientRef(rec.entry().Payload)
		}
		insp.clientRefs.add(blk)
	}
}

// countUndrainedMessage counts a message that has not yet been drained to the store. It updates
// insp.undrainedMessageCount and the statistics of the queue for the message's priority.
func (insp *inspectionResult) countUndrainedMessage(rec encodedRecord) {
	insp.undrainedMessageCount++
	insp.largestRecordSize = max(insp.largestRecordSize, len(rec))
	queue, acceptedAt := &insp.queues[rec.id().Priority()], rec.acceptedAt()
	insp.deliveries.add(rec.entry().Payload, rec.id().Priority(), acceptedAt.Node, 1)
	rows := message.PeekRowCount(rec.entry().Payload)
	queue.rowCount += rows
	insp.lane.countQueued(new(rec.entry()), rows)
	if queue.diskOnlyMessageCount == 0 || acceptedAt.Node < queue.oldestOnDiskAcceptedAt {
		queue.oldestOnDiskAcceptedAt = acceptedAt.Node
	}
	queue.diskOnlyMessageCount++
	// If this message was accepted after the checkpoint's time, move that time forward. This
	// happens only if the latest checkpoint was lost.
	if acceptedAt.Node > insp.checkpoint.Time.Node {
		insp.checkpoint.Time = acceptedAt
	}
}

// describeLostMessages fills in the details of f, a problem that reports lost messages. It adds a
// description, and the nearest readable messages before and after the lost ones. The timestamps of
// these neighbors show when the lost messages were accepted.
func (insp *inspectionResult) describeLostMessages(f IntegrityProblem) IntegrityProblem {
	f.Description = "accepted, but neither drained to the store nor found in the WAL"
	bySeq := func(pos message.SeqPosition, seq uint64) int { return cmp.Compare(pos.Seq, seq) }
	i, _ := slices.BinarySearchFunc(insp.readableMessagePositions, f.FirstSeq, bySeq)
	if i > 0 {
		f.PrecedingID = insp.readableMessagePositions[i-1].ID
		f.Description += "; accepted after " + f.PrecedingID.Time().String()
	}
	if i < len(insp.readableMessagePositions) {
		f.FollowingID = insp.readableMessagePositions[i].ID
		f.Description += "; accepted before " + f.FollowingID.Time().String()
	}
	return f
}
