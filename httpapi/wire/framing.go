package wire

import (
	"bytes"
	"regexp"
	"strconv"
)

// framing follows the bytes of an HTTP/1 connection closely enough to know where each request's
// head is. It refuses heads that let two readers disagree about where the request ends (RFC 9112
// §6, §11.2): those with both Content-Length and Transfer-Encoding, with several of either, or with
// lines that end in a bare LF or are folded. It also refuses expectations that cannot be met, and
// chunks whose extensions are not well-formed.
//
// net/http accepts some of these and keeps the connection. What is accepted here is a strict subset
// of what net/http accepts, with the same meaning, so the two always agree on where a request
// begins. Following a body of known length costs next to nothing; in a head, the end of each line
// must be searched for.
type framing struct {
	state   framingState
	remain  int64  // bytes of the body or the chunk that are still to come
	partial []byte // the beginning of a line whose end has not arrived; net/http bounds its length
	ended   int    // requests that have been passed on to their end

	// What the current head says:
	sized   bool // it has a Content-Length, which is in remain
	chunked bool // it has Transfer-Encoding: chunked
	old     bool // the version is not HTTP/1.1: net/http then ignores Transfer-Encoding
	unmet   bool // it was refused for its expectation, not for being ambiguous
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

// midHead reports whether a head has begun but not ended.
func (f *framing) midHead() bool {
	return f.state == inHeader || f.state == inRequestLine && len(f.partial) > 0
}

// between reports whether the next byte is the first of a request.
func (f *framing) between() bool { return f.state == inRequestLine && len(f.partial) == 0 }
func (f *framing) inHead() bool  { return f.state <= inHeader }

func endsLine(c byte) bool { return c == '\r' || c == '\n' }

// scan follows b and returns how many of its bytes may be passed on: all, or those before a line
// that is refused. After a refusal scan must not be called again. It also stops after a request
// that is followed by an empty line.
func (f *framing) scan(b []byte) int {
	for i := 0; i < len(b); {
		if f.state == inBody || f.state == inChunk {
			n := min(f.remain, int64(len(b)-i))
			i += int(n)
			f.remain -= n
			if f.remain > 0 {
				continue
			}
			if f.state == inBody {
				f.end()
			} else {
				f.state = inChunkEnd
			}
			continue
		}
		if i > 0 && f.between() && endsLine(b[i]) {
			return i
		}
		end := bytes.IndexByte(b[i:], '\n')
		if end < 0 {
			f.partial = append(f.partial, b[i:]...)
			break
		}
		line := b[i : i+end]
		if f.partial != nil {
			line = append(f.partial, line...)
			f.partial = nil
		}
		line, withCR := bytes.CutSuffix(line, []byte("\r"))
		if !withCR {
			return i
		}
		if accepted := f.line(line); !accepted {
			return i
		}
		i += end + 1
	}
	return len(b)
}

// line takes one line, without its CRLF, and reports whether the line is accepted.
func (f *framing) line(l []byte) bool {
	switch f.state {
	case inRequestLine:
		if bytes.IndexByte(l, '\r') >= 0 {
			return false // net/http skips some such lines, and takes the next for the request line
		}
		if len(l) > 0 { // net/http skips empty lines here, or refuses them itself
			f.state = inHeader
			f.sized, f.chunked = false, false
			f.old = !bytes.HasSuffix(l, []byte("HTTP/1.1"))
		}
	case inHeader:
		return f.header(l)
	case inChunkSize:
		return f.chunkSize(l)
	case inChunkEnd:
		f.state = inChunkSize
		return len(l) == 0
	case inTrailer:
		if len(l) == 0 {
			f.end()
		}
	}
	return true
}

func (f *framing) end() {
	f.state = inRequestLine
	f.ended++
}

const (
	contentLength    = "content-length"
	transferEncoding = "transfer-encoding"
	expect           = "expect"
)

func (f *framing) header(l []byte) bool {
	if len(l) == 0 {
		switch {
		case f.chunked:
			f.state = inChunkSize
		case f.sized && f.remain > 0:
			f.state = inBody
		default:
			f.end()
		}
		return true
	}
	switch l[0] {
	case ' ', '\t': // a folded line
		return false
	case 'c', 'C':
		if hasName(l, contentLength) {
			if f.sized || f.chunked {
				return false
			}
			length, ok := parseLength(string(valueOf(l, contentLength)))
			f.sized = true
			f.remain = length
			return ok
		}
	case 't', 'T':
		if hasName(l, transferEncoding) {
			chunked := bytes.EqualFold(valueOf(l, transferEncoding), []byte("chunked"))
			if f.chunked || f.sized || f.old || !chunked {
				return false
			}
			f.chunked = true
		}
	case 'e', 'E':
		if hasName(l, expect) {
			f.unmet = !bytes.EqualFold(valueOf(l, expect), []byte("100-continue"))
			return !f.unmet
		}
	}
	return true
}

func hasName(l []byte, name string) bool {
	return len(l) > len(name) && l[len(name)] == ':' && bytes.EqualFold(l[:len(name)], []byte(name))
}

// valueOf returns the value of a field that has that name.
func valueOf(l []byte, name string) []byte { return bytes.Trim(l[len(name)+1:], " \t") }

func parseLength(value string) (int64, bool) {
	const bits = 60 // so the sum with the length of a head still fits into an int64
	n, err := strconv.ParseUint(value, 10, bits)
	return int64(n), err == nil
}

// chunkExtensions matches well-formed chunk extensions (RFC 9112 §7.1.1). Their content is ignored.
var chunkExtensions = regexp.MustCompile("^([ \t]*;[ \t]*" + token + "([ \t]*=[ \t]*(" + token +
	`|"([^"\\\x00-\x08\x0a-\x1f\x7f]|\\[^\x00-\x08\x0a-\x1f\x7f])*"))?)*$`)

const token = "[-!#$%&'*+.^_`|~0-9A-Za-z]+" // RFC 9110 §5.6.2

// chunkSize takes the line that announces a chunk (RFC 9112 §7.1).
func (f *framing) chunkSize(l []byte) bool {
	size, _, found := bytes.Cut(l, []byte(";"))
	if found && !chunkExtensions.Match(l[len(size):]) {
		return false
	}
	n, err := strconv.ParseUint(string(size), 16, 60)
	f.state, f.remain = inChunk, int64(n)
	if n == 0 {
		f.state = inTrailer
	}
	return err == nil
}
