package admin

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// AuditLog records who changed or read what, one JSON object per line. It consists of these files:
//
//	Path           the newest entries; append-only
//	Path.rotated   the former content of Path, until it has been merged into the archive
//	Path.1         the archive, which holds older entries
//
// The size of the archive is limited separately for each auditKind, and each limit is shared fairly
// among the operators or credentials that have caused entries; see selectFairShare. A flood of
// entries therefore displaces only older entries of the same kind from the same source.
//
// A writer holds the lock only to append one line. The archive is rewritten in the background.
type AuditLog struct {
	Path string
	// Node is this node's ID. It is added to every audit log entry.
	Node uint16
	// ErrorLog receives failures to write the archive. If it is nil, slog.Default is used.
	ErrorLog *slog.Logger

	maxFileBytes int64 // overrides defaultAuditFileBytes in tests

	lastRejectionAt atomic.Int64 // when an authenticated caller was last denied, in Unix seconds
	mu              sync.Mutex   // serializes writes, and guards nextRotationSize and isArchiving
	// nextRotationSize delays the next rotation after a failure, so that a full disk does not cause
	// an attempt for every line.
	nextRotationSize int64
	isArchiving      bool

	archiveMu sync.Mutex     // held while the archive is read or rewritten
	archivers sync.WaitGroup // the goroutine that runs archiveRotatedFile

	dedupMu               sync.Mutex                 // guards the two fields below
	currentMinute         int64                      // minutes since the Unix epoch
	entriesSeenThisMinute map[[sha256.Size]byte]bool // hashes of the entries seen in currentMinute
}

// defaultAuditFileBytes is the size at which AuditLog.Path is rotated. It is also the size of the
// archive for each auditKind.
const defaultAuditFileBytes = 16 << 20

func (l *AuditLog) fileLimit() int64 { return cmp.Or(l.maxFileBytes, defaultAuditFileBytes) }

// Logger returns a logger that writes JSON lines to the audit log. An entry without the attribute
// "kind" counts as an operator's change.
func (l *AuditLog) Logger() *slog.Logger {
	return slog.New(slog.NewJSONHandler(l, nil)).With("node", l.Node)
}

// Write appends a line to the audit log file. If the file is full, Write rotates it first. Write
// does not fsync, because an fsync would block if the disk hangs. The admin API must keep working
// in that case, so that operators can diagnose the disk.
func (l *AuditLog) Write(line []byte) (n int, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	info, err := os.Stat(l.Path)
	if err == nil && info.Size() >= max(l.fileLimit(), l.nextRotationSize) && !l.isArchiving {
		l.rotateLocked(info.Size())
	}
	f, err := os.OpenFile(l.Path, os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err == nil {
		n, err = f.Write(line)
		err = errors.Join(err, f.Close())
	}
	return n, err
}

// RecordAccountRequest writes the entry for a request to the public API. Identical reads are
// recorded only once per minute.
func (l *AuditLog) RecordAccountRequest(e httpapi.AuditEntry) {
	kind, msg := kindAccountChange, "api: change"
	if !e.IsChange {
		kind, msg = kindAccountAccess, "api: secret read"
		if !l.isFirstOccurrenceThisMinute(fmt.Sprintln(e.Account, e.Actor, e.Remote, e.Action)) {
			return
		}
	}
	attrs := []any{"action", e.Action, "kind", kind, "account", e.Account.String(),
		"request", e.Route, "actor", e.Actor, "request_id", e.RequestID, "remote", e.Remote}
	if e.Code != "" {
		attrs = append(attrs, "code", e.Code)
	}
	l.Logger().Info(msg, attrs...)
}

// Close waits until a rewrite of the archive has finished. Call it after the last write.
func (l *AuditLog) Close() error {
	l.archivers.Wait()
	return nil
}

// shouldLogRejection reports whether a request rejected with 401 or 403 should be written to the
// audit log. It allows one entry per second for authenticated callers, and one per minute for
// unauthenticated clients, whose actor is empty. Without these limits, a flood of rejections could
// rotate all other entries out of the audit log.
func (l *AuditLog) shouldLogRejection(actor string) bool {
	if actor == "" {
		return l.isFirstOccurrenceThisMinute("")
	}
	now := time.Now().Unix()
	return l.lastRejectionAt.Swap(now) != now
}

// isFirstOccurrenceThisMinute reports whether this is the first call with the given entry in the
// current minute. It is used to deduplicate repetitive audit log entries.
func (l *AuditLog) isFirstOccurrenceThisMinute(entry string) bool {
	key := sha256.Sum256([]byte(entry))
	l.dedupMu.Lock()
	defer l.dedupMu.Unlock()
	if now := time.Now().Unix() / 60; now != l.currentMinute {
		l.currentMinute, l.entriesSeenThisMinute = now, map[[sha256.Size]byte]bool{}
	}
	isFirst := !l.entriesSeenThisMinute[key]
	l.entriesSeenThisMinute[key] = true
	return isFirst
}

// getClusterAuditLog returns the recent audit log entries of all nodes, newest first.
func getClusterAuditLog(req *Request) (any, error) {
	// The filter matches text anywhere in an entry, which is specific only for a whole key ID.
	if id := req.HTTP.URL.Query().Get("key"); id != "" && !account.IsKeyID(id) {
		return nil, problem.New(problem.Invalid,
			"key must be the ID of an API key, as `forebay key list` shows it")
	}
	linesByNode, nodeErrs := CallAllNodes[[]jsontext.Value](req)
	lines := slices.Concat(linesByNode...)
	slices.SortStableFunc(lines, func(a, b jsontext.Value) int {
		return entryTime(b).Compare(entryTime(a))
	})
	return ListResponse[jsontext.Value]{Data: lines, NodeErrors: NodeErrorStrings(nodeErrs)}, nil
}

func entryTime(line jsontext.Value) time.Time {
	var entry struct {
		Time time.Time `json:"time"`
	}
	_ = json.Unmarshal(line, &entry) // an entry without a valid time sorts last
	return entry.Time
}
