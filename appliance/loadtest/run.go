// Package loadtest sends messages to an appliance and measures its answers. `forebay bench`, the
// benchmarks and the crash tests use it.
//
// With a rate (an open loop), message i is due at start + i/rate, whatever the appliance does, and
// any free connection takes the next message. Latency is measured from the moment the message was
// due. So a stall shows in every message that was due during the stall, as real clients would see
// it. A message that was due before the end but never got a connection counts as unsent.
//
// Without a rate (a closed loop), each connection sends its next message as soon as the last one is
// answered. This finds the highest throughput, but its latencies say little.
//
// The generator often shares a machine with the appliance that it measures. So each connection is
// one goroutine with a small buffer, requests are prepared before the start, and only the necessary
// part of an answer is read. (With net/http, the generator was a tenth slower.) Messages are never
// sent again; a message without an answer may have been accepted.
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

type run struct {
	cfg      Config
	tls      *tls.Config // nil if the API is called without TLS
	addr     string      // host:port
	requests *requests
	record   *record

	ready sync.WaitGroup // done when every connection has been tried once
	begin chan struct{}  // closed when the sending begins; start and end are set before that
	start time.Time
	end   time.Time // zero if only Count ends the run
	next  atomic.Uint64
}

// Run sends the messages and returns the measurements, also if ctx ends early. The Result counts
// errors of single messages.
func Run(ctx context.Context, c Config) (Result, error) {
	if err := c.Validate(); err != nil {
		return Result{}, fmt.Errorf("check load test: %w", err)
	}
	c = c.withDefaults()
	u, _ := url.Parse(c.URL) // Validate has parsed it without an error
	r := &run{cfg: c, requests: newRequests(c, u), record: newRecord(c), begin: make(chan struct{})}
	port := "80"
	if u.Scheme == "https" {
		r.tls, port = cmp.Or(c.TLS, &tls.Config{}).Clone(), "443"
		r.tls.ServerName = u.Hostname()
	}
	r.addr = net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), port))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var workers sync.WaitGroup
	r.ready.Add(c.Connections)
	for i := range c.Connections {
		workers.Go(func() { r.work(ctx, i) })
	}
	r.ready.Wait()
	if r.record.result.Errors[errConnect] >= uint64(c.Connections) {
		// Not one connection could be made. A single error says this better than a table full of
		// errors.
		cancel()
		workers.Wait()
		return Result{}, fmt.Errorf("connect to %s: %w; is the appliance running there?", r.addr, r.record.connect)
	}
	r.start = time.Now()
	if c.Duration > 0 {
		r.end = r.start.Add(c.Duration)
	}
	close(r.begin)
	var progress sync.WaitGroup
	if c.Progress != nil {
		progress.Go(func() { r.progress(ctx) })
	}
	workers.Wait()
	cancel()
	progress.Wait()
	result := r.record.end(r.start, r.scheduled(time.Now()))
	if err := r.record.acked.Flush(); err != nil {
		return result, fmt.Errorf("write acknowledged ids: %w", err)
	}
	return result, nil
}

func (r *run) progress(ctx context.Context) {
	tick := time.NewTicker(time.Second)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			r.cfg.Progress(r.record.counts())
		case <-ctx.Done():
			return
		}
	}
}

// take returns the number of the next message and the time when it is due, which is zero in a
// closed loop.
func (r *run) take() (i uint64, due time.Time, ok bool) {
	i = r.next.Add(1) - 1
	if r.cfg.Count > 0 && i >= r.cfg.Count {
		return i, due, false
	}
	if r.cfg.Rate == 0 {
		return i, due, true
	}
	due = r.start.Add(time.Duration(float64(i) / r.cfg.Rate * float64(time.Second)))
	return i, due, r.end.IsZero() || due.Before(r.end)
}

func (r *run) over(now time.Time) bool { return !r.end.IsZero() && !now.Before(r.end) }

func (r *run) scheduled(then time.Time) uint64 {
	if r.over(then) {
		then = r.end
	}
	n := uint64(math.Ceil(then.Sub(r.start).Seconds() * r.cfg.Rate))
	if r.cfg.Count > 0 {
		n = min(n, r.cfg.Count)
	}
	return n
}

type connection struct {
	net.Conn // nil while there is no connection
	reader   *bufio.Reader
	request  []byte
	timer    *time.Timer
	unwatch  func() bool // stops the function that waits for the end of the context
}

func (c *connection) wait(ctx context.Context, d time.Duration) {
	c.timer.Reset(d)
	select {
	case <-c.timer.C:
	case <-ctx.Done():
	}
}

const (
	rampStep     = 200 * time.Microsecond // between two connections, so that they are not all made at once
	connectAgain = 100 * time.Millisecond // after a failure, so that a server that is down is not hammered
)

func (r *run) work(ctx context.Context, number int) {
	c := connection{reader: bufio.NewReaderSize(nil, readBuffer), timer: time.NewTimer(0), request: r.requests.append(nil, 0)}
	defer c.hangUp()
	c.wait(ctx, rampStep*time.Duration(number))
	r.connect(ctx, &c) // a failure is counted, and the first message tries again
	r.ready.Done()
	select {
	case <-r.begin:
	case <-ctx.Done():
		return
	}
	for {
		i, due, ok := r.take()
		if !ok {
			return
		}
		wait := time.Until(due)
		if wait > 0 {
			c.wait(ctx, wait)
		}
		now := time.Now()
		// If the connection was free when the message was due, it sends, even if this goroutine
		// wakes up late.
		if ctx.Err() != nil || wait <= 0 && r.over(now) {
			return
		}
		if due.IsZero() {
			due = now
		}
		if c.Conn == nil {
			if !r.connect(ctx, &c) {
				c.wait(ctx, connectAgain)
				continue
			}
			r.record.mu.Lock()
			r.record.result.Reconnects++
			r.record.mu.Unlock()
		}
		c.request = r.requests.append(c.request[:0], i)
		r.send(ctx, &c, i, due)
	}
}

func (r *run) send(ctx context.Context, c *connection, i uint64, due time.Time) {
	_ = c.SetDeadline(time.Now().Add(r.cfg.Timeout)) // if this fails, the write fails, too
	if ctx.Err() != nil {
		return // the end of ctx had set a deadline in the past, which the new one may have replaced
	}
	_, err := c.Write(c.request)
	// An answer is read even after a failed write: a server that refuses a request early answers
	// and closes.
	a, readErr := readAnswer(c.reader, r.cfg.Acked != nil)
	if err == nil || readErr == nil {
		err = readErr
	}
	if err == nil {
		r.record.answered(a, r.requests.ref, i, due, time.Now())
	} else {
		r.record.failed(errorKind(ctx, err), err)
	}
	if err != nil || a.close {
		c.hangUp()
	}
}

func errorKind(ctx context.Context, err error) string {
	switch {
	case ctx.Err() != nil:
		return errCancelled
	case errors.Is(err, os.ErrDeadlineExceeded):
		return errTimeout
	case errors.Is(err, errMalformed):
		return errNoHTTP
	}
	return errClosed
}

func (r *run) connect(ctx context.Context, c *connection) bool {
	limited, cancel := context.WithTimeout(ctx, r.cfg.Timeout)
	defer cancel()
	conn, err := r.cfg.Dial(limited, "tcp", r.addr)
	if err == nil && r.tls != nil {
		secure := tls.Client(conn, r.tls)
		if err = secure.HandshakeContext(limited); err != nil {
			conn.Close()
		}
		conn = secure
	}
	if err != nil {
		if ctx.Err() == nil {
			r.record.failed(errConnect, err)
		}
		return false
	}
	c.Conn = conn
	c.reader.Reset(conn)
	// When ctx ends, a read that is in progress must end, too.
	c.unwatch = context.AfterFunc(ctx, func() { _ = conn.SetDeadline(time.Unix(1, 0)) })
	return true
}

func (c *connection) hangUp() {
	if c.Conn != nil {
		c.unwatch()
		c.Close()
		c.Conn = nil
	}
}
