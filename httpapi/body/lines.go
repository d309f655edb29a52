package body

import (
	"bufio"
	"bytes"
	"errors"
	"io"

	"forebay/httpapi/problem"
)

const lineBuffer = 32 << 10

type Lines struct {
	source *bufio.Reader
	budget *Budget
	holder string
	limit  int    // of one line, in bytes, as it was when the stream began
	long   []byte // a line that is longer than the buffer of source
}

// NewLines returns the lines of source. Until Close, their memory counts with the large bodies of
// the account.
func NewLines(source io.Reader, b *Budget, account string) (*Lines, *problem.Problem) {
	holder := account + largeBodies
	if !b.shares.TryAcquire(holder, lineBuffer) {
		return nil, Full()
	}
	return &Lines{
		source: bufio.NewReaderSize(source, lineBuffer),
		budget: b,
		holder: holder,
		limit:  int(b.limit.Load()),
	}, nil
}

func (l *Lines) Close() { l.budget.shares.Release(l.holder, int64(lineBuffer+cap(l.long))) }

// Next returns the next line without its end (LF or CRLF). The line is valid until the following
// call. A line that is over the limit, or finds no memory, is skipped and reported as a problem. At
// the end of the stream the error is io.EOF; the last line may lack its LF.
func (l *Lines) Next() (line []byte, p *problem.Problem, err error) {
	l.long = l.long[:0]
	for size := 0; ; {
		part, err := l.source.ReadSlice('\n')
		size += len(part)
		ended := !errors.Is(err, bufio.ErrBufferFull)
		lastLine := errors.Is(err, io.EOF) && size > 0
		if err != nil && ended && !lastLine {
			return nil, nil, err
		}
		switch {
		case p != nil: // the line is lost: keep nothing of it
		case size > l.limit+len("\r\n"):
			p = tooLarge(int64(l.limit))
		case ended && size == len(part):
			line = part
		default:
			if kept := l.keep(part); kept {
				line = l.long
			} else {
				p = Full()
			}
		}
		if !ended {
			continue
		}
		line = bytes.TrimSuffix(line, []byte("\n"))
		line = bytes.TrimSuffix(line, []byte("\r"))
		if len(line) > l.limit && p == nil {
			p = tooLarge(int64(l.limit))
		}
		return line, p, nil
	}
}

// keep adds a part to the long line. It reports false if there is no memory for the part.
func (l *Lines) keep(part []byte) bool {
	if need := len(l.long) + len(part); need > cap(l.long) {
		size := max(need, 2*cap(l.long))
		if !l.budget.shares.TryAcquire(l.holder, int64(size-cap(l.long))) {
			return false
		}
		l.long = append(make([]byte, 0, size), l.long...)
	}
	l.long = append(l.long, part...)
	return true
}
