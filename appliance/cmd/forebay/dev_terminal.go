package main

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"forebay/sink/channel/simulated"
	"forebay/wal/message"
)

const (
	maxPrintedPerSecond  = 20 // more messages than this are a flood
	maxPrintedCharacters = 1000
)

// devTerminal prints what recipients would get in development mode. In a flood, it prints only a
// count each second, until a second has no more than maxPrintedPerSecond messages.
type devTerminal struct {
	out *logQueue // so that a delivery never waits for the output

	mu        sync.Mutex
	isFlooded bool
	total     int            // the messages of the current second
	omitted   map[string]int // those that were not printed, by channel
}

// startDevTerminal returns a terminal that writes to out. stop prints what is still to be printed.
func startDevTerminal(out io.Writer) (t *devTerminal, stop func()) {
	t = &devTerminal{out: newLogQueue(out), omitted: map[string]int{}}
	ticker, stopped := time.NewTicker(time.Second), make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-ticker.C:
				t.endSecond()
			case <-stopped:
				return
			}
		}
	})
	return t, func() {
		close(stopped)
		wg.Wait()
		t.endSecond()
		t.out.close()
	}
}

func (t *devTerminal) endSecond() {
	t.mu.Lock()
	defer t.mu.Unlock()
	var counts []string
	for _, channel := range slices.Sorted(maps.Keys(t.omitted)) {
		counts = append(counts, fmt.Sprint(t.omitted[channel], " ", channel))
	}
	if counts != nil {
		t.printLines("too many messages to print: " + strings.Join(counts, ", "))
	}
	t.isFlooded, t.total = t.total > maxPrintedPerSecond, 0
	clear(t.omitted)
}

// printMessage prints the lines about one message, or counts the message in a flood.
func (t *devTerminal) printMessage(channel message.Channel, lines ...string) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.total++; t.isFlooded || t.total > maxPrintedPerSecond {
		t.omitted[channel.String()]++
		return
	}
	t.printLines(lines...)
}

// printSimulatedAttempt prints m's text if the attempt has succeeded, and otherwise errorCode.
func (t *devTerminal) printSimulatedAttempt(m *message.Message, errorCode string) {
	result := "failed: " + errorCode
	if errorCode == "" {
		result = "captured: " + shorten(simulated.Text(m))
	}
	text := fmt.Sprintf("%s to %s %s", m.Channel, m.To, result)
	t.printMessage(m.Channel, strings.Split(text, "\n")...)
}

func (t *devTerminal) printLines(lines ...string) {
	var b strings.Builder
	prefix := time.Now().Format(time.TimeOnly)
	for _, line := range lines {
		fmt.Fprintf(&b, "%-*s %s\n", len(time.TimeOnly), prefix, escapeLine(line))
		prefix = ""
	}
	fmt.Fprint(t.out, b.String())
}

func shorten(text string) string {
	if utf8.RuneCountInString(text) <= maxPrintedCharacters {
		return text
	}
	return fmt.Sprintf("%.*s…", maxPrintedCharacters, text)
}

// escapeLine makes a sender's text safe for a terminal. It replaces each run of white space with
// one space, and writes invisible characters as Go does, such as \x1b.
func escapeLine(text string) string {
	var b strings.Builder
	for _, r := range strings.Join(strings.Fields(text), " ") {
		if isVisible(r) {
			b.WriteRune(r)
		} else {
			b.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}
	return b.String()
}
