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
	Waiting  uint64 `json:"waiting"`  // messages that are not complete, and can be read
	Complete uint64 `json:"complete"`

	// After Salvage:
	Damaged string `json:"corrupt_wal,omitzero"` // where the damaged log is now
	Lost    uint64 `json:"lost,omitzero"`        // how many accepted messages could not be read

	Findings []Finding `json:"findings"` // why the log does not open, or did not before Salvage
}

func (r *recovered) summary() Summary {
	return Summary{
		Node:     r.mark.Node,
		LastSeq:  max(r.head.Seq, r.mark.Seq),
		Waiting:  r.live,
		Complete: r.head.Done,
		Findings: r.found,
	}
}

// Verify checks the log in dir, which no process may have open, and changes nothing. Damage is no
// error, but stands in the summary's findings.
func Verify(dir string) (s Summary, err error) {
	unlock, err := lockLog(dir)
	if err != nil {
		return s, err
	}
	defer unlock()
	r, err := inspect(dir, false)
	if err != nil {
		return s, err
	}
	return r.summary(), nil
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
	unlock, err := lockLog(dir)
	if err != nil {
		return s, err
	}
	defer unlock()
	r, err := inspect(dir, true)
	if err != nil {
		return s, err
	}
	lost := r.mark.Seq - min(r.mark.Seq, r.head.Seq)
	for _, f := range r.found {
		if f.First > 0 {
			lost += f.Last - f.First + 1
		}
	}
	// The new log is made beside the damaged one, and then the two are exchanged. So there is a log
	// in dir at every moment: if there were none, a start would begin an empty one.
	other := filepath.Clean(dir) + ".corrupt-" + time.Now().UTC().Format("20060102T150405.000Z")
	if err = r.rebuild(dir, other); err == nil {
		err = disk.Exchange(other, dir)
	}
	if err != nil {
		return s, errors.Join(fmt.Errorf("write the salvaged log: %w", err), os.RemoveAll(other))
	}
	s = r.summary()
	s.Lost, s.Damaged = lost, other
	return s, z.SyncDir(filepath.Dir(other))
}

// rebuild writes what can be read of a log to a new one, in which everything else counts as
// complete.
func (r *recovered) rebuild(from, to string) error {
	if err := os.MkdirAll(dbDir(to), 0o700); err != nil {
		return err
	}
	addMeta := func(set func(key, value []byte)) {
		r.complete()
		for chunk, b := range r.completions.open {
			set(chunkKey(chunk), encode(chunkKey(chunk), b[:]))
		}
		set(keyTimes, encode(keyTimes, r.times))
		set(keyHead, encode(keyHead, r.head))
	}
	options := badgerOptions(dbDir(to), defaultMemTable)
	err := badgerfile.Rebuild(options, dbDir(from), r.keeps, addMeta)
	return errors.Join(err, writeHighWater(to, r.mark.Node, r.head))
}

// keeps reports whether the new log gets the entry, too.
func (r *recovered) keeps(e badgerfile.Entry) bool {
	switch e.Key[0] {
	case prefixBlock:
		all, err := records(nil, e.Key, e.Value)
		waits := func(m record) bool { return r.there.has(m.seq()) }
		return err == nil && (isCopy(e.Key) || slices.ContainsFunc(all, waits))
	case prefixKey, prefixState:
		_, err := unseal(e.Value, e.Key)
		return err == nil || e.Deleted
	}
	return false
}

// complete marks everything as complete that is not there, up to the highest number that is known
// to have been issued.
func (r *recovered) complete() {
	h := &r.head
	reach := func(m message.SeqPosition) {
		h.Seq = max(h.Seq, m.Seq)
		if m.ID.Compare(h.ID) > 0 {
			h.ID = m.ID
		}
	}
	reach(message.SeqPosition{Seq: r.mark.Seq, ID: r.mark.ID})
	if n := len(r.known); n > 0 {
		reach(r.known[n-1])
	}
	if r.mark.Node == 0 { // the mark is lost
		r.mark.Node = h.ID.Node()
	}
	h.Done = h.Seq - r.live
	if chunk, bit := place(h.Seq + 1); bit != 0 && r.there[chunk] == nil {
		r.there[chunk] = new(bitmap)
	}
	r.completions.open = map[uint64]*bitmap{}
	for chunk, there := range r.there {
		done := new(bitmap)
		for bit := range uint64(chunkSeqs) {
			if chunk*chunkSeqs+bit < h.Seq && !there.get(bit) {
				done.set(bit)
			}
		}
		r.completions.open[chunk] = done
	}
}
