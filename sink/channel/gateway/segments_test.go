package gateway

import (
	"strings"
	"testing"

	"forebay/wal/message"
)

// The sizes are those of https://www.twilio.com/docs/glossary/what-sms-character-limit.
func TestTwiliosRateCountsSegments(t *testing.T) {
	const local, tollFree, accounts, german = "+15017122661", "+18005550100", "", "+4915112345678"
	repeat := strings.Repeat
	for _, c := range []struct {
		from, to, text string
		want           int
	}{
		{local, local, "", 1},
		{local, local, repeat("ü", 160), 1},
		{local, local, repeat("a", 161), 2},
		{local, local, repeat("a", 306), 2},
		{local, local, repeat("a", 307), 3},
		{local, local, repeat("€", 80), 1},
		{local, local, repeat("€", 81), 2},
		{local, local, repeat("a", 152) + "€" + repeat("a", 152), 3},
		{local, local, repeat("ж", 70), 1},
		{local, local, repeat("a", 35) + "`" + repeat("a", 35), 2},
		{local, local, repeat("ж", 134), 2},
		{local, local, repeat("ж", 135), 3},
		{local, local, repeat("🌷", 35), 1},
		{local, local, repeat("🌷", 67), 3},
		{local, local, repeat("a", 1600), 11},
		{local, local, repeat("a", 1601), 1},
		{tollFree, local, repeat("a", 160), 1},
		{tollFree, local, repeat("a", 305), 3},
		{tollFree, local, repeat("ж", 133), 3},
		{tollFree, german, repeat("a", 305), 2},
		{accounts, local, repeat("a", 305), 3},
	} {
		s := Settings{Preset: "twilio", From: c.from}
		channel := Channel{settings: s, mayBeTollFree: s.mayBeTollFree()}
		m := &message.Message{To: c.to, Body: c.text}
		if got := channel.RateCost(m); got != c.want {
			t.Errorf("%d bytes of %.9q from %q to %s: got %d, want %d", len(c.text), c.text, c.from, c.to, got, c.want)
		}
		channel.settings.Preset = "vonage"
		if got := channel.RateCost(m); got != 1 {
			t.Errorf("a request to another vendor costs %d", got)
		}
	}
}
