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

// newLogger returns the server's logger, which writes to q. Calling configure changes the level and
// format of that logger and of all loggers derived from it.
func newLogger(q *logQueue) (logger *slog.Logger, configure func(config.Log)) {
	// There is one handler per log format. The handler for the format that is not in use is
	// disabled by setting its level to math.MaxInt.
	jsonLevel, textLevel := new(slog.LevelVar), new(slog.LevelVar)
	loggerFor := func(w io.Writer) *slog.Logger {
		return slog.New(slog.NewMultiHandler(
			slog.NewJSONHandler(w, &slog.HandlerOptions{Level: jsonLevel}),
			slog.NewTextHandler(w, &slog.HandlerOptions{Level: textLevel})))
	}
	textLevel.Set(math.MaxInt)
	q.unqueuedLogger.Store(loggerFor(q.out))
	return loggerFor(q), func(c config.Log) {
		activeLevel, inactiveLevel := jsonLevel, textLevel
		if c.Format == "text" {
			activeLevel, inactiveLevel = textLevel, jsonLevel
		}
		// The level was validated with the configuration.
		_ = activeLevel.UnmarshalText([]byte(c.Level))
		inactiveLevel.Set(math.MaxInt)
	}
}

const (
	logQueueSize = 10_000 // maximum number of log lines buffered while the output is blocked
	// logFlushTimeout is how long to wait at exit for the buffered lines to be written.
	logFlushTimeout = 2 * time.Second
)

// logQueue is a non-blocking writer for log output. The process that reads the output may be slow,
// hung or gone, and the server must never wait for it. When the queue is full, lines are dropped,
// and a later warning reports how many.
type logQueue struct {
	out              io.Writer
	unqueuedLogger   atomic.Pointer[slog.Logger] // bypasses the queue to report dropped lines
	droppedLineCount atomic.Uint64               // total number of dropped lines
	lines            chan []byte                 // log lines to write; a nil line makes run return
	done             chan struct{}               // closed when run returns
}

func newLogQueue(out io.Writer) *logQueue {
	q := &logQueue{out: out, lines: make(chan []byte, logQueueSize), done: make(chan struct{})}
	// q.close normally stops this goroutine. If the goroutine is blocked writing to the output,
	// q.close returns and leaves it running.
	go q.run()
	return q
}

func (q *logQueue) Write(line []byte) (int, error) {
	select {
	case q.lines <- bytes.Clone(line):
	default:
		q.droppedLineCount.Add(1)
	}
	return len(line), nil
}

func (q *logQueue) run() {
	defer close(q.done)
	reportedDropCount := uint64(0)
	for line := <-q.lines; line != nil; line = <-q.lines {
		// Count the line as dropped if the write fails, for example because the reading process has
		// exited or the disk is full.
		if _, err := q.out.Write(line); err != nil {
			q.droppedLineCount.Add(1)
			continue
		}
		droppedLines, logger := q.droppedLineCount.Load(), q.unqueuedLogger.Load()
		if droppedLines > reportedDropCount && logger != nil {
			logger.Warn("dropped log lines because the output was blocked or failing",
				"lines", droppedLines-reportedDropCount)
			reportedDropCount = droppedLines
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
