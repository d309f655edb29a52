package loadtest

import (
	"bufio"
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"
)

const testID = "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"

func TestReadResponse(t *testing.T) {
	body := `{"id":"` + testID + `","status":"accepted"}`
	for name, tc := range map[string]struct {
		text      string
		code      int
		id        bool
		wantClose bool
	}{
		"length": {"HTTP/1.1 202 Accepted\r\nContent-Length: 70\r\n\r\n" + body +
			strings.Repeat(" ", 70-len(body)), 202, true, false},
		"case and space": {"HTTP/1.1 200 OK\r\ncontent-length:  2 \r\nCONNECTION: Close\r\n\r\nok", 200, false, true},
		"large": {"HTTP/1.1 400 x\r\nContent-Length: 5000\r\n\r\n" + strings.Repeat("x", 5000), 400,
			false, false},
		"no id": {"HTTP/1.1 200 x\r\nContent-Length: 10\r\n\r\n" + `{"id":"x"}`, 200, false, false},
	} {
		for _, src := range []io.Reader{strings.NewReader(tc.text), iotest.OneByteReader(strings.NewReader(tc.text))} {
			r := bufio.NewReaderSize(src, readBufferSize)
			got, err := readResponse(r, true)
			if err != nil || got.statusCode != tc.code || got.connectionClose != tc.wantClose ||
				(got.id == testID) != tc.id {
				t.Errorf("%s: got %d, id %q, close %v, %v", name, got.statusCode, got.id, got.connectionClose, err)
			}
			if rest, _ := io.ReadAll(r); len(rest) != 0 {
				t.Errorf("%s: %q was left unread", name, rest)
			}
		}
	}
	for text, want := range map[string]error{
		"":                        io.EOF,
		"HTTP/1.1 202":            io.EOF,
		"HTTP/1.1 202 x\r\n":      io.EOF,
		"SSH-2.0-OpenSSH_9.2\r\n": errMalformedResponse,
		"HTTP/1.1 20x x\r\n\r\n":  errMalformedResponse,
		"HTTP/1.1 200 x\r\nContent-Length: -2\r\n\r\n":               errMalformedResponse,
		"HTTP/1.1 200 x\r\nTransfer-Encoding: chunked\r\n\r\n":       errMalformedResponse,
		"HTTP/1.1 200 x\r\nContent-Length: 5\r\n\r\nabc":             io.EOF,
		"HTTP/1.1 200 x\r\nX: " + strings.Repeat("x", 2000) + "\r\n": errMalformedResponse,
	} {
		if _, err := readResponse(bufio.NewReaderSize(strings.NewReader(text), readBufferSize),
			true); !errors.Is(err, want) {
			t.Errorf("%q: got %v, want %v", text, err, want)
		}
	}
}

// FuzzReadResponse checks that readResponse terminates on any input, and that it agrees with
// net/http on the status code whenever both can parse the response.
func FuzzReadResponse(f *testing.F) {
	f.Add([]byte("HTTP/1.1 202 Accepted\r\nContent-Length: 2\r\n\r\n{}"))
	f.Add([]byte("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\nx"))
	f.Fuzz(func(t *testing.T, data []byte) {
		got, err := readResponse(bufio.NewReaderSize(strings.NewReader(string(data)), readBufferSize), true)
		if err != nil {
			return
		}
		resp, netHTTPErr := http.ReadResponse(bufio.NewReader(strings.NewReader(string(data))), nil)
		if netHTTPErr != nil {
			return
		}
		resp.Body.Close()
		if resp.StatusCode >= 200 && resp.StatusCode != got.statusCode {
			t.Errorf("got %d, net/http says %d", got.statusCode, resp.StatusCode)
		}
	})
}
