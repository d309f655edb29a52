package reports

import (
	"testing"

	"forebay/wal/message"
)

func TestMessageHookCountsAreBoundedAndKeepBusyMessages(t *testing.T) {
	var c messageHookCounts
	busy := messageHook{kind: hookUnsubscribe}
	const rounds = 10
	for round := range rounds {
		c.add(busy, "eve")
		for i := range maxCountedHooks / 2 {
			c.add(messageHook{id: message.ID{byte(round), byte(i), byte(i >> 8)}}, "ann")
		}
	}
	if got, want := c.get(busy), (hookCount{"eve", rounds}); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
	if got := len(c.newer) + len(c.older); got > 2*maxCountedHooks {
		t.Errorf("%d messages are remembered", got)
	}
}
