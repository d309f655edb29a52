package problem

import (
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
)

const HeaderRequestID = "X-Request-Id" // is in requests and in answers

const maxRequestIDLength = 128

// RequestID returns the id of a request, which problems and log records name. It is the client's
// own if that has 1 to 128 visible ASCII characters, and otherwise a new one.
func RequestID(h http.Header) string {
	clientID := h.Get(HeaderRequestID)
	isInvisible := func(c rune) bool { return c <= ' ' || c >= 0x7f }
	if clientID == "" || len(clientID) > maxRequestIDLength || strings.ContainsFunc(clientID, isInvisible) {
		return NewRequestID()
	}
	return clientID
}

func NewRequestID() string {
	return strconv.FormatUint(rand.Uint64()|1<<63, 16) // always 16 digits
}
