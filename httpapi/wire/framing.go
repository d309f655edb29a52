package wire

import (
	"bytes"
	"regexp"
	"strconv"
)

// framingScanner follows the bytes of an HTTP/1 connection closely enough to know where each request's
// head is. It refuses heads that let two readers disagree about where the request ends (RFC 9112
// §6, §11.2): those with both Content-Length and Transfer-Encoding, with several of either, or with
// lines that end in a bare LF or are folded. It also refuses expectations that cannot be met, and
// chunks whose extensions are not well-formed.
//
// net/http accepts some of these and keeps the connection. What is accepted here is a strict subset
// of what net/http accepts, with the same meaning, so the two always agree on where a request
// begins. Following a body of known length costs next to nothing; in a head, the end of each line
// must be searched for.
type framingScanner struct {
	state             framingState
	remaining         int64  // bytes of the body or the chunk that are still to come
	partialLine       []byte // the beginning of a line whose end has not arrived; net/http bounds its length
	completedRequests int    // requests that have been passed on to their end

	// What the current head says:
	hasContentLength  bool // it has a Content-Length, which is in remain
	chunked           bool // it has Transfer-Encoding: chunked
	notHTTP11         bool // the version is not HTTP/1.1: net/http then ignores Transfer-Encoding
	unsupportedExpect bool // it was refused for its expectation, not for being ambiguous
}

type framingState uint8

const (
	inRequestLine framingState = iota // also the state between requests
	inHeader
	inBody
	inChunkSize
	inChunk
	inChunkEnd
	inTrailer
)

// hasPartialHeaders reports whether a head has begun but not ended.
func (f *framingScanner) hasPartialHeaders() bool {
	return f.state == inHeader || f.state == inRequestLine && len(f.partialLine) > 0
}

// isBetweenRequests reports whether the next byte is the first of a request.
func (f *framingScanner) isBetweenRequests() bool {
	return f.state == inRequestLine && len(f.partialLine) == 0
}
func (f *framingScanner) isBeforeBody() bool { return f.state <= inHeader }

func isCROrLF(c byte) bool { return c == '\r' || c == '\n' }

// scan follows b and returns how many of its bytes may be passed on: all, or those before a line
// that is refused. After a refusal scan must not be called again. It also stops after a request
// that is followed by an empty line.
func (f *framingScanner) scan(b []byte) int {
	for i := 0; i < len(b); {
		if f.state == inBody || f.state == inChunk {
			n := min(f.remaining, int64(len(b)-i))
			i += int(n)
			f.remaining -= n
			if f.remaining > 0 {
				continue
			}
			if f.state == inBody {
				f.finishRequest()
			} else {
				f.state = inChunkEnd
			}
			continue
		}
		if i > 0 && f.isBetweenRequests() && isCROrLF(b[i]) {
			return i
		}
		end := bytes.IndexByte(b[i:], '\n')
		if end < 0 {
			f.partialLine = append(f.partialLine, b[i:]...)
			break
		}
		line := b[i : i+end]
		if f.partialLine != nil {
			line = append(f.partialLine, line...)
			f.partialLine = nil
		}
		line, hasCR := bytes.CutSuffix(line, []byte("\r"))
		if !hasCR {
			return i
		}
		if accepted := f.scanLine(line); !accepted {
			return i
		}
		i += end + 1
	}
	return len(b)
}

// scanLine takes one line, without its CRLF, and reports whether the line is accepted.
func (f *framingScanner) scanLine(line []byte) bool {
	switch f.state {
	case inRequestLine:
		if bytes.IndexByte(line, '\r') >= 0 {
			return false // net/http skips some such lines, and takes the next for the request line
		}
		if len(line) > 0 { // net/http skips empty lines here, or refuses them itself
			f.state = inHeader
			f.hasContentLength, f.chunked = false, false
			f.notHTTP11 = !bytes.HasSuffix(line, []byte("HTTP/1.1"))
		}
	case inHeader:
		return f.scanHeaderLine(line)
	case inChunkSize:
		return f.scanChunkSize(line)
	case inChunkEnd:
		f.state = inChunkSize
		return len(line) == 0
	case inTrailer:
		if len(line) == 0 {
			f.finishRequest()
		}
	}
	return true
}

func (f *framingScanner) finishRequest() {
	f.state = inRequestLine
	f.completedRequests++
}

const (
	headerContentLength    = "content-length"
	headerTransferEncoding = "transfer-encoding"
	headerExpect           = "expect"
)

func (f *framingScanner) scanHeaderLine(line []byte) bool {
	if len(line) == 0 {
		switch {
		case f.chunked:
			f.state = inChunkSize
		case f.hasContentLength && f.remaining > 0:
			f.state = inBody
		default:
			f.finishRequest()
		}
		return true
	}
	switch line[0] {
	case ' ', '\t': // a folded line
		return false
	case 'c', 'C':
		if hasHeaderName(line, headerContentLength) {
			if f.hasContentLength || f.chunked {
				return false
			}
			length, ok := parseContentLength(string(headerValue(line, headerContentLength)))
			f.hasContentLength = true
			f.remaining = length
			return ok
		}
	case 't', 'T':
		if hasHeaderName(line, headerTransferEncoding) {
			chunked := bytes.EqualFold(headerValue(line, headerTransferEncoding), []byte("chunked"))
			if f.chunked || f.hasContentLength || f.notHTTP11 || !chunked {
				return false
			}
			f.chunked = true
		}
	case 'e', 'E':
		if hasHeaderName(line, headerExpect) {
			f.unsupportedExpect = !bytes.EqualFold(headerValue(line, headerExpect), []byte("100-continue"))
			return !f.unsupportedExpect
		}
	}
	return true
}

func hasHeaderName(line []byte, name string) bool {
	return len(line) > len(name) && line[len(name)] == ':' && bytes.EqualFold(line[:len(name)], []byte(name))
}

// headerValue returns the value of a field that has that name.
func headerValue(line []byte, name string) []byte { return bytes.Trim(line[len(name)+1:], " \t") }

func parseContentLength(value string) (int64, bool) {
	const bits = 60 // so the sum with the length of a head still fits into an int64
	n, err := strconv.ParseUint(value, 10, bits)
	return int64(n), err == nil
}

// chunkExtensionsPattern matches well-formed chunk extensions (RFC 9112 §7.1.1). Their content is ignored.
var chunkExtensionsPattern = regexp.MustCompile("^([ \t]*;[ \t]*" + tokenPattern + "([ \t]*=[ \t]*(" + tokenPattern +
	`|"([^"\\\x00-\x08\x0a-\x1f\x7f]|\\[^\x00-\x08\x0a-\x1f\x7f])*"))?)*$`)

const tokenPattern = "[-!#$%&'*+.^_`|~0-9A-Za-z]+" // RFC 9110 §5.6.2

// scanChunkSize takes the line that announces a chunk (RFC 9112 §7.1).
func (f *framingScanner) scanChunkSize(line []byte) bool {
	size, _, found := bytes.Cut(line, []byte(";"))
	if found && !chunkExtensionsPattern.Match(line[len(size):]) {
		return false
	}
	n, err := strconv.ParseUint(string(size), 16, 60)
	f.state, f.remaining = inChunk, int64(n)
	if n == 0 {
		f.state = inTrailer
	}
	return err == nil
}
