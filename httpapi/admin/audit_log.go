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
	recordSize  = 16 << 20 // bytes, after which the file is full
	recordShown = 500      // lines
)

// Record is the file that says who did what, with a JSON object in each line. Lines are only added.
// A full file is kept as Path.1 until the next one is full.
type Record struct {
	Path string
	Node uint16

	refused atomic.Int64 // when an operator was refused last, in Unix seconds
	mu      sync.Mutex   // is held while a line is written

	readings sync.Mutex                 // guards what follows
	minute   int64                      // in Unix minutes
	read     map[[sha256.Size]byte]bool // who has read what in that minute
}

// Logger returns a logger whose lines go into the record.
func (r *Record) Logger() *slog.Logger {
	return slog.New(slog.NewJSONHandler(r, nil)).With("node", r.Node)
}

// Write adds a line. It does not sync the file: the disk may hang, and operators must be able to
// find out why.
func (r *Record) Write(line []byte) (n int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if info, err := os.Stat(r.Path); err == nil && info.Size() >= recordSize {
		_ = os.Rename(r.Path, r.Path+".1") // if this fails, the file goes on growing
	}
	f, err := os.OpenFile(r.Path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err == nil {
		n, err = f.Write(line)
		err = errors.Join(err, f.Close())
	}
	return n, err
}

// Latest returns the last lines, the newest first. One that a crash has torn is left out.
func (r *Record) Latest() (lines []jsontext.Value) {
	text, _ := os.ReadFile(r.Path) // before the first line there is no file
	all := slices.Collect(bytes.Lines(text))
	for _, line := range slices.Backward(all[max(0, len(all)-recordShown):]) {
		if jsontext.Value(line).IsValid() {
			lines = append(lines, line)
		}
	}
	return lines
}

// refusal reports whether it is recorded that an actor was refused. That is so once a second, and
// for strangers once a minute, as otherwise they could push all else out of the record.
func (r *Record) refusal(actor string) bool {
	if actor == "" {
		return r.firstThisMinute("")
	}
	now := time.Now().Unix()
	return r.refused.Swap(now) != now
}

// firstThisMinute reports whether a reading has not been recorded yet in this minute.
func (r *Record) firstThisMinute(reading string) bool {
	key := sha256.Sum256([]byte(reading))
	r.readings.Lock()
	defer r.readings.Unlock()
	if now := time.Now().Unix() / 60; now != r.minute {
		r.minute, r.read = now, map[[sha256.Size]byte]bool{}
	}
	first := !r.read[key]
	r.read[key] = true
	return first
}

// recordOfAll answers with what all nodes have recorded, the newest first.
func recordOfAll(x *Request) (any, error) {
	ofNodes, missed := AskAll[[]jsontext.Value](x)
	lines := slices.Concat(ofNodes...)
	slices.SortStableFunc(lines, func(a, b jsontext.Value) int {
		return timeOf(b).Compare(timeOf(a))
	})
	return List[jsontext.Value]{Data: lines, Unanswered: Unanswered(missed)}, nil
}

func timeOf(line jsontext.Value) time.Time {
	var entry struct {
		Time time.Time `json:"time"`
	}
	_ = json.Unmarshal(line, &entry) // without a time it comes last
	return entry.Time
}
