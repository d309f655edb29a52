package recovery

import (
	"errors"
	"io/fs"
	"log/slog"
	"slices"
	"sync"

	"forebay/wal/disk"
)

// seqRange is an inclusive range of sequence numbers.
type seqRange struct {
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
}

// appendSeqsToRanges appends seqs to ranges, merging consecutive numbers. seqs and ranges must each
// be in ascending order, and seqs must start after the last range.
func appendSeqsToRanges(ranges []seqRange, seqs []uint64) []seqRange {
	for _, n := range seqs {
		if lastIndex := len(ranges) - 1; lastIndex >= 0 && ranges[lastIndex].Last+1 == n {
			ranges[lastIndex].Last = n
		} else {
			ranges = append(ranges, seqRange{n, n})
		}
	}
	return ranges
}

const acknowledgedLossesFileName = "WRITTEN-OFF"

// acknowledgedLosses holds the sequence numbers of this node's messages that an operator has
// acknowledged as lost. The zero value is an empty list. The list is saved in a file, which stays
// valid after any restore because sequence numbers are never reused.
type acknowledgedLosses struct {
	path string

	mu     sync.Mutex // guards ranges
	ranges []seqRange // may overlap
}

// load reads the acknowledged losses from the file at w.path. A missing file is not an error. If
// the file has been deleted, `forebay verify` again reports the messages that an operator had
// already acknowledged as lost.
func (w *acknowledgedLosses) load(logger *slog.Logger) {
	if err := disk.ReadExtensibleJSON(w.path, &w.ranges); err != nil && !errors.Is(err, fs.ErrNotExist) {
		logger.Warn("cannot read the list of written-off messages", "err", err)
	}
}

func (w *acknowledgedLosses) addRanges(lostRanges []seqRange) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	allRanges := slices.Concat(w.ranges, lostRanges)
	if err := disk.WriteChecksummedJSON(w.path, allRanges); err != nil {
		return err
	}
	w.ranges = allRanges
	return nil
}

// excludeAcknowledged removes from missingSeqs the sequence numbers of messages that an operator
// has acknowledged as lost. It returns the remaining sequence numbers and how many were removed.
func (w *acknowledgedLosses) excludeAcknowledged(missingSeqs []uint64) (remaining []uint64, excludedCount uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	remaining = slices.DeleteFunc(missingSeqs, func(n uint64) bool {
		return slices.ContainsFunc(w.ranges, func(s seqRange) bool { return s.First <= n && n <= s.Last })
	})
	return remaining, uint64(len(missingSeqs) - len(remaining))
}
