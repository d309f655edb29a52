package wire

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

func TestFramingScannerAcceptsOnlyUnambiguousRequests(t *testing.T) {
	const getRequest = "GET / HTTP/1.1\r\nHost: x\r\n\r\n"
	tests := []struct {
		name     string
		in       string
		accepted bool
	}{
		{"get", getRequest, true},
		{"two requests", getRequest + getRequest, true},
		{"empty line before", "\r\n" + getRequest, true},
		{"length", "POST / HTTP/1.1\r\ncontent-LENGTH: 3\r\n\r\nabc" + getRequest, true},
		{"zero length", "POST / HTTP/1.1\r\nContent-Length: 0\r\n\r\n" + getRequest, true},
		{"body is not scanned", "POST / HTTP/1.1\r\nContent-Length: 4\r\n\r\na\n b" + getRequest, true},
		{"chunked", "POST / HTTP/1.1\r\nTransfer-Encoding: Chunked\r\n\r\n3;a=b\r\na\nb\r\n0\r\nX: y\r\n\r\n" +
			getRequest, true},
		{"other headers", "POST / HTTP/1.1\r\nContent-Type: a\r\nTE: trailers\r\nTransfer-Encodings: x\r\n\r\n", true},

		{"length and encoding", "POST / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n", false},
		{"encoding and length", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n", false},
		{"two lengths", "POST / HTTP/1.1\r\nContent-Length: 3\r\nContent-Length: 3\r\n\r\n", false},
		{"list of lengths", "POST / HTTP/1.1\r\nContent-Length: 3, 3\r\n\r\n", false},
		{"two encodings", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n", false},
		{"unsupported encoding", "POST / HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n", false},
		{"encoding in 1.0", "POST / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n", false},
		{"signed length", "POST / HTTP/1.1\r\nContent-Length: +3\r\n\r\n", false},
		{"empty length", "POST / HTTP/1.1\r\nContent-Length:\r\n\r\n", false},
		{"huge length", "POST / HTTP/1.1\r\nContent-Length: 9999999999999999999\r\n\r\n", false},
		{"bare LF in the request line", "GET / HTTP/1.1\nHost: x\r\n\r\n", false},
		{"bare LF in a header", "GET / HTTP/1.1\r\nHost: x\n\r\n", false},
		{"bare LF at the end", "GET / HTTP/1.1\r\nHost: x\r\n\n", false},
		{"folded", "GET / HTTP/1.1\r\nHost: x\r\n y\r\n\r\n", false},
		{"CR in the request line", "\r\r\r\nPOST / HTTP/1.0\r\n", false},
		{"chunk size with a 0x prefix", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n0x3\r\nabc\r\n", false},
		{"chunk size with a space", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3 \r\nabc\r\n", false},
		{"chunk longer than its size", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabcd\r\n", false},
		{
			"chunk extensions",
			"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;a;b=c ; d\t=\t\"\xff;\\\"\"\r\nabc\r\n0;e\r\n\r\n" +
				getRequest, true,
		},
		{"empty chunk extension", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;\r\nabc\r\n", false},
		{"chunk extension, then a space",
			"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;a \r\nabc\r\n", false},
		{"chunk extension without a value",
			"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;a=\r\nabc\r\n", false},
		{"chunk extension with an open quote",
			"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;a=\"b\\\"\r\nabc\r\n", false},
		{"chunk extension with a NUL",
			"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3;\x00a\r\nabc\r\n", false},
		{"Expect: 100-continue", "POST / HTTP/1.1\r\nexpect: 100-Continue\r\n\r\n" + getRequest, true},
		{"unsupported Expect", "POST / HTTP/1.1\r\nExpect: 100-continue, x\r\n\r\n", false},
		{"bare LF after a chunk size", "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n3\nabc\r\n", false},
	}
	for _, tt := range tests {
		for _, readSize := range []int{1, 2, 7, len(tt.in)} {
			var f framingScanner
			accepted := true
			for in := []byte(tt.in); len(in) > 0 && accepted; {
				n := min(readSize, len(in))
				accepted = f.scan(in[:n]) == n
				in = in[n:]
			}
			if accepted != tt.accepted {
				t.Errorf("%s, %d bytes at a time: got accepted %v, want %v", tt.name, readSize, accepted, tt.accepted)
			}
		}
	}
}

// FuzzFraming checks that framingScanner and net/http agree on the byte at which each request ends,
// for any input that the scanner accepts.
func FuzzFraming(f *testing.F) {
	for _, s := range []string{
		"GET / HTTP/1.1\r\nHost: x\r\n\r\nGET / HTTP/1.1\r\nHost: x\r\n\r\n",
		"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabcGET / HTTP/1.0\r\n\r\n",
		"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\nGET / HTTP/1.1\r\n" +
			"Host: x\r\n\r\n",
		"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n3;x\r\nabc\r\n0\r\nA: b\r\n\r\n" +
			"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
		"POST / HTTP/1.1\r\nHost: x\r\nContent-Length : 3\r\n\r\nabcGET / HTTP/1.0\r\n\r\n",
	} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, in []byte) {
		checkAgreesWithNetHTTP(t, in)
	})
}

type testingT interface {
	Fatalf(format string, args ...any)
}

func checkAgreesWithNetHTTP(t testingT, in []byte) {
	r := bufio.NewReader(bytes.NewReader(in))
	var f framingScanner
	for offset := 0; ; {
		req, err := http.ReadRequest(r)
		if err != nil || req.ProtoMajor != 1 {
			// After a request that is malformed or not HTTP/1.x, net/http closes the connection, so
			// the remaining input is irrelevant.
			return
		}
		_, err = io.Copy(io.Discard, req.Body)
		if err != nil {
			return
		}
		end := len(in) - r.Buffered() - countBytesNotYetBuffered(in, r)
		if n := f.scan(in[offset:end]); n < end-offset {
			return // The scanner rejected the input, so a real server would not pass the remaining bytes to net/http.
		}
		if f.state != scanningRequestLine || f.partialLine != nil {
			t.Fatalf("net/http ends a request at byte %d of %q, but the scanner is in state %d", end, in, f.state)
		}
		offset = end
	}
}

// countBytesNotYetBuffered returns how many bytes of in have not been read into r's buffer yet. The
// result is usually 0, because bufio reads 4 KiB ahead and most inputs are shorter.
func countBytesNotYetBuffered(in []byte, r *bufio.Reader) int {
	if len(in) <= r.Size() {
		return 0
	}
	peeked, _ := r.Peek(r.Buffered())
	return len(in) - (bytes.LastIndex(in, peeked) + len(peeked))
}

func TestFramingAgreesWithNetHTTP(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		var in strings.Builder
		for range rapid.IntRange(1, 4).Draw(t, "requests") {
			body := rapid.StringMatching(`[ -~\r\n]{0,20}`).Draw(t, "body")
			version := rapid.SampledFrom([]string{"1.1", "1.1", "1.1", "1.0"}).Draw(t, "version")
			fmt.Fprintf(&in, "%sPOST / HTTP/%s\r\nHost: x\r\n",
				rapid.SampledFrom([]string{"", "", "\r\n", "\r\r\n"}).Draw(t, "before"), version)
			for range rapid.IntRange(0, 2).Draw(t, "headers") {
				in.WriteString(rapid.SampledFrom([]string{"A: b\r\n", "Content-Length: %[1]d\r\n",
					"Transfer-Encoding: chunked\r\n",
					"content-length:%[1]d\r\n", " folded\r\n", "Content-Length: %[1]d\n", "Content-Length\t: %[1]d\r\n",
					"Transfer-Encoding: chunked\t\r\n"}).Draw(t, "header"))
			}
			headers := in.String()
			in.Reset()
			in.WriteString(strings.ReplaceAll(headers, "%[1]d", fmt.Sprint(len(body))))
			in.WriteString("\r\n")
			if strings.Contains(strings.ToLower(headers[strings.LastIndex(headers, "POST"):]), "chunked") {
				fmt.Fprintf(&in, "%x\r\n%s\r\n0\r\n\r\n", len(body), body)
			} else {
				in.WriteString(body)
			}
		}
		checkAgreesWithNetHTTP(t, []byte(in.String()))
	})
}
