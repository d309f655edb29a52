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
	Where string `json:"where,omitzero"` // the file or the key
	// First and Last are the numbers of the messages, if these are known.
	First uint64 `json:"first_seq,omitzero"`
	Last  uint64 `json:"last_seq,omitzero"`
	// After and Before are the ids of the nearest messages that can be read, if there are any.
	After  message.ID `json:"after_id,omitzero"`
	Before message.ID `json:"before_id,omitzero"`
	Text   string     `json:"text"`
}

func (f Finding) String() string {
	switch {
	case f.Last != f.First:
		return fmt.Sprintf("numbers %d to %d: %s", f.First, f.Last, f.Text)
	case f.First != 0:
		return fmt.Sprintf("number %d: %s", f.First, f.Text)
	case f.Where != "":
		return f.Where + ": " + f.Text
	}
	return f.Text
}

type DamagedError struct {
	Dir      string
	Findings []Finding
}

func (e *DamagedError) Error() string {
	var first []string
	for _, f := range e.Findings[:min(len(e.Findings), 3)] {
		first = append(first, f.String())
	}
	return fmt.Sprintf("the log in %s is damaged (%d findings): %s. Nothing was changed. "+
		"List all with `forebay wal verify`; "+
		"`forebay wal salvage` sets aside what can't be read and makes the rest usable",
		e.Dir, len(e.Findings), strings.Join(first, "; "))
}

// highWater says how far the log had certainly come. It has a file of its own, so that a start
// notices if the end of the log is missing.
type highWater struct {
	Format int        `json:"format"`
	Node   uint16     `json:"node"`
	Seq    uint64     `json:"seq"` // highest durable sequence number
	ID     message.ID `json:"id"`  // highest durable ID
}

const highWaterName = "HIGHWATER"

func writeHighWater(dir string, node uint16, h head) error {
	mark := highWater{Format: formatVersion, Node: node, Seq: h.Seq, ID: h.ID}
	return disk.WriteChecksummedJSON(filepath.Join(dir, highWaterName), mark)
}

// recovered is what inspect has found out about a log.
type recovered struct {
	mark  highWater
	found []Finding

	head        head
	times       []moment
	completions *completions

	there   census // the messages that are not complete
	lanes   [message.NumPriorities]lane
	live    uint64       // how many messages are not complete
	done    []message.ID // the last messages of those blocks that are complete
	largest int          // size of the largest record that is not complete, in bytes
	states  int64        // how many messages have been amended
	room    []byte       // memory for the records of one block

	// Only if the log is to be salvaged:
	salvage bool
	known   []message.SeqPosition // the messages that can be read, ascending: they tell when others came
}

// inspect checks a log that no process has open, and changes nothing. Every message that is not
// complete must be there, up to the high-water mark at least. What is wrong is in found. With
// salvage it goes on after damage, to find out what can be saved.
func inspect(dir string, salvage bool) (*recovered, error) {
	r := &recovered{
		completions: &completions{},
		there:       census{},
		room:        make([]byte, 2*blockBytes),
		salvage:     salvage,
	}
	err := disk.ReadChecksummedJSON(filepath.Join(dir, highWaterName), &r.mark)
	marked := err == nil
	switch {
	case errors.Is(err, disk.ErrCorrupt):
		r.find(highWaterName, "%v", err)
	case err != nil && !errors.Is(err, fs.ErrNotExist):
		return nil, err
	case marked && r.mark.Format != formatVersion:
		return nil, fmt.Errorf("the log in %s has format %d, this program knows %d",
			dir, r.mark.Format, formatVersion)
	}
	err = badgerfile.CheckDir(context.Background(), dbDir(dir), func(path string, fault error) {
		r.find(filepath.Base(path), "%v", fault)
	})
	if err != nil || len(r.found) > 0 && !salvage {
		return r, err
	}
	if err := r.read(dbDir(dir)); err != nil {
		return nil, err
	}
	// Open writes the mark before the first message is accepted.
	if !marked && r.head.Seq > 0 && len(r.found) == 0 {
		r.find(highWaterName, "it is gone: whether the log is whole can't be told")
	}
	if r.head.Seq < r.mark.Seq {
		r.find(highWaterName, "the log ends at number %d, and had come to %d by its "+
			"high-water mark: the messages between are gone, if they were not complete. "+
			"A log file (db/*.mem) is missing, or was cut short",
			r.head.Seq, r.mark.Seq)
	}
	return r, nil
}

func (r *recovered) find(where, format string, args ...any) {
	r.found = append(r.found, Finding{Where: where, Text: fmt.Sprintf(format, args...)})
}

// read reads the database: first head, completions and states, then the messages.
func (r *recovered) read(dir string) error {
	latest := map[string]badgerfile.Entry{} // the latest version of each key
	err := badgerfile.ScanFiles(dir, []byte{prefixState}, r.salvage, func(e badgerfile.Entry) {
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
			r.meta([]byte(key), e.Value, chunks)
		}
	}
	var lost bool
	r.completions, lost = adopt(r.head, chunks)
	if lost {
		r.find("", "%d messages are complete by the log's count, and %d by their bitmaps: "+
			"some of these are gone", r.head.Done, r.completions.done)
	}
	err = badgerfile.ScanFiles(dir, nil, r.salvage, func(e badgerfile.Entry) {
		if e.Key[0] == prefixBlock && !e.Deleted {
			r.block(e.Key, e.Value, lost)
		}
	})
	slices.SortFunc(r.known, func(a, b message.SeqPosition) int { return cmp.Compare(a.Seq, b.Seq) })
	for _, f := range r.completions.missing(r.head.Seq, r.there) {
		r.found = append(r.found, r.lost(f))
	}
	return err
}

// meta takes in a value that is neither a block nor an idempotency key.
func (r *recovered) meta(key, value []byte, chunks map[uint64]*bitmap) {
	var err error
	switch {
	case key[0] == prefixState:
		r.states++
		_, err = unseal(value, key)
	case bytes.Equal(key, keyHead):
		err = decode(value, key, &r.head)
	case bytes.Equal(key, keyTimes):
		r.times = make([]moment, max(len(value)-sealSize, 0)/binary.Size(moment{}))
		err = decode(value, key, r.times)
	case len(key) == 10 && key[1] == 'c':
		b := new(bitmap)
		if err = decode(value, key, b[:]); err == nil {
			chunks[binary.BigEndian.Uint64(key[2:])] = b
		}
	}
	if err != nil {
		r.find(fmt.Sprintf("key %q", key), "%v", err)
	}
}

// block takes in the messages of a block that are not complete. The same block may come twice, as a
// log file and the table that was made of it can both be there. doubt means that a chunk of the
// completions is lost: then no message counts as complete whose chunk is not there.
func (r *recovered) block(key, value []byte, doubt bool) {
	all, err := records(r.room, key, value)
	if err != nil {
		r.find(fmt.Sprintf("key % x", key), "%v", err)
		return
	}
	if isCopy(key) {
		return
	}
	complete := true
	for _, m := range all {
		if r.salvage {
			r.known = append(r.known, message.SeqPosition{Seq: m.seq(), ID: m.id()})
		}
		chunk, _ := place(m.seq())
		switch {
		case m.seq() > r.head.Seq:
			const format = "message %s has number %d, and the log ends at %d"
			r.find("", format, m.id(), m.seq(), r.head.Seq)
			if !r.salvage {
				continue
			}
		case doubt && r.completions.open[chunk] == nil:
			r.completions.open[chunk] = new(bitmap)
		case r.completions.isDone(m.seq()):
			continue
		}
		complete = false
		if first := r.there.add(m.seq()); first {
			r.count(m)
		}
	}
	if complete {
		r.done = append(r.done, all[len(all)-1].id())
	}
}

// count takes in a message that is not complete.
func (r *recovered) count(m record) {
	r.live++
	r.largest = max(r.largest, len(m))
	lane, at := &r.lanes[m.id().Priority()], m.accepted()
	if lane.onDisk == 0 || at.Node < lane.since {
		lane.since = at.Node
	}
	lane.onDisk++
	if at.Node > r.head.At.Node { // if the head was lost
		r.head.At = at
	}
}

// lost adds to a finding what is known of its lost messages.
func (r *recovered) lost(f Finding) Finding {
	f.Text = "accepted, not complete, and not in the log"
	bySeq := func(k message.SeqPosition, seq uint64) int { return cmp.Compare(k.Seq, seq) }
	at, _ := slices.BinarySearchFunc(r.known, f.First, bySeq)
	if at > 0 {
		f.After = r.known[at-1].ID
		f.Text += "; accepted after " + f.After.Time().String()
	}
	if at < len(r.known) {
		f.Before = r.known[at].ID
		f.Text += "; accepted before " + f.Before.Time().String()
	}
	return f
}
