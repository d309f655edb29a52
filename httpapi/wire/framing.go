package wire

import (
	"bytes"
	"regexp"
	"strconv"
)

// framingScanner tracks the request boundaries in an HTTP/1 byte stream to prevent request
// smuggling. It rejects headers that could make two parsers disagree about where a request ends
// (RFC 9112 §6, §11.2):
//   - both Content-Length and Transfer-Encoding, or more than one of either;
//   - lines that end in a bare LF;
//   - folded lines.
//
// It also rejects unsupported Expect values, malformed chunk extensions, and more than
// maxHeaderFields fields.
//
// The scanner is needed because net/http accepts some of these requests and keeps the connection
// open. Every request that the scanner accepts, net/http also accepts and interprets in the same
// way. The two therefore always agree on where a request starts. The scanner is cheap: it skips
// over a body of known length, and has to search only the headers for line endings.
type framingScanner struct {
	state             framingState
	remainingBytes    int64  // bytes left in the current body or chunk
	partialLine       []byte // an unfinished line; net/http limits how long a line can get
	completedRequests int    // requests that have been scanned to their end
	// peakHeaderMemory estimates the bytes that the largest header section so far takes in memory.
	peakHeaderMemory int

	// The following fields come from the current request's headers.
	headerFields, headerBytes int // including the trailer section

	hasContentLength bool // if true, remainingBytes holds the Content-Length
	chunked          bool // Transfer-Encoding is chunked
	notHTTP11        bool // the request is not HTTP/1.1, so Transfer-Encoding is not allowed
	// hasUnsupportedExpect is true if the request was rejected because of its Expect header, rather
	// than because of ambiguous framing.
	hasUnsupportedExpect bool
}

type framingState uint8

const (
	scanningRequestLine framingState = iota // also the state between requests
	scanningHeader
	scanningBody
	scanningChunkSizeLine
	scanningChunkData
	scanningChunkEnd
	scanningTrailer
)

// hasPartialHeaders reports whether a request has started but its headers are not yet complete.
func (f *framingScanner) hasPartialHeaders() bool {
	return f.state == scanningHeader || (f.state == scanningRequestLine && len(f.partialLine) > 0)
}

// isBetweenRequests reports whether the next byte starts a new request.
func (f *framingScanner) isBetweenRequests() bool {
	return f.state == scanningRequestLine && len(f.partialLine) == 0
}
func (f *framingScanner) isBeforeBody() bool { return f.state <= scanningHeader }

func isCROrLF(c byte) bool { return c == '\r' || c == '\n' }

// scan advances the scanner over b and returns how many bytes of b may be passed to net/http. That
// is normally all of b. It is less in two cases:
//
//   - The scanner rejects a line. The caller must not call scan again.
//   - An empty line follows a complete request. This is not an error, and the caller must skip the
//     empty line.
func (f *framingScanner) scan(b []byte) int {
	for i := 0; i < len(b); {
		if f.state == scanningBody || f.state == scanningChunkData {
			n := min(f.remainingBytes, int64(len(b)-i))
			i += int(n)
			f.remainingBytes -= n
			if f.remainingBytes > 0 {
				continue
			}
			if f.state == scanningBody {
				f.finishRequest()
			} else {
				f.state = scanningChunkEnd
			}
			continue
		}
		if i > 0 && f.isBetweenRequests() && isCROrLF(b[i]) {
			return i
		}
		end := bytes.IndexByte(b[i:], '\n')
		if end < 0 {
			f.partialLine = append(f.partialLine, b[i:]...)
			f.updatePeakMemory()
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
		if lineAccepted := f.scanLine(line); !lineAccepted {
			return i
		}
		i += end + 1
	}
	return len(b)
}

// scanLine processes one line, without its CRLF, and reports whether the line is acceptable.
func (f *framingScanner) scanLine(line []byte) bool {
	if len(line) > 0 && (f.isBeforeBody() || f.state == scanningTrailer) {
		f.headerBytes += len(line)
		f.updatePeakMemory()
		if f.state != scanningRequestLine && !f.countFields(1) {
			return false
		}
	}
	switch f.state {
	case scanningRequestLine:
		if bytes.IndexByte(line, '\r') >= 0 {
			// Reject a stray CR. net/http skips some lines that contain a stray CR, so net/http and
			// this scanner could disagree about which line is the request line.
			return false
		}
		// An empty line does not start a request: net/http either skips it or rejects it.
		if len(line) > 0 {
			f.state = scanningHeader
			f.hasContentLength, f.chunked = false, false
			f.notHTTP11 = !bytes.HasSuffix(line, []byte("HTTP/1.1"))
		}
	case scanningHeader:
		return f.scanHeaderLine(line)
	case scanningChunkSizeLine:
		return f.scanChunkSizeLine(line)
	case scanningChunkEnd:
		f.state = scanningChunkSizeLine
		return len(line) == 0
	case scanningTrailer:
		if len(line) == 0 {
			f.finishRequest()
		}
	}
	return true
}

// countFields adds n fields to the current request, and reports whether they are within the limit.
func (f *framingScanner) countFields(n int) bool {
	f.headerFields += n
	if f.hasTooManyFields() {
		return false
	}
	f.updatePeakMemory()
	return true
}

func (f *framingScanner) hasTooManyFields() bool { return f.headerFields > maxHeaderFields }

func (f *framingScanner) updatePeakMemory() {
	n := bufferGrowthFactor*(f.headerBytes+len(f.partialLine)) + headerFieldBytes*f.headerFields
	f.peakHeaderMemory = max(f.peakHeaderMemory, n)
}

func (f *framingScanner) finishRequest() {
	f.headerFields, f.headerBytes = 0, 0
	f.state = scanningRequestLine
	f.completedRequests++
}

const (
	headerContentLength    = "content-length"
	headerTransferEncoding = "transfer-encoding"
	headerTrailer          = "trailer"
	headerExpect           = "expect"
)

func (f *framingScanner) scanHeaderLine(line []byte) bool {
	if len(line) == 0 {
		switch {
		case f.chunked:
			f.state = scanningChunkSizeLine
		case f.hasContentLength && f.remainingBytes > 0:
			f.state = scanningBody
		default:
			f.finishRequest()
		}
		return true
	}
	switch line[0] {
	case ' ', '\t': // obsolete line folding
		return false
	case 'c', 'C':
		if hasHeaderName(line, headerContentLength) {
			if f.hasContentLength || f.chunked {
				return false
			}
			length, ok := parseContentLength(string(headerValue(line, headerContentLength)))
			f.hasContentLength = true
			f.remainingBytes = length
			return ok
		}
	case 't', 'T':
		if hasHeaderName(line, headerTrailer) { // net/http allocates a field for each name
			return f.countFields(bytes.Count(line, []byte(",")))
		}
		if hasHeaderName(line, headerTransferEncoding) {
			chunked := bytes.EqualFold(headerValue(line, headerTransferEncoding), []byte("chunked"))
			if f.chunked || f.hasContentLength || f.notHTTP11 || !chunked {
				return false
			}
			f.chunked = true
		}
	case 'e', 'E':
		if hasHeaderName(line, headerExpect) {
			expectHeader := headerValue(line, headerExpect)
			f.hasUnsupportedExpect = !bytes.EqualFold(expectHeader, []byte("100-continue"))
			return !f.hasUnsupportedExpect
		}
	}
	return true
}

func hasHeaderName(line []byte, name string) bool {
	return len(line) > len(name) && line[len(name)] == ':' &&
		bytes.EqualFold(line[:len(name)], []byte(name))
}

// headerValue returns the trimmed value of a header line for which hasHeaderName(line, name) is
// true.
func headerValue(line []byte, name string) []byte { return bytes.Trim(line[len(name)+1:], " \t") }

func parseContentLength(value string) (int64, bool) {
	// The length is limited to 60 bits, so that adding the header size cannot overflow an int64.
	const maxLengthBits = 60
	n, err := strconv.ParseUint(value, 10, maxLengthBits)
	return int64(n), err == nil
}

// chunkExtensionsPattern matches well-formed chunk extensions (RFC 9112 §7.1.1). Their content is
// ignored.
var chunkExtensionsPattern = regexp.MustCompile("^([ \t]*;[ \t]*" + tokenPattern +
	"([ \t]*=[ \t]*(" + tokenPattern +
	`|"([^"\\\x00-\x08\x0a-\x1f\x7f]|\\[^\x00-\x08\x0a-\x1f\x7f])*"))?)*$`)

const tokenPattern = "[-!#$%&'*+.^_`|~0-9A-Za-z]+" // RFC 9110 §5.6.2

// scanChunkSizeLine processes a chunk-size line (RFC 9112 §7.1) and reports whether it is valid.
func (f *framingScanner) scanChunkSizeLine(line []byte) bool {
	size, _, found := bytes.Cut(line, []byte(";"))
	if found && !chunkExtensionsPattern.Match(line[len(size):]) {
		return false
	}
	n, err := strconv.ParseUint(string(size), 16, 60)
	f.state, f.remainingBytes = scanningChunkData, int64(n)
	if n == 0 {
		f.state = scanningTrailer
	}
	return err == nil
}
