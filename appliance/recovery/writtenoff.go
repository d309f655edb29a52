package recovery

import (
	"errors"
	"io/fs"
	"log/slog"
	"slices"
	"sync"

	"forebay/wal/disk"
)

// seqRange is a range of message numbers.
type seqRange struct {
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
}

// appendToRanges adds ascending numbers to ascending spans, which end before them.
func appendToRanges(ranges []seqRange, seqs []uint64) []seqRange {
	for _, n := range seqs {
		if last := len(ranges) - 1; last >= 0 && ranges[last].Last+1 == n {
			ranges[last].Last = n
		} else {
			ranges = append(ranges, seqRange{n, n})
		}
	}
	return ranges
}

const writtenOffFile = "WRITTEN-OFF"

// writeOffList are this node's messages that an operator knows to be lost. The zero value has none.
// No number is ever given to another message, so the file stays true whatever is restored.
type writeOffList struct {
	path string

	mu     sync.Mutex // guards spans
	ranges []seqRange // they may overlap
}

// load reads the file, which may be missing. Without it, an audit misses the messages again.
func (w *writeOffList) load(logger *slog.Logger) {
	if err := disk.ReadChecksummedJSON(w.path, &w.ranges); err != nil && !errors.Is(err, fs.ErrNotExist) {
		logger.Warn("It is not known which messages were written off.", "err", err)
	}
}

func (w *writeOffList) add(lost []seqRange) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	all := slices.Concat(w.ranges, lost)
	if err := disk.WriteChecksummedJSON(w.path, all); err != nil {
		return err
	}
	w.ranges = all
	return nil
}

// exclude returns the numbers that were not written off, and how many were.
func (w *writeOffList) exclude(missing []uint64) (remaining []uint64, excluded uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	remaining = slices.DeleteFunc(missing, func(n uint64) bool {
		return slices.ContainsFunc(w.ranges, func(s seqRange) bool { return s.First <= n && n <= s.Last })
	})
	return remaining, uint64(len(missing) - len(remaining))
}
