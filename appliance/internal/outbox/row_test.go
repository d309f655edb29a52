package outbox

import (
	"math"
	"strings"
	"testing"
	"time"
)

func TestTTLCountsFromCreationOrSendTime(t *testing.T) {
	now := float64(time.Date(2026, time.June, 10, 10, 0, 0, 0, time.UTC).Unix())
	const expired = "expired"
	for _, c := range []struct {
		ageSeconds    float64
		message, want string // an empty want means that the message is unchanged
	}{
		{0.9, `{"ttl_seconds":1}`, ""},
		{1, `{"ttl_seconds":1}`, expired},
		{299.9, `{ "payload": {"ttl_seconds": 5}, "ttl_seconds" : 300 }`,
			`{ "payload": {"ttl_seconds": 5}, "ttl_seconds" : 1 }`},
		{100, `{"ttl\u005fseconds":300}`, `{"ttl\u005fseconds":200}`},
		{-100, `{"ttl_seconds":300}`, ""},
		{math.Inf(1), `{"ttl_seconds":300}`, expired},
		{math.Inf(-1), `{"ttl_seconds":300}`, ""},
		{9000, `{"ttl_seconds":300,"send_at":"2026-06-10T11:00:00Z"}`, ""},
		{9000, `{"ttl_seconds":300,"send_at":"2026-06-10T09:59:00Z"}`,
			`{"ttl_seconds":240,"send_at":"2026-06-10T09:59:00Z"}`},
		{9000, `{"ttl_seconds":300,"send_at":"2026-06-10T09:55:00Z"}`, expired},
		{10, `{"ttl_seconds":300,"send_at":"2020-01-01T00:00:00Z"}`,
			`{"ttl_seconds":290,"send_at":"2020-01-01T00:00:00Z"}`},
		{9000, `{"payload":{"a":1,"a":2},"ttl_seconds":300}`, expired},
		{9000, `{"payload":"\ud83d","ttl_seconds":300}`, expired},
		{9000, `{"ttl_seconds":300,"payload":{"a":1,"a":"\ud83d"},"send_at":"2026-06-10T11:00:00Z"}`, ""},
		{10, `{"fallback":{"ttl_seconds":60},"ttl_seconds":30}`, `{"fallback":{"ttl_seconds":60},"ttl_seconds":20}`},
		{40, `{"to":"a","client_ref":"r","ttl_seconds":30,"fallback": {"to":"b","ttl_seconds":60}}`,
			`{"client_ref":"r","to":"b","ttl_seconds":50}`},
		{90, `{"ttl_seconds":30,"fallback":{"ttl_seconds":60}}`, expired},
		{40, `{"ttl_seconds":30,"fallback":null}`, expired},
		{9000, `{"metadata":{"ttl_seconds":"5"}}`, ""},
		{9000, `{"ttl_seconds":null}`, ""},
		{9000, `{"ttl_seconds":0}`, ""},
		{9000, `{"ttl_seconds":"5"}`, ""},
		{9000, `["ttl_seconds",5]`, ""},
	} {
		text, err := row{Message: c.message, CreatedAt: now - c.ageSeconds, ReadAt: now}.messageWithRemainingTTL()
		got := string(text)
		switch {
		case err != nil && strings.Contains(err.Error(), expired):
			got = expired
		case got == c.message:
			got = ""
		}
		if got != c.want {
			t.Errorf("%s after %v s: got %q (%v), want %q", c.message, c.ageSeconds, got, err, c.want)
		}
	}
}
