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
	StatusCodes map[int]uint64    `json:"codes"`    // number of answers by status
	Rejected    map[string]uint64 `json:"rejected"` // number of answers by the code of their problem
	Errors      map[string]uint64 `json:"errors"`
	Unsent      uint64            `json:"unsent"` // messages that were due, but no connection was free before the end
	Reconnects  uint64            `json:"reconnects"`
	Throughput  float64           `json:"throughput"` // answers 2xx per second
	Latency     LatencySummary    `json:"latency"`    // of answers 2xx, from the moment the message was due
}

type LatencySummary struct {
	Mean float64 `json:"mean_ms"`
	P50  float64 `json:"p50_ms"`
	P90  float64 `json:"p90_ms"`
	P99  float64 `json:"p99_ms"`
	P999 float64 `json:"p99.9_ms"`
	Max  float64 `json:"max_ms"`
}

// These are the keys of Result.Errors. They say what happened instead of an answer.
const (
	errorKindConnect   = "connect"   // no connection could be made; nothing was sent
	errorKindClosed    = "closed"    // the connection ended after the message was sent
	errorKindTimeout   = "timeout"   // no answer within Timeout
	errorKindMalformed = "malformed" // the answer was not HTTP
	errorKindCanceled  = "stopped"   // Run was canceled while an answer was awaited
)

const maxLatency = 10 * time.Minute // longer latencies are counted as this one

type recorder struct {
	mu              sync.Mutex // guards the fields below
	result          Result
	latency         *hdrhistogram.Histogram // of answers 2xx, in µs
	firstConnectErr error                   // the first error in making a connection
	lastResponseAt  time.Time               // the time of the last answer
	ackLog          *bufio.Writer
}

func newRecorder(c Config) *recorder {
	r := &recorder{latency: hdrhistogram.New(1, maxLatency.Microseconds(), 3), ackLog: bufio.NewWriterSize(io.Discard, 64<<10),
		result: Result{Mode: "open loop", TargetRate: c.Rate, Connections: c.Connections,
			StatusCodes: map[int]uint64{}, Rejected: map[string]uint64{}, Errors: map[string]uint64{}}}
	if c.Rate == 0 {
		r.result.Mode = "closed loop"
	}
	if c.AckLog != nil {
		r.ackLog.Reset(c.AckLog)
	}
	return r
}

func (r *recorder) recordResponse(resp response, refPrefix string, i uint64, due, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Sent++
	r.result.StatusCodes[resp.statusCode]++
	r.lastResponseAt = now
	if resp.problemCode != "" {
		r.result.Rejected[resp.problemCode]++
	}
	if resp.statusCode/100 == 2 {
		r.result.OK++
		_ = r.latency.RecordValue(min(max(now.Sub(due), 0), maxLatency).Microseconds()) // the value is always in range
		if resp.id != "" {
			var line [128]byte
			text := appendPaddedNumber(append(append(append(line[:0], resp.id...), ' '), refPrefix...), i)
			_, _ = r.ackLog.Write(append(text, '\n')) // Flush returns the error
		}
	}
}

func (r *recorder) recordError(kind string, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Errors[kind]++
	if kind != errorKindConnect {
		r.result.Sent++
	} else if r.firstConnectErr == nil {
		r.firstConnectErr = err
	}
}

func (r *recorder) counts() (sent, ok uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.result.Sent, r.result.OK
}

func (r *recorder) finish(start time.Time, dueCount uint64) Result {
	result, h := r.result, r.latency
	percentileMillis := func(percentile float64) float64 { return float64(h.ValueAtPercentile(percentile)) / 1000 }
	result.Latency = LatencySummary{Mean: math.Round(h.Mean()) / 1000, P50: percentileMillis(50), P90: percentileMillis(90), P99: percentileMillis(99), P999: percentileMillis(99.9), Max: percentileMillis(100)}
	if seconds := r.lastResponseAt.Sub(start).Seconds(); seconds > 0 {
		result.Seconds, result.Throughput = math.Round(seconds*1000)/1000, math.Round(float64(result.OK)/seconds*10)/10
	}
	if attempted := result.Sent + result.Errors[errorKindConnect]; dueCount > attempted {
		result.Unsent = dueCount - attempted
	}
	return result
}
