package main

import (
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func TestMoment(t *testing.T) {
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

func TestReachable(t *testing.T) {
	for in, want := range map[string]string{":8080": "127.0.0.1:8080", "0.0.0.0:1": "127.0.0.1:1", "[::]:1": "127.0.0.1:1", "10.0.0.1:1": "10.0.0.1:1"} {
		if got := dialAddress(in); got != want {
			t.Errorf("reachable(%q) = %s, want %s", in, got, want)
		}
	}
}

// TestFit: a watch on a small terminal keeps its top, and all of it can be read.
func TestFit(t *testing.T) {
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

func TestVisible(t *testing.T) {
	if got := sanitizeText("a\x1b[2J\tb\u202ec\n"); got != "a�[2J�b�c�" {
		t.Errorf("got %q", got)
	}
}

// TestIsTerminal: a question is asked where somebody can answer it, and not of a
// service or a cron job, whose standard input is /dev/null.
func TestIsTerminal(t *testing.T) {
	for name, want := range map[string]bool{"/dev/ptmx": true, os.DevNull: false, "/dev/zero": false, "units_test.go": false} {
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

func TestSeconds(t *testing.T) {
	for s, want := range map[float64]string{0: "0s", .470281378: "470ms", 1.4: "1s", 90.2: "1m30s", 86400: "24h"} {
		if got := formatSeconds(s); got != want {
			t.Errorf("seconds(%v) = %s, want %s", s, got, want)
		}
	}
}
