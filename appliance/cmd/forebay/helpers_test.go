package main

import (
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestParseTime(t *testing.T) {
	for text, want := range map[string]time.Time{
		"2026-11-23T13:20:00Z": time.Date(2026, 11, 23, 13, 20, 0, 0, time.UTC),
		"2026-11-23":           time.Date(2026, 11, 23, 0, 0, 0, 0, time.Local),
	} {
		if got, err := parseTime(text); err != nil || got != want.UTC().Format(time.RFC3339Nano) {
			t.Errorf("%q: got %v, %v", text, got, err)
		}
	}
	got, err := parseTime("2d")
	if at, _ := time.Parse(time.RFC3339, got.(string)); err != nil || time.Since(at).Round(time.Hour) != 48*time.Hour {
		t.Errorf("2d: got %v, %v", got, err)
	}
}

// If the output of `status --watch` is too tall for the terminal, only the top lines are shown.
// Lines that are too wide are wrapped, not cut off.
func TestFitToTerminal(t *testing.T) {
	text := "health    ready\nwarning   disk, since noon: almost full\nnode      1\n"
	for size, want := range map[unix.Winsize]string{
		{}:                 text,
		{Col: 80, Row: 24}: "health    ready\nwarning   disk, since noon: almost full\nnode      1",
		{Col: 30, Row: 24}: "health    ready\nwarning   disk, since noon:\n          almost full\nnode      1",
		{Col: 30, Row: 2}:  "health    ready\nwarning   disk, since noon:",
		{Col: 12, Row: 4}:  "health\nready\nwarning\ndisk, since",
	} {
		if got := fitToTerminal(text, &size); got != want {
			t.Errorf("at %+v: %q, want %q", size, got, want)
		}
	}
}

func TestSanitizeText(t *testing.T) {
	if name := "علی\u200cرضا\u00a0👩\u200d💻"; sanitizeText(name) != name {
		t.Errorf("got %q, want %q", sanitizeText(name), name)
	}
	if got := sanitizeText("a\x1b[2J\tb\u202ec\n"); got != "a�[2J�b�c�" {
		t.Errorf("got %q", got)
	}
}

func TestTerminalGetsInvisibleCharactersThatScriptsNeed(t *testing.T) {
	const flagOfWales = "🏴\U000e0067\U000e0062\U000e0077\U000e006c\U000e0073\U000e007f"
	for _, text := range []string{"山田\u3000太郎", "שלום!\u200f", "C++\u200e", "\u061c١-٢", "ร้าน\u200bค้า", flagOfWales} {
		if got := sanitizeText(text); got != text {
			t.Errorf("got %+q, want %+q", got, text)
		}
	}
	// An embedding, an override or an isolate that is left open would reorder the rest of the row.
	for _, r := range "\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069\u2028\u2029\u009b" {
		if got := sanitizeText(string(r)); got != "�" {
			t.Errorf("%U: got %+q, want U+FFFD", r, got)
		}
	}
}

// Confirmation prompts must appear only on terminals. In particular, /dev/null must not count as a
// terminal, because it is the standard input of services and cron jobs.
func TestIsTerminal(t *testing.T) {
	for name, want := range map[string]bool{
		"/dev/ptmx": true, os.DevNull: false, "/dev/zero": false, "helpers_test.go": false,
	} {
		f, err := os.Open(name)
		if err != nil {
			t.Fatal(err)
		}
		if got := isTerminal(f); got != want {
			t.Errorf("%s: got %v, want %v", name, got, want)
		}
		if err := f.Close(); err != nil {
			t.Error(err)
		}
	}
}

func TestFormatSeconds(t *testing.T) {
	for s, want := range map[float64]string{0: "0s", .470281378: "470ms", 1.4: "1s", 90.2: "1m30s", 86400: "24h"} {
		if got := formatSeconds(s); got != want {
			t.Errorf("formatSeconds(%v) = %s, want %s", s, got, want)
		}
	}
}
