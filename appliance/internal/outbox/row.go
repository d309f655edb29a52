package outbox

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"strconv"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/payload"
	"forebay/wal/message"
)

// row is a pending row of the outbox table.
type row struct {
	ID      string
	Message string
	// CreatedAt and ReadAt are in Unix seconds. Both come from the database's clock, so the row's
	// age does not depend on the clock of the poller's machine. CreatedAt may be infinite, because
	// PostgreSQL allows infinite timestamps.
	CreatedAt, ReadAt float64
	Priority          message.Priority
}

// messageWithRemainingTTL returns the row's message with the elapsed time, in whole seconds,
// subtracted from ttl_seconds. Time is counted from the row's creation or from send_at, whichever
// is later. All other bytes are unchanged. If no time is left, the result is the message's
// fallback, or else an error that explains that the message has expired.
//
// A message without a valid ttl_seconds is returned unchanged. Forebay then applies its default TTL
// or rejects the message.
func (r row) messageWithRemainingTTL() ([]byte, error) {
	text := []byte(r.Message)
	ttlStart, ttlEnd := findJSONMember(text, "ttl_seconds")
	ttl, err := strconv.Atoi(r.Message[ttlStart:ttlEnd])
	if err != nil || ttl < 1 {
		return text, nil
	}

	dueAt := r.CreatedAt
	var schedule struct {
		SendAt string `json:"send_at"`
	}
	// Unmarshal fails if send_at is not a string. The error can be ignored, because Forebay rejects
	// such a message when the poller submits it.
	_ = json.Unmarshal(text, &schedule, message.PayloadJSONOptions)
	if sendAt, ok := payload.ParseTime(schedule.SendAt); ok {
		dueAt = max(dueAt, float64(sendAt.UnixMilli())/1000)
	}

	age := math.Floor(max(r.ReadAt-dueAt, 0))
	if age >= float64(ttl) {
		if r.Message, r.CreatedAt = extractFallback(text), dueAt+float64(ttl); r.Message != "" {
			return r.messageWithRemainingTTL()
		}
		return nil, fmt.Errorf("the message has waited in the outbox for %.0f seconds, "+
			"but its ttl_seconds is %d (expired)", age, ttl)
	}

	remainingTTL := []byte(strconv.Itoa(ttl - int(age)))
	return slices.Concat(text[:ttlStart], remainingTTL, text[ttlEnd:]), nil
}

// extractFallback returns the fallback of a message as a message of its own, or "" if it has none.
func extractFallback(first []byte) string {
	start, end := findJSONMember(first, "fallback")
	if start == end || first[start] != '{' {
		return ""
	}
	text := []byte("{")
	for _, name := range payload.FieldsInheritedByFallback {
		if start, end := findJSONMember(first, name); start < end {
			text = fmt.Appendf(text, "%q:%s,", name, first[start:end])
		}
	}
	return string(append(text, first[start+1:end]...))
}

// findJSONMember returns the byte range of the named member's value in a JSON object. The range is
// empty if the object has no such member, or if a syntax error occurs before the end of that value.
func findJSONMember(object []byte, name string) (start, end int) {
	decoder := jsontext.NewDecoder(bytes.NewBuffer(object), message.PayloadJSONOptions)
	if token, err := decoder.ReadToken(); err != nil || token.Kind() != '{' {
		return 0, 0
	}
	for {
		token, err := decoder.ReadToken()
		if err != nil || token.Kind() != '"' {
			return 0, 0
		}
		found := token.String() == name
		value, err := decoder.ReadValue()
		if err != nil {
			return 0, 0
		}
		if found {
			end = int(decoder.InputOffset())
			return end - len(value), end
		}
	}
}
