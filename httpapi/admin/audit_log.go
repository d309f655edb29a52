package admin

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

const (
	maxAuditLogBytes      = 16 << 20 // bytes, after which the file is full
	maxAuditLinesReturned = 500      // lines
)

// AuditLog is the file that says who did what, with a JSON object in each line. Lines are only added.
// A full file is kept as Path.1 until the next one is full.
type AuditLog struct {
	Path string
	Node uint16

	lastRejectionAt atomic.Int64 // when an operator was refused last, in Unix seconds
	mu              sync.Mutex   // is held while a line is written

	seenMu         sync.Mutex                 // guards what follows
	currentMinute  int64                      // in Unix minutes
	seenThisMinute map[[sha256.Size]byte]bool // who has read what in that minute
}

// Logger returns a logger whose lines go into the record.
func (l *AuditLog) Logger() *slog.Logger {
	return slog.New(slog.NewJSONHandler(l, nil)).With("node", l.Node)
}

// Write adds a line. It does not sync the file: the disk may hang, and operators must be able to
// find out why.
func (l *AuditLog) Write(line []byte) (n int, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if info, err := os.Stat(l.Path); err == nil && info.Size() >= maxAuditLogBytes {
		_ = os.Rename(l.Path, l.Path+".1") // if this fails, the file goes on growing
	}
	f, err := os.OpenFile(l.Path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err == nil {
		n, err = f.Write(line)
		err = errors.Join(err, f.Close())
	}
	return n, err
}

// Latest returns the last lines, the newest first. One that a crash has torn is left out.
func (l *AuditLog) Latest() (lines []jsontext.Value) {
	text, _ := os.ReadFile(l.Path) // before the first line there is no file
	allLines := slices.Collect(bytes.Lines(text))
	for _, line := range slices.Backward(allLines[max(0, len(allLines)-maxAuditLinesReturned):]) {
		if jsontext.Value(line).IsValid() {
			lines = append(lines, line)
		}
	}
	return lines
}

// shouldLogRejection reports whether it is recorded that an actor was refused. That is so once a second, and
// for strangers once a minute, as otherwise they could push all else out of the record.
func (l *AuditLog) shouldLogRejection(actor string) bool {
	if actor == "" {
		return l.isFirstThisMinute("")
	}
	now := time.Now().Unix()
	return l.lastRejectionAt.Swap(now) != now
}

// isFirstThisMinute reports whether a reading has not been recorded yet in this minute.
func (l *AuditLog) isFirstThisMinute(entry string) bool {
	key := sha256.Sum256([]byte(entry))
	l.seenMu.Lock()
	defer l.seenMu.Unlock()
	if now := time.Now().Unix() / 60; now != l.currentMinute {
		l.currentMinute, l.seenThisMinute = now, map[[sha256.Size]byte]bool{}
	}
	isFirst := !l.seenThisMinute[key]
	l.seenThisMinute[key] = true
	return isFirst
}

// getClusterAuditLog answers with what all nodes have recorded, the newest first.
func getClusterAuditLog(req *Request) (any, error) {
	linesByNode, nodeErrs := CallAllNodes[[]jsontext.Value](req)
	lines := slices.Concat(linesByNode...)
	slices.SortStableFunc(lines, func(a, b jsontext.Value) int {
		return entryTime(b).Compare(entryTime(a))
	})
	return List[jsontext.Value]{Data: lines, NodeErrors: ErrorStrings(nodeErrs)}, nil
}

func entryTime(line jsontext.Value) time.Time {
	var entry struct {
		Time time.Time `json:"time"`
	}
	_ = json.Unmarshal(line, &entry) // without a time it comes last
	return entry.Time
}
