package recovery

import (
	"errors"
	"io/fs"
	"log/slog"
	"slices"
	"sync"

	"forebay/wal/disk"
)

// span is a range of message numbers.
type span struct {
	First uint64 `json:"first"`
	Last  uint64 `json:"last"`
}

// addNumbers adds ascending numbers to ascending spans, which end before them.
func addNumbers(spans []span, numbers []uint64) []span {
	for _, n := range numbers {
		if end := len(spans) - 1; end >= 0 && spans[end].Last+1 == n {
			spans[end].Last = n
		} else {
			spans = append(spans, span{n, n})
		}
	}
	return spans
}

const writtenOffFile = "WRITTEN-OFF"

// writtenOff are this node's messages that an operator knows to be lost. The zero value has none.
// No number is ever given to another message, so the file stays true whatever is restored.
type writtenOff struct {
	path string

	mu    sync.Mutex // guards spans
	spans []span     // they may overlap
}

// read reads the file, which may be missing. Without it, an audit misses the messages again.
func (w *writtenOff) read(logger *slog.Logger) {
	if err := disk.ReadChecksummedJSON(w.path, &w.spans); err != nil && !errors.Is(err, fs.ErrNotExist) {
		logger.Warn("It is not known which messages were written off.", "err", err)
	}
}

func (w *writtenOff) add(lost []span) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	all := slices.Concat(w.spans, lost)
	if err := disk.WriteChecksummedJSON(w.path, all); err != nil {
		return err
	}
	w.spans = all
	return nil
}

// without returns the numbers that were not written off, and how many were.
func (w *writtenOff) without(missing []uint64) (others []uint64, known uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	others = slices.DeleteFunc(missing, func(n uint64) bool {
		return slices.ContainsFunc(w.spans, func(s span) bool { return s.First <= n && n <= s.Last })
	})
	return others, uint64(len(missing) - len(others))
}
