package body

import (
	"bufio"
	"bytes"
	"errors"
	"io"

	"forebay/httpapi/problem"
)

const lineBufferSize = 32 << 10

type LineReader struct {
	source      *bufio.Reader
	budget      *Budget
	owner       string
	maxLineSize int    // of one line, in bytes, as it was when the stream began
	longLine    []byte // a line that is longer than the buffer of source
}

// NewLineReader returns the lines of source. Until Close, their memory counts with the large bodies of
// the account.
func NewLineReader(source io.Reader, b *Budget, account string) (*LineReader, *problem.Problem) {
	owner := account + largeBodySuffix
	if !b.memory.TryAcquire(owner, lineBufferSize) {
		return nil, OverloadedProblem()
	}
	return &LineReader{
		source:      bufio.NewReaderSize(source, lineBufferSize),
		budget:      b,
		owner:       owner,
		maxLineSize: int(b.maxBodySize.Load()),
	}, nil
}

func (l *LineReader) Close() { l.budget.memory.Release(l.owner, int64(lineBufferSize+cap(l.longLine))) }

// Next returns the next line without its end (LF or CRLF). The line is valid until the following
// call. A line that is over the limit, or finds no memory, is skipped and reported as a problem. At
// the end of the stream the error is io.EOF; the last line may lack its LF.
func (l *LineReader) Next() (line []byte, p *problem.Problem, err error) {
	l.longLine = l.longLine[:0]
	for size := 0; ; {
		fragment, err := l.source.ReadSlice('\n')
		size += len(fragment)
		lineEnded := !errors.Is(err, bufio.ErrBufferFull)
		isLastLine := errors.Is(err, io.EOF) && size > 0
		if err != nil && lineEnded && !isLastLine {
			return nil, nil, err
		}
		switch {
		case p != nil: // the line is lost: keep nothing of it
		case size > l.maxLineSize+len("\r\n"):
			p = tooLargeProblem(int64(l.maxLineSize))
		case lineEnded && size == len(fragment):
			line = fragment
		default:
			if ok := l.appendFragment(fragment); ok {
				line = l.longLine
			} else {
				p = OverloadedProblem()
			}
		}
		if !lineEnded {
			continue
		}
		line = bytes.TrimSuffix(line, []byte("\n"))
		line = bytes.TrimSuffix(line, []byte("\r"))
		if len(line) > l.maxLineSize && p == nil {
			p = tooLargeProblem(int64(l.maxLineSize))
		}
		return line, p, nil
	}
}

// appendFragment adds a part to the long line. It reports false if there is no memory for the part.
func (l *LineReader) appendFragment(fragment []byte) bool {
	if need := len(l.longLine) + len(fragment); need > cap(l.longLine) {
		size := max(need, 2*cap(l.longLine))
		if !l.budget.memory.TryAcquire(l.owner, int64(size-cap(l.longLine))) {
			return false
		}
		l.longLine = append(make([]byte, 0, size), l.longLine...)
	}
	l.longLine = append(l.longLine, fragment...)
	return true
}
