package loadtest

import (
	"bufio"
	"bytes"
	"errors"
	"strconv"
)

const readBuffer = 1024 // bytes. A typical answer fits into the buffer, and each line of an answer's head must.

var errMalformed = errors.New("malformed answer")

type answer struct {
	code    int
	id      string // the id of the accepted message, if the caller wanted it
	refused string // the code of the problem, if the answer is one
	close   bool   // the server closes the connection after this answer
}

// readAnswer reads one whole response from r (RFC 9112 §6). It must have a Content-Length, as the
// appliance's answers do.
func readAnswer(r *bufio.Reader, wantID bool) (a answer, err error) {
	line, err := readLine(r)
	if err != nil {
		return a, err
	}
	if len(line) < 12 || !bytes.HasPrefix(line, []byte("HTTP/1.1 ")) {
		return a, errMalformed
	}
	if a.code, err = strconv.Atoi(string(line[9:12])); err != nil {
		return a, errMalformed
	}
	length := -1
	for {
		if line, err = readLine(r); err != nil {
			return a, err
		}
		if len(line) == 0 {
			break
		}
		name, value, _ := bytes.Cut(line, []byte(":"))
		value = bytes.TrimSpace(value)
		switch {
		case bytes.EqualFold(name, []byte("Content-Length")):
			if length, err = strconv.Atoi(string(value)); err != nil {
				return a, errMalformed
			}
		case bytes.EqualFold(name, []byte("Connection")):
			a.close = bytes.EqualFold(value, []byte("close"))
		}
	}
	if length < 0 {
		return a, errMalformed
	}
	if wantID || a.code >= 400 { // the code or the id stands at the beginning of the body
		head, err := r.Peek(min(length, readBuffer))
		if err != nil {
			return a, err
		}
		if a.code >= 400 {
			a.refused = between(head, `"type":"/problems/`)
		} else {
			a.id = between(head, `"id":"`)
		}
	}
	_, err = r.Discard(length)
	return a, err
}

func readLine(r *bufio.Reader) ([]byte, error) {
	line, err := r.ReadSlice('\n')
	if errors.Is(err, bufio.ErrBufferFull) {
		err = errMalformed
	}
	return bytes.TrimRight(line, "\r\n"), err
}

func between(body []byte, beginning string) string {
	_, rest, _ := bytes.Cut(body, []byte(beginning))
	text, _, found := bytes.Cut(rest, []byte(`"`))
	if !found {
		return ""
	}
	return string(text)
}
