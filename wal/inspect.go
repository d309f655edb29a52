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
	"forebay/wal/disk"
	"forebay/wal/message"
)

// Finding is something that is wrong with a log, such as damaged or missing messages.
type Finding struct {
	Location string `json:"where,omitzero"` // the file or the key
	// FirstSeq and Last are the numbers of the messages, if these are known.
	FirstSeq uint64 `json:"first_seq,omitzero"`
	LastSeq  uint64 `json:"last_seq,omitzero"`
	// AfterID and Before are the ids of the nearest messages that can be read, if there are any.
	AfterID     message.ID `json:"after_id,omitzero"`
	BeforeID    message.ID `json:"before_id,omitzero"`
	Description string     `json:"text"`
}

func (f Finding) String() string {
	switch {
	case f.LastSeq != f.FirstSeq:
		return fmt.Sprintf("numbers %d to %d: %s", f.FirstSeq, f.LastSeq, f.Description)
	case f.FirstSeq != 0:
		return fmt.Sprintf("number %d: %s", f.FirstSeq, f.Description)
	case f.Location != "":
		return f.Location + ": " + f.Description
	}
	return f.Description
}

type CorruptError struct {
	Dir      string
	Findings []Finding
}

func (e *CorruptError) Error() string {
	var first []string
	for _, f := range e.Findings[:min(len(e.Findings), 3)] {
		first = append(first, f.String())
	}
	return fmt.Sprintf("the log in %s is damaged (%d findings): %s. Nothing was changed. "+
		"List all with `forebay wal verify`; "+
		"`forebay wal salvage` sets aside what can't be read and makes the rest usable",
		e.Dir, len(e.Findings), strings.Join(first, "; "))
}

// highWaterMark says how far the log had certainly come. It has a file of its own, so that a start
// notices if the end of the log is missing.
type highWaterMark struct {
	Format int        `json:"format"`
	Node   uint16     `json:"node"`
	Seq    uint64     `json:"seq"` // highest durable sequence number
	ID     message.ID `json:"id"`  // highest durable ID
}

const highWaterFileName = "HIGHWATER"

func writeHighWaterMark(dir string, node uint16, cp checkpoint) error {
	mark := highWaterMark{Format: formatVersion, Node: node, Seq: cp.Seq, ID: cp.ID}
	return disk.WriteChecksummedJSON(filepath.Join(dir, highWaterFileName), mark)
}

// inspection is what inspect has found out about a log.
type inspection struct {
	highWater highWaterMark
	findings  []Finding

	checkpoint  checkpoint
	timeIndex   []timeIndexEntry
	completions *completionSet

	present         seqSet // the messages that are not complete
	queues          [message.NumPriorities]priorityQueue
	incomplete      uint64       // how many messages are not complete
	completedBlocks []message.ID // the last messages of those blocks that are complete
	largestRecord   int          // size of the largest record that is not complete, in bytes
	stateCount      int64        // how many messages have been amended
	blockBuf        []byte       // memory for the records of one block

	// Only if the log is to be salvaged:
	salvage  bool
	readable []message.SeqPosition // the messages that can be read, ascending: they tell when others came
}

// inspect checks a log that no process has open, and changes nothing. Every message that is not
// complete must be there, up to the high-water mark at least. What is wrong is in found. With
// salvage it goes on after damage, to find out what can be saved.
func inspect(dir string, salvage bool) (*inspection, error) {
	insp := &inspection{
		completions: &completionSet{},
		present:     seqSet{},
		blockBuf:    make([]byte, 2*maxBlockBytes),
		salvage:     salvage,
	}
	err := disk.ReadChecksummedJSON(filepath.Join(dir, highWaterFileName), &insp.highWater)
	hasHighWater := err == nil
	switch {
	case errors.Is(err, disk.ErrCorrupt):
		insp.addFinding(highWaterFileName, "%v", err)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	case hasHighWater && insp.highWater.Format != formatVersion:
		return nil, fmt.Errorf("the log in %s has format %d, this program knows %d",
			dir, insp.highWater.Format, formatVersion)
	}
	err = badgerfile.CheckDir(context.Background(), dbDir(dir), func(path string, problem error) {
		insp.addFinding(filepath.Base(path), "%v", problem)
	})
	if err != nil || len(insp.findings) > 0 && !salvage {
		return insp, err
	}
	if err := insp.scanDatabase(dbDir(dir)); err != nil {
		return nil, err
	}
	// Open writes the mark before the first message is accepted.
	if !hasHighWater && insp.checkpoint.Seq > 0 && len(insp.findings) == 0 {
		insp.addFinding(highWaterFileName, "it is gone: whether the log is whole can't be told")
	}
	if insp.checkpoint.Seq < insp.highWater.Seq {
		insp.addFinding(highWaterFileName, "the log ends at number %d, and had come to %d by its "+
			"high-water mark: the messages between are gone, if they were not complete. "+
			"A log file (db/*.mem) is missing, or was cut short",
			insp.checkpoint.Seq, insp.highWater.Seq)
	}
	return insp, nil
}

func (insp *inspection) addFinding(location, format string, args ...any) {
	insp.findings = append(insp.findings, Finding{Location: location, Description: fmt.Sprintf(format, args...)})
}

// scanDatabase reads the database: first head, completions and states, then the messages.
func (insp *inspection) scanDatabase(dir string) error {
	latest := map[string]badgerfile.Entry{} // the latest version of each key
	err := badgerfile.ScanFiles(dir, []byte{prefixState}, insp.salvage, func(e badgerfile.Entry) {
		wanted := e.Key[0] == prefixMeta || e.Key[0] == prefixState
		if wanted && e.Version >= latest[string(e.Key)].Version {
			e.Value = bytes.Clone(e.Value)
			latest[string(e.Key)] = e
		}
	})
	if err != nil {
		return err
	}
	chunks := map[uint64]*bitmap{}
	for key, e := range latest {
		if !e.Deleted {
			insp.loadMetadata([]byte(key), e.Value, chunks)
		}
	}
	var chunkLost bool
	insp.completions, chunkLost = loadCompletionSet(insp.checkpoint, chunks)
	if chunkLost {
		insp.addFinding("", "%d messages are complete by the log's count, and %d by their bitmaps: "+
			"some of these are gone", insp.checkpoint.Completed, insp.completions.completed)
	}
	err = badgerfile.ScanFiles(dir, nil, insp.salvage, func(e badgerfile.Entry) {
		if e.Key[0] == prefixBlock && !e.Deleted {
			insp.loadBlock(e.Key, e.Value, chunkLost)
		}
	})
	slices.SortFunc(insp.readable, func(a, b message.SeqPosition) int { return cmp.Compare(a.Seq, b.Seq) })
	for _, f := range insp.completions.findMissing(insp.checkpoint.Seq, insp.present) {
		insp.findings = append(insp.findings, insp.describeLost(f))
	}
	return err
}

// loadMetadata takes in a value that is neither a block nor an idempotency key.
func (insp *inspection) loadMetadata(key, value []byte, chunks map[uint64]*bitmap) {
	var err error
	switch {
	case key[0] == prefixState:
		insp.stateCount++
		_, err = verifyValue(value, key)
	case bytes.Equal(key, checkpointKey):
		err = decodeValue(value, key, &insp.checkpoint)
	case bytes.Equal(key, timeIndexKey):
		insp.timeIndex = make([]timeIndexEntry, max(len(value)-valueHeaderSize, 0)/binary.Size(timeIndexEntry{}))
		err = decodeValue(value, key, insp.timeIndex)
	case len(key) == 10 && key[1] == 'c':
		b := new(bitmap)
		if err = decodeValue(value, key, b[:]); err == nil {
			chunks[binary.BigEndian.Uint64(key[2:])] = b
		}
	}
	if err != nil {
		insp.addFinding(fmt.Sprintf("key %q", key), "%v", err)
	}
}

// loadBlock takes in the messages of a block that are not complete. The same block may come twice, as a
// log file and the table that was made of it can both be there. doubt means that a chunk of the
// completions is lost: then no message counts as complete whose chunk is not there.
func (insp *inspection) loadBlock(key, value []byte, chunkLost bool) {
	recs, err := decodeBlock(insp.blockBuf, key, value)
	if err != nil {
		insp.addFinding(fmt.Sprintf("key % x", key), "%v", err)
		return
	}
	if isReplicaKey(key) {
		return
	}
	complete := true
	for _, rec := range recs {
		if insp.salvage {
			insp.readable = append(insp.readable, message.SeqPosition{Seq: rec.seq(), ID: rec.id()})
		}
		chunk, _ := locateSeq(rec.seq())
		switch {
		case rec.seq() > insp.checkpoint.Seq:
			const format = "message %s has number %d, and the log ends at %d"
			insp.addFinding("", format, rec.id(), rec.seq(), insp.checkpoint.Seq)
			if !insp.salvage {
				continue
			}
		case chunkLost && insp.completions.openChunks[chunk] == nil:
			insp.completions.openChunks[chunk] = new(bitmap)
		case insp.completions.isComplete(rec.seq()):
			continue
		}
		complete = false
		if isNew := insp.present.add(rec.seq()); isNew {
			insp.countIncomplete(rec)
		}
	}
	if complete {
		insp.completedBlocks = append(insp.completedBlocks, recs[len(recs)-1].id())
	}
}

// countIncomplete takes in a message that is not complete.
func (insp *inspection) countIncomplete(rec record) {
	insp.incomplete++
	insp.largestRecord = max(insp.largestRecord, len(rec))
	queue, acceptedAt := &insp.queues[rec.id().Priority()], rec.acceptedAt()
	if queue.diskOnlyCount == 0 || acceptedAt.Node < queue.oldestOnDisk {
		queue.oldestOnDisk = acceptedAt.Node
	}
	queue.diskOnlyCount++
	if acceptedAt.Node > insp.checkpoint.Time.Node { // if the head was lost
		insp.checkpoint.Time = acceptedAt
	}
}

// describeLost adds to a finding what is known of its lost messages.
func (insp *inspection) describeLost(f Finding) Finding {
	f.Description = "accepted, not complete, and not in the log"
	bySeq := func(pos message.SeqPosition, seq uint64) int { return cmp.Compare(pos.Seq, seq) }
	i, _ := slices.BinarySearchFunc(insp.readable, f.FirstSeq, bySeq)
	if i > 0 {
		f.AfterID = insp.readable[i-1].ID
		f.Description += "; accepted after " + f.AfterID.Time().String()
	}
	if i < len(insp.readable) {
		f.BeforeID = insp.readable[i].ID
		f.Description += "; accepted before " + f.BeforeID.Time().String()
	}
	return f
}
