package admin

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"io"
	"io/fs"
	"iter"
	"log/slog"
	"math"
	"os"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/wal/disk"
)

// auditKind is the field "kind" of an audit log entry. Entries of one kind never displace entries
// of another kind.
type auditKind string

const (
	kindOperatorChange auditKind = "operator_change"
	kindOperatorAccess auditKind = "operator_access" // reads, logins and rejected requests
	kindAccountChange  auditKind = "account_change"  // changes through the public API
	kindAccountAccess  auditKind = "account_access"  // secret reads through the public API
)

// maxAuditLinesReturned is the number of lines of each kind that AuditLog.LatestLines returns.
const maxAuditLinesReturned = 500

// auditLine is a line of the audit log, with the fields that determine how long it is kept.
type auditLine struct {
	Kind    auditKind `json:"kind"`
	Account string    `json:"account"`
	Actor   string    `json:"actor"`
	text    []byte
}

// auditSource is an operator, or a credential within one account, that has caused entries of one
// kind. The portal links of an API key together count as one credential.
type auditSource struct {
	kind    auditKind
	account string // empty for an operator
	actor   string
}

func (l auditLine) source() auditSource {
	if l.Kind == kindAccountChange || l.Kind == kindAccountAccess {
		return auditSource{l.Kind, l.Account, l.Actor}
	}
	// The holder of a token can append any user name in parentheses, and must not get a separate
	// fair share of the archive for each name.
	operator, _, _ := strings.Cut(l.Actor, "(")
	return auditSource{cmp.Or(l.Kind, kindOperatorChange), "", operator}
}

// auditReader reads audit log files. It ignores anything that is appended to a file after addFile
// has opened the file.
type auditReader struct {
	files []*os.File
	sizes []int64
	err   error // the errors so far; a missing file is not an error
}

func (r *auditReader) addFile(path string) {
	f, err := os.Open(path)
	if err == nil {
		var size int64
		size, err = f.Seek(0, io.SeekEnd)
		r.files, r.sizes = append(r.files, f), append(r.sizes, size)
	}
	if !errors.Is(err, fs.ErrNotExist) {
		r.err = errors.Join(r.err, err)
	}
}

func (r *auditReader) close() {
	for _, f := range r.files {
		_ = f.Close() // nothing was written
	}
}

// linesContaining returns the lines that contain text, oldest first. The sequence can be iterated
// more than once. It skips lines that are not valid JSON, such as a partial write before a crash.
func (r *auditReader) linesContaining(text string) iter.Seq[auditLine] {
	wanted := []byte(text)
	return func(yield func(auditLine) bool) {
		for i, f := range r.files {
			scanner := bufio.NewScanner(io.NewSectionReader(f, 0, r.sizes[i]))
			scanner.Buffer(nil, math.MaxInt)
			for scanner.Scan() {
				line := auditLine{text: scanner.Bytes()}
				if !bytes.Contains(line.text, wanted) {
					continue
				}
				if json.Unmarshal(line.text, &line) == nil && !yield(line) {
					return
				}
			}
			r.err = errors.Join(r.err, scanner.Err())
		}
	}
}

// selectFairShare drops the oldest lines until the weight of each kind is about limitPerKind. The
// limit is divided among the sources by max-min fairness: a source loses lines only if no other
// source of that kind keeps more. Each source keeps at least its newest line.
//
// selectFairShare iterates over lines twice, so that it does not have to hold them in memory.
func selectFairShare(
	lines iter.Seq[auditLine], limitPerKind int64, weightOf func(auditLine) int64,
) iter.Seq[auditLine] {
	return func(yield func(auditLine) bool) {
		remainingBySource := map[auditSource]int64{}
		for line := range lines {
			remainingBySource[line.source()] += weightOf(line)
		}
		weightsByKind := map[auditKind][]int64{}
		for source, weight := range remainingBySource {
			weightsByKind[source.kind] = append(weightsByKind[source.kind], weight)
		}
		shareByKind := map[auditKind]int64{}
		for kind, weights := range weightsByKind {
			shareByKind[kind] = maxMinShare(weights, limitPerKind)
		}
		for line := range lines {
			source := line.source()
			remainingBySource[source] -= weightOf(line)
			if remainingBySource[source] < shareByKind[source.kind] && !yield(line) {
				return
			}
		}
	}
}

// maxMinShare returns the largest cap on each of the weights that keeps their sum within limit. The
// result is at least 1. It sorts weights in place.
func maxMinShare(weights []int64, limit int64) int64 {
	slices.Sort(weights)
	for i, weight := range weights {
		if share := limit / int64(len(weights)-i); weight > share {
			return max(share, 1)
		}
		limit -= weight
	}
	return math.MaxInt64
}

func (l *AuditLog) archivePath() string { return l.Path + ".1" }
func (l *AuditLog) rotatedPath() string { return l.Path + ".rotated" }

// rotateLocked renames the current file, whose size is given, and starts to merge it into the
// archive. If a crash or an error has left an earlier rotated file, only that file is merged.
func (l *AuditLog) rotateLocked(size int64) {
	l.nextRotationSize = size + l.fileLimit()/4
	_, err := os.Stat(l.rotatedPath())
	if errors.Is(err, fs.ErrNotExist) && os.Rename(l.Path, l.rotatedPath()) == nil {
		l.nextRotationSize = 0
	}
	l.isArchiving = true
	l.archivers.Go(func() {
		if err := l.archiveRotatedFile(); err != nil {
			cmp.Or(l.ErrorLog, slog.Default()).Error(
				"admin: cannot archive the audit log; the file keeps growing", "error", err)
		}
		l.mu.Lock()
		defer l.mu.Unlock()
		l.isArchiving = false
	})
}

// archiveRotatedFile merges the rotated file into the archive. A crash before the rotated file is
// removed leaves some entries twice, but loses none.
func (l *AuditLog) archiveRotatedFile() error {
	l.archiveMu.Lock()
	defer l.archiveMu.Unlock()
	var r auditReader
	defer r.close()
	r.addFile(l.archivePath())
	r.addFile(l.rotatedPath())
	size := func(line auditLine) int64 { return int64(len(line.text)) + 1 }
	err := disk.ReplaceFile(l.archivePath(), disk.OwnerOnlyPermissions, func(w io.Writer) error {
		buffered := bufio.NewWriter(w) // Flush returns the first write error
		for line := range selectFairShare(r.linesContaining(""), l.fileLimit(), size) {
			_, _ = buffered.Write(line.text)
			_ = buffered.WriteByte('\n')
		}
		return errors.Join(r.err, buffered.Flush())
	})
	if err != nil {
		return err
	}
	return os.Remove(l.rotatedPath())
}

// LatestLines returns up to 500 recent lines of each kind, newest first. If a kind has more lines,
// each operator or credential gets a fair share.
func (l *AuditLog) LatestLines() []jsontext.Value { return l.latestMatchingLines("", "") }

// latestMatchingLines is like LatestLines, but returns only the entries that concern the named
// account and mention the API key with the given ID. An empty argument matches all entries.
func (l *AuditLog) latestMatchingLines(account, keyID string) (lines []jsontext.Value) {
	l.archiveMu.Lock()
	var r auditReader
	defer r.close()
	r.addFile(l.archivePath())
	l.mu.Lock() // keeps a rotation from moving entries between the two files
	r.addFile(l.rotatedPath())
	r.addFile(l.Path)
	l.mu.Unlock()
	l.archiveMu.Unlock()

	matching := func(yield func(auditLine) bool) {
		for line := range r.linesContaining(cmp.Or(keyID, account)) {
			if (account == "" || line.Account == account) && !yield(line) {
				return
			}
		}
	}
	var selected []auditLine
	countLine := func(auditLine) int64 { return 1 }
	for line := range selectFairShare(matching, maxAuditLinesReturned, countLine) {
		line.text = bytes.Clone(line.text)
		selected = append(selected, line)
	}
	// With more than 500 sources, even one line for each source is too much.
	countByKind := map[auditKind]int{}
	for _, line := range slices.Backward(selected) {
		kind := line.source().kind
		countByKind[kind]++
		if countByKind[kind] <= maxAuditLinesReturned {
			lines = append(lines, line.text)
		}
	}
	return lines
}
