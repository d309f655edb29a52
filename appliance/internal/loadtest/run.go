// Package loadtest sends messages to a Forebay node and measures the responses. It is used by
// `forebay bench`, the benchmarks and the crash tests.
//
// With a target rate (open loop), message i is due at start + i/rate regardless of how the server
// behaves, and any free connection takes the next message. Latency is measured from when the
// message was due, so a stall affects every message that was due during it, as it would for real
// clients. A message that was due before the end but never got a connection counts as unsent.
//
// Without a rate (closed loop), each connection sends its next message as soon as it has the
// previous response. This finds the maximum throughput, but the latencies mean little.
//
// The generator often shares a machine with the node under test, so it is kept cheap: each
// connection is one goroutine with a small buffer, requests are precomputed, and only the necessary
// parts of a response are parsed. (With net/http, the generator was 10% slower.) Requests are never
// retried; a message that got no response may still have been accepted.
package loadtest

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"math"
	"net"
	"net/url"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

type loadRunner struct {
	cfg              Config
	tlsConfig        *tls.Config // nil for plain HTTP
	addr             string      // host:port
	requestTemplates *requestTemplates
	resultRecorder   *resultRecorder

	workersReady   sync.WaitGroup // done once every worker has made its first connection attempt
	sendingStarted chan struct{}  // closed when sending begins, after startTime and endTime are set
	startTime      time.Time
	endTime        time.Time // zero if the run has no time limit and ends after Count messages
	nextIndex      atomic.Uint64
}

// Run sends the messages and returns the measurements, even if ctx is canceled early. Failures of
// individual messages are counted in the Result and are not returned as errors.
func Run(ctx context.Context, c Config) (Result, error) {
	if err := c.Validate(); err != nil {
		return Result{}, fmt.Errorf("validate load test: %w", err)
	}
	c = c.withDefaults()
	u, _ := url.Parse(c.URL) // Validate has already parsed the URL successfully
	r := &loadRunner{cfg: c, requestTemplates: newRequestTemplates(c, u), resultRecorder: newResultRecorder(c),
		sendingStarted: make(chan struct{})}
	if c.AppendRequest == nil {
		r.cfg.AppendRequest = r.requestTemplates.appendRequest
	}
	port := "80"
	if u.Scheme == "https" {
		r.tlsConfig, port = cmp.Or(c.TLS, &tls.Config{}).Clone(), "443"
		r.tlsConfig.ServerName = u.Hostname()
	}
	r.addr = net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var workers sync.WaitGroup
	r.workersReady.Add(c.Connections)
	// All connections stay open until the last response. Closing thousands of them earlier would
	// delay the last messages.
	conns := make([]connection, c.Connections)
	for i := range conns {
		defer conns[i].disconnect()
		workers.Go(func() { r.runWorker(ctx, &conns[i], i) })
	}
	r.workersReady.Wait()
	if r.resultRecorder.result.Errors[errorKindConnect] >= uint64(c.Connections) {
		// Every connection attempt failed. A single error is clearer than a table of error counts.
		cancel()
		workers.Wait()
		return Result{}, fmt.Errorf("connect to %s: %w; is Forebay running there?",
			r.addr, r.resultRecorder.firstConnectErr)
	}
	if c.OnStart != nil {
		c.OnStart()
	}
	r.startTime = time.Now()
	if c.Duration > 0 {
		r.endTime = r.startTime.Add(c.Duration)
	}
	close(r.sendingStarted)
	var progressReporter sync.WaitGroup
	if c.OnProgress != nil {
		progressReporter.Go(func() { r.reportProgress(ctx) })
	}
	workers.Wait()
	cancel()
	progressReporter.Wait()
	result := r.resultRecorder.buildResult(r.startTime, r.dueRequestCount(time.Now()))
	if err := r.resultRecorder.ackLog.Flush(); err != nil {
		return result, fmt.Errorf("write acknowledged ids: %w", err)
	}
	return result, nil
}

func (r *loadRunner) reportProgress(ctx context.Context) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			r.cfg.OnProgress(r.resultRecorder.sentAndOKCounts())
		case <-ctx.Done():
			return
		}
	}
}

// nextMessage returns the number of the next message and the time at which to send it. That time is
// zero if there is no target rate. ok is false if no messages are left.
func (r *loadRunner) nextMessage() (i uint64, dueAt time.Time, ok bool) {
	i = r.nextIndex.Add(1) - 1
	if r.cfg.MessageCount > 0 && i >= r.cfg.MessageCount {
		return i, dueAt, false
	}
	if r.cfg.MessagesPerSecond == 0 {
		return i, dueAt, true
	}
	seconds := float64(i) / r.cfg.MessagesPerSecond
	dueAt = r.startTime.Add(time.Duration(seconds * float64(time.Second)))
	return i, dueAt, r.endTime.IsZero() || dueAt.Before(r.endTime)
}

func (r *loadRunner) isPastEndTime(now time.Time) bool {
	return !r.endTime.IsZero() && !now.Before(r.endTime)
}

func (r *loadRunner) dueRequestCount(now time.Time) uint64 {
	if r.isPastEndTime(now) {
		now = r.endTime
	}
	n := uint64(math.Ceil(now.Sub(r.startTime).Seconds() * r.cfg.MessagesPerSecond))
	if r.cfg.MessageCount > 0 {
		n = min(n, r.cfg.MessageCount)
	}
	return n
}

type connection struct {
	net.Conn // nil while there is no connection
	reader   *bufio.Reader
	request  []byte
	timer    *time.Timer
	// stopWatchingContext unregisters the context.AfterFunc that interrupts I/O when the context is
	// canceled.
	stopWatchingContext func() bool
}

func (c *connection) sleep(ctx context.Context, d time.Duration) {
	c.timer.Reset(d)
	select {
	case <-c.timer.C:
	case <-ctx.Done():
	}
}

const (
	// Delay between initial connections, so that they are not all opened simultaneously.
	connectInterval = 200 * time.Microsecond
	// Delay after a failed attempt, to avoid hammering a server that is down.
	reconnectDelay = 100 * time.Millisecond
)

func (r *loadRunner) runWorker(ctx context.Context, c *connection, workerIndex int) {
	c.reader, c.timer = bufio.NewReaderSize(nil, readBufferSize), time.NewTimer(0)
	c.request = r.cfg.AppendRequest(nil, 0)
	c.sleep(ctx, connectInterval*time.Duration(workerIndex))
	r.connect(ctx, c) // If connecting fails, the error is counted, and the loop below tries again.
	r.workersReady.Done()
	select {
	case <-r.sendingStarted:
	case <-ctx.Done():
		return
	}
	for {
		i, dueAt, ok := r.nextMessage()
		if !ok {
			return
		}
		wait := time.Until(dueAt)
		if wait > 0 {
			c.sleep(ctx, wait)
		}
		now := time.Now()
		// Stop at the end of the run. A worker that was already waiting for the message's scheduled
		// time still sends the message, even if it wakes up after the end.
		if ctx.Err() != nil || wait <= 0 && r.isPastEndTime(now) {
			return
		}
		if dueAt.IsZero() {
			dueAt = now
		}
		if c.Conn == nil {
			if !r.connect(ctx, c) {
				c.sleep(ctx, reconnectDelay)
				continue
			}
			r.resultRecorder.mu.Lock()
			r.resultRecorder.result.Reconnects++
			r.resultRecorder.mu.Unlock()
		}
		c.request = r.cfg.AppendRequest(c.request[:0], i)
		r.send(ctx, c, i, dueAt)
	}
}

func (r *loadRunner) send(ctx context.Context, c *connection, i uint64, dueAt time.Time) {
	_ = c.SetDeadline(time.Now().Add(r.cfg.Timeout)) // if this fails, the write fails, too
	if ctx.Err() != nil {
		// The run was canceled. Cancellation interrupts I/O by setting a deadline in the past, but
		// SetDeadline above may have overwritten that deadline. Return now, because the write and
		// read below could otherwise block.
		return
	}
	_, err := c.Write(c.request)
	// Read the response even after a failed write: a server that rejects a request early sends its
	// response and then closes the connection.
	resp, readErr := readResponse(c.reader, r.cfg.AckLog != nil)
	if err == nil || readErr == nil {
		err = readErr
	}
	if err == nil {
		r.resultRecorder.recordResponse(resp, r.requestTemplates.clientRefPrefix, i, dueAt, time.Now())
	} else {
		r.resultRecorder.recordError(errorKind(ctx, err), err)
	}
	if err != nil || resp.connectionClose {
		c.disconnect()
	}
}

func errorKind(ctx context.Context, err error) string {
	switch {
	case ctx.Err() != nil:
		return errorKindCanceled
	case errors.Is(err, os.ErrDeadlineExceeded):
		return errorKindTimeout
	case errors.Is(err, errMalformedResponse):
		return errorKindMalformed
	}
	return errorKindClosed
}

func (r *loadRunner) connect(ctx context.Context, c *connection) bool {
	dialCtx, cancel := context.WithTimeout(ctx, r.cfg.Timeout)
	defer cancel()
	conn, err := r.cfg.Dial(dialCtx, "tcp", r.addr)
	if err == nil && r.tlsConfig != nil {
		tlsConn := tls.Client(conn, r.tlsConfig)
		if err = tlsConn.HandshakeContext(dialCtx); err != nil {
			conn.Close()
		}
		conn = tlsConn
	}
	if err != nil {
		if ctx.Err() == nil {
			r.resultRecorder.recordError(errorKindConnect, err)
		}
		return false
	}
	c.Conn = conn
	c.reader.Reset(conn)
	// Interrupt any blocked read when ctx is canceled.
	c.stopWatchingContext = context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	return true
}

func (c *connection) disconnect() {
	if c.Conn != nil {
		c.stopWatchingContext()
		c.Close()
		c.Conn = nil
	}
}
