package loadtest

import (
	"bufio"
	"io"
	"math"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

// Result holds the measurements of a load test.
type Result struct {
	Mode        string  `json:"mode"` // "open loop" or "closed loop"
	TargetRate  float64 `json:"target_rate,omitempty"`
	Connections int     `json:"connections"`
	// Seconds is the time from the start of the load test to the last response.
	Seconds     float64        `json:"seconds"`
	SentCount   uint64         `json:"sent"`
	OK          uint64         `json:"ok"`    // number of 2xx responses
	StatusCodes map[int]uint64 `json:"codes"` // number of responses by HTTP status
	// Number of error responses by problem code.
	RejectionsByCode map[string]uint64 `json:"rejected"`
	Errors           map[string]uint64 `json:"errors"`
	// UnsentCount counts the messages that were scheduled during the run but never sent, because no
	// connection was free.
	UnsentCount uint64  `json:"unsent"`
	Reconnects  uint64  `json:"reconnects"`
	Throughput  float64 `json:"throughput"` // 2xx responses per second
	// Latency summarizes the latencies of the requests that got a 2xx response. Each latency is
	// measured from the time at which the load test had scheduled the request.
	Latency LatencySummary `json:"latency"`
}

// LatencySummary holds the mean, percentiles and maximum of the latency, in milliseconds.
type LatencySummary struct {
	Mean float64 `json:"mean_ms"`
	P50  float64 `json:"p50_ms"`
	P90  float64 `json:"p90_ms"`
	P99  float64 `json:"p99_ms"`
	P999 float64 `json:"p99.9_ms"`
	Max  float64 `json:"max_ms"`
}

// These are the keys of the map Result.Errors, which counts the requests that got no valid
// response.
const (
	errorKindConnect   = "connect"   // connecting failed; nothing was sent
	errorKindClosed    = "closed"    // the connection closed after the request was sent
	errorKindTimeout   = "timeout"   // no response within Config.Timeout
	errorKindMalformed = "malformed" // the response was not valid HTTP
	errorKindCanceled  = "stopped"   // Run was canceled while waiting for a response
)

const maxRecordedLatency = 10 * time.Minute // longer latencies are clamped to this value

type resultRecorder struct {
	mu              sync.Mutex // guards the fields below
	result          Result
	latency         *hdrhistogram.Histogram // latencies of 2xx responses, in microseconds
	firstConnectErr error
	lastResponseAt  time.Time
	ackLog          *bufio.Writer
}

func newResultRecorder(c Config) *resultRecorder {
	r := &resultRecorder{latency: hdrhistogram.New(1, maxRecordedLatency.Microseconds(), 3),
		ackLog: bufio.NewWriterSize(io.Discard, 64<<10),
		result: Result{Mode: "open loop", TargetRate: c.MessagesPerSecond, Connections: c.Connections,
			StatusCodes: map[int]uint64{}, RejectionsByCode: map[string]uint64{}, Errors: map[string]uint64{}}}
	if c.MessagesPerSecond == 0 {
		r.result.Mode = "closed loop"
	}
	if c.AckLog != nil {
		r.ackLog.Reset(c.AckLog)
	}
	return r
}

func (r *resultRecorder) recordResponse(resp response, clientRefPrefix string, i uint64, dueAt, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.SentCount++
	r.result.StatusCodes[resp.statusCode]++
	r.lastResponseAt = now
	if resp.problemCode != "" {
		r.result.RejectionsByCode[resp.problemCode]++
	}
	if resp.statusCode/100 == 2 {
		r.result.OK++
		// RecordValue cannot fail, because the latency is clamped to the histogram's range.
		_ = r.latency.RecordValue(min(max(now.Sub(dueAt), 0), maxRecordedLatency).Microseconds())
		if resp.id != "" {
			var line [128]byte
			text := appendPaddedNumber(append(append(append(line[:0], resp.id...), ' '), clientRefPrefix...), i)
			// ackLog is buffered, and its Flush at the end of the run reports any write error.
			_, _ = r.ackLog.Write(append(text, '\n'))
		}
	}
}

func (r *resultRecorder) recordError(kind string, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.result.Errors[kind]++
	if kind != errorKindConnect {
		r.result.SentCount++
	} else if r.firstConnectErr == nil {
		r.firstConnectErr = err
	}
}

func (r *resultRecorder) sentAndOKCounts() (sentCount, okCount uint64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.result.SentCount, r.result.OK
}

func (r *resultRecorder) buildResult(start time.Time, dueCount uint64) Result {
	result, h := r.result, r.latency
	percentileMillis := func(percentile float64) float64 { return float64(h.ValueAtPercentile(percentile)) / 1000 }
	result.Latency = LatencySummary{
		Mean: math.Round(h.Mean()) / 1000, P50: percentileMillis(50), P90: percentileMillis(90),
		P99: percentileMillis(99), P999: percentileMillis(99.9), Max: percentileMillis(100),
	}
	if seconds := r.lastResponseAt.Sub(start).Seconds(); seconds > 0 {
		result.Seconds, result.Throughput = math.Round(seconds*1000)/1000, math.Round(float64(result.OK)/seconds*10)/10
	}
	if attemptedCount := result.SentCount + result.Errors[errorKindConnect]; dueCount > attemptedCount {
		result.UnsentCount = dueCount - attemptedCount
	}
	return result
}
