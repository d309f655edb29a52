package loadtest

import (
	"bufio"
	"bytes"
	"errors"
	"strconv"
)

const readBufferSize = 1024 // bytes; fits a typical response, and must fit each header line

var errMalformedResponse = errors.New("malformed response")

type response struct {
	statusCode int
	// ID of the accepted message; set only if readResponse is called with wantID.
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
	if wantID || resp.statusCode >= 400 { // the problem code or the ID is at the start of the body
		bodyStart, err := r.Peek(min(length, readBufferSize))
		if err != nil {
			return resp, err
		}
		if resp.statusCode >= 400 {
			resp.problemCode = extractString(bodyStart, `"type":"/problems/`)
		} else {
			resp.id = extractString(bodyStart, `"id":"`)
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

func extractString(body []byte, prefix string) string {
	_, rest, _ := bytes.Cut(body, []byte(prefix))
	text, _, found := bytes.Cut(rest, []byte(`"`))
	if !found {
		return ""
	}
	return string(text)
}
