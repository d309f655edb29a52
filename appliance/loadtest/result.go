package loadtest

import (
	"bufio"
	"io"
	"math"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

type Result struct {
	Mode        string            `json:"mode"` // "open loop" or "closed loop"
	TargetRate  float64           `json:"target_rate,omitempty"`
	Connections int               `json:"connections"`
	Seconds     float64           `json:"seconds"` // from the start to the last answer
	Sent        uint64            `json:"sent"`
	OK          uint64            `json:"ok"`       // answers with a status of 2xx
	Codes       map[int]uint64    `json:"codes"`    // number of answers by status
	Refused     map[string]uint64 `json:"rejected"` // number of answers by the code of their problem
	Errors      map[string]uint64 `json:"errors"`
	Unsent      uint64            `json:"unsent"` // messages that were due, but no connection was free before the end
	Reconnects  uint64            `json:"reconnects"`
	Throughput  float64           `json:"throughput"` // answers 2xx per second
	Latency     Summary           `json:"latency"`    // of answers 2xx, from the moment the message was due
}

type Summary struct {
	Mean float64 `json:"mean_ms"`
	P50  float64 `json:"p50_ms"`
	P90  float64 `json:"p90_ms"`
	P99  float64 `json:"p99_ms"`
	P999 float64 `json:"p99.9_ms"`
	Max  float64 `json:"max_ms"`
}

// These are the keys of Result.Errors. They say what happened instead of an answer.
const (
	errConnect   = "connect"   // no connection could be made; nothing was sent
	errClosed    = "closed"    // the connection ended after the message was sent
	errTimeout   = "timeout"   // no answer within Timeout
	errNoHTTP    = "malformed" // the answer was not HTTP
	errCancelled = "stopped"   // Run was canceled while an answer was awaited
)

const maxLatency = 10 * time.Minute // longer latencies are counted as this one

type record struct {
	mu      sync.Mutex // guards the fields below
	result  Result
	latency *hdrhistogram.Histogram // of answers 2xx, in µs
	connect error                   // the first error in making a connection
	last    time.Time               // the time of the last answer
	acked   *bufio.Writer
}

func newRecord(c Config) *record {
	r := &record{latency: hdrhistogram.New(1, maxLatency.Microseconds(), 3), acked: bufio.NewWriterSize(io.Discard, 64<<10),
		result: Result{Mode: "open loop", TargetRate: c.Rate, Connections: c.Connections,
			Codes: map[int]uint64{}, Refused: map[string]uint64{}, Errors: map[string]uint64{}}}
	if c.Rate == 0 {
		r.result.Mode = "closed loop"
	}
	if c.Acked != nil {
		r.acked.Reset(c.Acked)
	}
	return r
}

func (s *record) answered(a answer, ref string, i uint64, due, now time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.result.Sent++
	s.result.Codes[a.code]++
	s.last = now
	if a.refused != "" {
		s.result.Refused[a.refused]++
	}
	if a.code/100 == 2 {
		s.result.OK++
		_ = s.latency.RecordValue(min(max(now.Sub(due), 0), maxLatency).Microseconds()) // the value is always in range
		if a.id != "" {
			var line [128]byte
			text := appendNumber(append(append(append(line[:0], a.id...), ' '), ref...), i)
			_, _ = s.acked.Write(append(text, '\n')) // Flush returns the error
		}
	}
}

func (s *record) failed(kind string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.result.Errors[kind]++
	if kind != errConnect {
		s.result.Sent++
	} else if s.connect == nil {
		s.connect = err
	}
}

func (s *record) counts() (sent, ok uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.result.Sent, s.result.OK
}

func (s *record) end(start time.Time, due uint64) Result {
	r, h := s.result, s.latency
	at := func(percentile float64) float64 { return float64(h.ValueAtPercentile(percentile)) / 1000 }
	r.Latency = Summary{Mean: math.Round(h.Mean()) / 1000, P50: at(50), P90: at(90), P99: at(99), P999: at(99.9), Max: at(100)}
	if seconds := s.last.Sub(start).Seconds(); seconds > 0 {
		r.Seconds, r.Throughput = math.Round(seconds*1000)/1000, math.Round(float64(r.OK)/seconds*10)/10
	}
	if tried := r.Sent + r.Errors[errConnect]; due > tried {
		r.Unsent = due - tried
	}
	return r
}
