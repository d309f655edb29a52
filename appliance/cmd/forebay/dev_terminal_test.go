package main

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/wal/message"
)

// printInDevTerminal returns what a terminal prints until it is stopped after use.
func printInDevTerminal(use func(*devTerminal)) string {
	var out strings.Builder
	terminal, stop := startDevTerminal(&out)
	use(terminal)
	stop()
	return out.String()
}

func TestDevTerminalEscapesAndShortensText(t *testing.T) {
	for text, want := range map[string]string{
		"a\x1b[2J\u009b\u202e\a": `a\x1b[2J\u009b\u202e\a`,
		"one\r\n\ttwo 'Ü' 👩‍🔧":   "one\n         two 'Ü' 👩‍🔧",
		strings.Repeat("é", 1e4): strings.Repeat("é", maxPrintedCharacters) + "…",
	} {
		got := printInDevTerminal(func(terminal *devTerminal) {
			terminal.printSimulatedAttempt(&message.Message{Channel: message.ChannelSMS, To: "+0001", Body: text}, "")
		})
		if want = " sms to +0001 captured: " + want + "\n"; got[len(time.TimeOnly):] != want {
			t.Errorf("got %q, want the time and %q", got, want)
		}
	}
}

func TestDevTerminalPrintsOnlyCountsInFlood(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		out := printInDevTerminal(func(terminal *devTerminal) {
			time.Sleep(time.Second / 2)
			for _, pairs := range []int{10, 500, 500, 2, 1, 0, 11} {
				for range pairs {
					terminal.printMessage(message.ChannelWebhook, "m")
					terminal.printMessage(message.ChannelSMS, "m")
				}
				time.Sleep(time.Second)
			}
		})
		var got []string
		for line := range strings.Lines(out) {
			got = append(got, strings.TrimSpace(line[len(time.TimeOnly):]))
		}
		const count = "too many messages to print: "
		want := slices.Concat(slices.Repeat([]string{"m"}, 40),
			[]string{count + "490 sms, 490 webhook", count + "500 sms, 500 webhook", count + "2 sms, 2 webhook"},
			slices.Repeat([]string{"m"}, 22), []string{count + "1 sms, 1 webhook"})
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

type blockedWriter chan struct{}

func (w blockedWriter) Write(p []byte) (int, error) {
	<-w
	return len(p), nil
}

// Pressing Ctrl-S stops a terminal, and a test may never read the server's output.
func TestBlockedDevTerminalDoesNotStopDelivery(t *testing.T) {
	synctest.Test(t, func(*testing.T) {
		out := make(blockedWriter)
		terminal, stop := startDevTerminal(out)
		defer stop()
		defer close(out)
		terminal.printMessage(message.ChannelSMS, "m") // synctest reports a deadlock if this waits
	})
}
