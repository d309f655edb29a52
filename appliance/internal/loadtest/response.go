package loadtest

import (
	"bufio"
	"bytes"
	"errors"
	"strconv"
)

// readBufferSize is in bytes. A typical response fits in the buffer, and each header line has to
// fit.
const readBufferSize = 1024

var errMalformedResponse = errors.New("malformed response")

type response struct {
	statusCode int
	// id is the ID of the accepted message. It is set only if the wantID argument of readResponse
	// is true.
	id              string
	problemCode     string // the problem code of an error response
	connectionClose bool   // the server closes the connection after this response
}

// readResponse reads one complete response from r (RFC 9112 §6). The response must have a
// Content-Length header, as Forebay's responses do.
func readResponse(r *bufio.Reader, wantID bool) (resp response, err error) {
	line, err := readLine(r)
	if err != nil {
		return resp, err
	}
	if len(line) < 12 || !bytes.HasPrefix(line, []byte("HTTP/1.1 ")) {
		return resp, errMalformedResponse
	}
	if resp.statusCode, err = strconv.Atoi(string(line[9:12])); err != nil {
		return resp, errMalformedResponse
	}
	length := -1
	for {
		if line, err = readLine(r); err != nil {
			return resp, err
		}
		if len(line) == 0 {
			break
		}
		name, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimSpace(value)
		switch {
		case bytes.EqualFold(name, []byte("Content-Length")):
			if length, err = strconv.Atoi(string(value)); err != nil {
				return resp, errMalformedResponse
			}
		case bytes.EqualFold(name, []byte("Connection")):
			resp.connectionClose = bytes.EqualFold(value, []byte("close"))
		}
	}
	if length < 0 {
		return resp, errMalformedResponse
	}
	// Read only the start of the body, which contains the problem code or the message ID.
	if wantID || resp.statusCode >= 400 {
		bodyStart, err := r.Peek(min(length, readBufferSize))
		if err != nil {
			return resp, err
		}
		if resp.statusCode >= 400 {
			resp.problemCode = jsonStringAfter(bodyStart, `"type":"/problems/`)
		} else {
			resp.id = jsonStringAfter(bodyStart, `"id":"`)
		}
	}
	_, err = r.Discard(length)
	return resp, err
}

func readLine(r *bufio.Reader) ([]byte, error) {
	line, err := r.ReadSlice('\n')
	if errors.Is(err, bufio.ErrBufferFull) {
		err = errMalformedResponse
	}
	return bytes.TrimRight(line, "\r\n"), err
}

func jsonStringAfter(body []byte, prefix string) string {
	_, rest, _ := bytes.Cut(body, []byte(prefix))
	text, _, found := bytes.Cut(rest, []byte(`"`))
	if !found {
		return ""
	}
	return string(text)
}
