//go:build system

package payload

import (
	"testing"
	"time"

	"forebay/sink/sinktest/hostile"
	"forebay/wal/message"
)

// TestHostileBodies: a client's JSON costs time by its length alone, whatever field it stands in.
func TestHostileBodies(t *testing.T) {
	t.Parallel()
	all := Rules{EnabledChannels: NewChannelSet(message.Channels...)}
	read := func(b []byte) {
		PeekPriority(b)
		Decode(b, new(message.Message), all, time.Now())
	}
	hostile.CheckLinearTime(t, nil, read)
	hostile.CheckLinearTime(t, func(text string) []byte {
		return []byte(`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"a","language":"en","components":` + text + `}}`)
	}, read)
}
