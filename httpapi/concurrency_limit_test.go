package httpapi

import (
	"cmp"
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// concurrencyLimiter is a fake Limiter that limits only concurrent requests and grants all rate
// limit tokens. It counts the requests in flight. It also counts the granted tokens that have been
// neither charged nor refunded yet.
type concurrencyLimiter struct {
	limit  int
	window time.Duration // the rate limit window to report; one minute if zero

	mu       sync.Mutex // guards the fields below
	inFlight int
	// admittedCount is the total number of admitted requests.
	admittedCount  int
	reservedTokens int64 // rate limit tokens that are reserved, and not yet charged or refunded
}

func (l *concurrencyLimiter) Admit(context.Context, *Principal) (Permit, limiter.Decision) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.inFlight == l.limit {
		return &concurrencyPermit{limiter: l}, limiter.Decision{
			Reason: limiter.ReasonConcurrencyLimit, RetryAfter: time.Second,
		}
	}
	l.inFlight++
	l.admittedCount++
	return &concurrencyPermit{limiter: l}, limiter.Decision{}
}

func (l *concurrencyLimiter) Quota(*Principal) (limiter.Quota, bool) { return limiter.Quota{}, false }

func (l *concurrencyLimiter) usageCounts() (inFlight, admitted int, unsettledTokens int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.inFlight, l.admittedCount, l.reservedTokens
}

// concurrencyPermit is the Permit that a concurrencyLimiter gives to an admitted request.
type concurrencyPermit struct {
	limiter        *concurrencyLimiter
	acquiredTokens int64
}

func (p *concurrencyPermit) AcquireTokens(_ context.Context, n int64, _ limiter.HeadroomSet) (int64, limiter.Decision) {
	p.limiter.mu.Lock()
	defer p.limiter.mu.Unlock()
	p.limiter.reservedTokens += n
	p.acquiredTokens = n
	return n, limiter.Decision{}
}

func (p *concurrencyPermit) AcquireStorage(context.Context, int64, limiter.HeadroomSet) (decision limiter.Decision) {
	return decision
}
func (p *concurrencyPermit) ChargeOrRefundStorage(int64) {}

func (p *concurrencyPermit) ChargeOrRefundTokens(int64) {
	p.limiter.mu.Lock()
	defer p.limiter.mu.Unlock()
	p.limiter.reservedTokens -= p.acquiredTokens
	p.acquiredTokens = 0
}

func (p *concurrencyPermit) Limits() limiter.Limits { return limiter.Limits{} }

func (p *concurrencyPermit) Quota() limiter.Quota {
	window := cmp.Or(p.limiter.window, time.Minute)
	return limiter.Quota{Window: window, BucketRefillDuration: window}
}

func (p *concurrencyPermit) Release() {
	p.limiter.mu.Lock()
	defer p.limiter.mu.Unlock()
	p.limiter.inFlight--
}

// No matter how a batch request ends, the request releases its concurrency slot exactly once, and
// each of its rate limit tokens is either charged or refunded.
func TestBatchAlwaysReleasesConcurrencySlot(t *testing.T) {
	startBatch := func(t *testing.T, f *fixture, addr string) net.Conn {
		conn, _ := openBatch(t, addr)
		_ = sendChunk(conn, validMessage+"\n"+validMessage)
		eventually(t, "the first line is in the WAL", func() bool { return len(f.wal.allRecords()) > 0 })
		return conn
	}
	for name, endBatch := range map[string]func(t *testing.T, f *fixture, addr string){
		"client disconnects between lines": func(t *testing.T, f *fixture, addr string) {
			startBatch(t, f, addr).Close()
		},
		"client resets the connection": func(t *testing.T, f *fixture, addr string) {
			conn := startBatch(t, f, addr)
			if usesVirtualTime(t) {
				sim.NetworkOf(t).ResetConnections(sim.ClientHost)
			} else {
				_ = withoutTLS(conn).(*net.TCPConn).SetLinger(0)
			}
			withoutTLS(conn).Close()
		},
		"client disconnects during the WAL append": func(t *testing.T, f *fixture, addr string) {
			disconnected := make(chan struct{})
			f.wal.beforeAppend = func([]*message.Message) { <-disconnected }
			conn, _ := openBatch(t, addr)
			_ = sendChunk(conn, validMessage+"\n")
			eventually(t, "the line is being written", func() bool {
				_, _, unsettledTokens := f.concurrencyLimiter().usageCounts()
				return unsettledTokens > 0
			})
			conn.Close()
			close(disconnected)
		},
		"client stalls": func(t *testing.T, f *fixture, addr string) {
			startBatch(t, f, addr)
			time.Sleep(batchIOTimeout)
		},
		"malformed chunk": func(t *testing.T, f *fixture, addr string) {
			_, _ = io.WriteString(startBatch(t, f, addr), "zz\r\n")
		},
		"WAL panics": func(t *testing.T, f *fixture, addr string) {
			f.wal.beforeAppend = func([]*message.Message) { panic("boom") }
			conn, _ := openBatch(t, addr)
			_ = sendChunk(conn, validMessage+"\n")
		},
		"rejected for its media type": func(t *testing.T, _ *fixture, addr string) {
			resp := sendBatch(t, addr, strings.NewReader(validMessage), "Content-Type", "text/plain")
			if resp.StatusCode != http.StatusUnsupportedMediaType {
				t.Errorf("got %d", resp.StatusCode)
			}
		},
		"complete": func(t *testing.T, _ *fixture, addr string) {
			readBatchResults(t, sendBatch(t, addr, strings.NewReader(validMessage)).Body)
		},
	} {
		t.Run(name, func(t *testing.T) {
			run := runOnEventLoopAndNetHTTP
			if name == "client stalls" {
				run = runOnNetHTTP
			}
			run(t, func(t *testing.T) {
				f := newFixture(t, func(c *Config) { c.Limiter = &concurrencyLimiter{limit: 1} })
				addr := f.serve(t)
				endBatch(t, f, addr)
				eventually(t, "the slot is released and all tokens are settled", func() bool {
					inFlight, admittedCount, unsettledTokens := f.concurrencyLimiter().usageCounts()
					return inFlight == 0 && unsettledTokens == 0 &&
						(admittedCount == 1 || strings.HasPrefix(name, "rejected"))
				})
				f.wal.beforeAppend = nil
				resp := sendBatch(t, addr, strings.NewReader(validMessage))
				if lines := readBatchResults(t, resp.Body); resp.StatusCode != http.StatusOK || len(lines) != 1 ||
					lines[0].Status != "accepted" {
					t.Errorf("next batch: got %d %+v, want 200 and one accepted line", resp.StatusCode, lines)
				}
			})
		})
	}
	t.Run("slot is held while the batch is open", func(t *testing.T) {
		runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
			f := newFixture(t, func(c *Config) { c.Limiter = &concurrencyLimiter{limit: 1} })
			addr := f.serve(t)
			startBatch(t, f, addr)
			if resp := sendBatch(t, addr,
				strings.NewReader(validMessage)); resp.StatusCode != http.StatusTooManyRequests {
				t.Errorf("a second batch: got %d, want 429", resp.StatusCode)
			}
		})
	})
}

func (f *fixture) concurrencyLimiter() *concurrencyLimiter {
	return f.cfg.Limiter.(*concurrencyLimiter)
}

// If the WAL append of a single message panics, the request still releases its concurrency slot and
// leaves no rate limit tokens reserved.
func TestPanicReleasesConcurrencySlot(t *testing.T) {
	for name, panics := range map[string]bool{"WAL panics": true, "complete": false} {
		t.Run(name, func(t *testing.T) {
			runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
				fakeLimiter := &concurrencyLimiter{limit: 1}
				f := newFixture(t, func(c *Config) { c.Limiter = fakeLimiter })
				f.wal.submitsSynchronously = true
				reachedWAL := false
				f.wal.beforeAppend = func([]*message.Message) {
					if _, _, unsettledTokens := fakeLimiter.usageCounts(); unsettledTokens == 1 {
						reachedWAL = true
					}
					if panics {
						panic("boom")
					}
				}
				rec := f.do("POST", "/v1/messages", validMessage)
				inFlight, _, unsettledTokens := fakeLimiter.usageCounts()
				if inFlight != 0 || unsettledTokens != 0 || !reachedWAL ||
					(rec.Code == http.StatusServiceUnavailable) != panics {
					t.Errorf("got status %d, %d requests in flight and %d unsettled tokens, want none of either; "+
						"WAL reached: %v", rec.Code, inFlight, unsettledTokens, reachedWAL)
				}
			})
		})
	}
}
