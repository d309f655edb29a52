//go:build system

package payload

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv/hostile"
	"forebay/wal/message"
)

// The time to decode untrusted JSON must be linear in the input size, no matter which field holds
// the bulk of the input.
func TestHostileBodiesDecodeInLinearTime(t *testing.T) {
	t.Parallel()
	rules := ValidationRules{EnabledChannels: NewChannelSet(message.Channels...)}
	decode := func(b []byte) {
		PeekPriority(b)
		Decode(b, new(message.Message), rules, time.Now())
	}
	hostile.CheckLinearTime(t, nil, decode)
	hostile.CheckLinearTime(t, func(text string) []byte {
		return []byte(`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"a","language":"en",` +
			`"components":` + text + `}}`)
	}, decode)
}
