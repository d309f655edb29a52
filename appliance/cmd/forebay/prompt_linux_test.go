package main

import (
	"context"
	"fmt"
	"os"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// openPseudoTerminal returns both ends of a new pseudoterminal. Text that is written to keyboard
// can be read from terminal.
func openPseudoTerminal(t *testing.T) (keyboard, terminal *os.File) {
	t.Helper()
	check := func(err error) {
		if err != nil {
			t.Fatalf("open a pseudoterminal: %v", err)
		}
	}
	keyboard, err := os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	check(err)
	t.Cleanup(func() { keyboard.Close() })
	check(unix.IoctlSetPointerInt(int(keyboard.Fd()), unix.TIOCSPTLCK, 0))
	number, err := unix.IoctlGetInt(int(keyboard.Fd()), unix.TIOCGPTN)
	check(err)
	terminal, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	check(err)
	t.Cleanup(func() { terminal.Close() })
	return keyboard, terminal
}

func TestPromptProceedsOnlyAfterYes(t *testing.T) {
	const endOfFile, interrupt = "\x04", ""
	for reply, wantConfirmed := range map[string]bool{
		"y\n": true, " YES \n": true,
		"\n": false, "n\n": false, "yesterday\n": false, endOfFile: false, interrupt: false,
	} {
		keyboard, terminal := openPseudoTerminal(t)
		if _, err := keyboard.WriteString(reply); err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(t.Context())
		if reply == interrupt {
			cancel()
		}
		var stderr strings.Builder
		err := (&app{stdin: terminal, stderr: &stderr}).confirm(ctx, "7 messages are lost.")
		cancel()
		if (err == nil) != wantConfirmed || stderr.String() != "7 messages are lost.\nProceed? [y/N] " {
			t.Errorf("reply %q: got error %v and output %q", reply, err, stderr.String())
		}
	}
}
