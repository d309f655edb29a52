package main

import (
	"bytes"
	"io"
	"log/slog"
	"math"
	"sync/atomic"
	"time"

	"forebay/appliance/config"
)

// newLogger makes the appliance's logger, which writes to q. set changes the level and the format
// of all its lines from then on.
func newLogger(q *logQueue) (logger *slog.Logger, configure func(config.Log)) {
	jsonLevel, textLevel := new(slog.LevelVar), new(slog.LevelVar) // the level of the format that is not used is out of reach
	loggerFor := func(w io.Writer) *slog.Logger {
		return slog.New(slog.NewMultiHandler(
			slog.NewJSONHandler(w, &slog.HandlerOptions{Level: jsonLevel}), slog.NewTextHandler(w, &slog.HandlerOptions{Level: textLevel})))
	}
	textLevel.Set(math.MaxInt)
	q.directLogger.Store(loggerFor(q.out))
	return loggerFor(q), func(c config.Log) {
		used, unused := jsonLevel, textLevel
		if c.Format == "text" {
			used, unused = textLevel, jsonLevel
		}
		_ = used.UnmarshalText([]byte(c.Level)) // the configuration accepts only the names of levels
		unused.Set(math.MaxInt)
	}
}

const (
	logQueueSize    = 10_000          // number of lines that wait for a slow reader
	logFlushTimeout = 2 * time.Second // how long the end of the process waits until the last lines are read
)

// logQueue writes the lines of the log. Whoever reads them may be slow, hang or be gone: no part of
// the appliance waits for that. Lines for which there is no room are dropped, and a line says how
// many.
type logQueue struct {
	out          io.Writer
	directLogger atomic.Pointer[slog.Logger] // writes past the queue, for that line
	dropped      atomic.Uint64               // number of lines since the start
	lines        chan []byte                 // nil ends the queue
	done         chan struct{}               // closed when run has returned
}

func newLogQueue(out io.Writer) *logQueue {
	q := &logQueue{out: out, lines: make(chan []byte, logQueueSize), done: make(chan struct{})}
	go q.run() // until close, which does not wait for a reader that hangs
	return q
}

func (q *logQueue) Write(line []byte) (int, error) {
	select {
	case q.lines <- bytes.Clone(line):
	default:
		q.dropped.Add(1)
	}
	return len(line), nil
}

func (q *logQueue) run() {
	defer close(q.done)
	reported := uint64(0)
	for line := <-q.lines; line != nil; line = <-q.lines {
		if _, err := q.out.Write(line); err != nil { // the reader is gone, or the disk with the log is full
			q.dropped.Add(1)
			continue
		}
		if dropped, logger := q.dropped.Load(), q.directLogger.Load(); dropped > reported && logger != nil {
			logger.Warn("lines of this log were dropped, because nobody read them", "lines", dropped-reported)
			reported = dropped
		}
	}
}

func (q *logQueue) close() {
	timeout := time.After(logFlushTimeout)
	select {
	case q.lines <- nil:
	case <-timeout:
		return
	}
	select {
	case <-q.done:
	case <-timeout:
	}
}
