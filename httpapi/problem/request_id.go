package problem

import (
	"math/rand/v2"
	"net/http"
	"strconv"
	"strings"
)

const HeaderRequestID = "X-Request-Id" // is in requests and in answers

const maxRequestID = 128

// RequestID returns the id of a request, which problems and log records name. It is the client's
// own if that has 1 to 128 visible ASCII characters, and otherwise a new one.
func RequestID(h http.Header) string {
	given := h.Get(HeaderRequestID)
	invisible := func(c rune) bool { return c <= ' ' || c >= 0x7f }
	if given == "" || len(given) > maxRequestID || strings.ContainsFunc(given, invisible) {
		return NewRequestID()
	}
	return given
}

func NewRequestID() string {
	return strconv.FormatUint(rand.Uint64()|1<<63, 16) // always 16 digits
}
