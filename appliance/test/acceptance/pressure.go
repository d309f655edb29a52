package acceptance

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/wal/message"
)

// BehaviorAtPressureLevel is what clients observe at one pressure level.
type BehaviorAtPressureLevel struct {
	Header             string // value of the Forebay-Pressure header
	AcceptedPriorities string // first letters of the accepted priorities: critical, high, normal, low
	// RejectionCode is the problem code for messages whose priority is not in AcceptedPriorities.
	RejectionCode string
	ListsServed   bool // whether GET /v1/messages succeeds
}

// The behavior that clients should observe at each pressure level.
var (
	NormalPressureBehavior   = BehaviorAtPressureLevel{"", "chnl", "", true}
	ElevatedPressureBehavior = BehaviorAtPressureLevel{"elevated", "chnl", "", true}
	HighPressureBehavior     = BehaviorAtPressureLevel{"high", "chn", "overloaded", false}
	CriticalPressureBehavior = BehaviorAtPressureLevel{"critical", "c", "overloaded", false}
	StorageFullBehavior      = BehaviorAtPressureLevel{"critical", "", "storage_full", false}
)

// probeLoadSheddingBehavior submits a message of each priority and requests the message list. It
// returns how the node responded.
func probeLoadSheddingBehavior(t *testing.T, target appliancetest.APITarget) (behavior BehaviorAtPressureLevel) {
	t.Helper()
	request := func(method, path, body string) *http.Response {
		req, err := http.NewRequestWithContext(t.Context(), method, target.URL+path, strings.NewReader(body))
		must(t, "make a request", err)
		req.Header.Set("Authorization", "Bearer "+target.APIKey)
		req.Header.Set("Content-Type", "application/json")
		resp, err := target.Client.Do(req)
		must(t, "send the request", err)
		resp.Body.Close()
		return resp
	}
	for p := range message.Priority(message.NumPriorities) {
		resp := request(http.MethodPost, "/v1/messages", `{"channel":"archive","body":"b","priority":"`+p.String()+`"}`)
		behavior.Header = resp.Header.Get("Forebay-Pressure")
		switch resp.StatusCode {
		case http.StatusAccepted:
			behavior.AcceptedPriorities += p.String()[:1]
		case http.StatusServiceUnavailable:
			if resp.Header.Get("Retry-After") == "" {
				t.Errorf("%s is rejected without Retry-After", p)
			}
		default:
			t.Errorf("%s: got %d", p, resp.StatusCode)
		}
	}
	// Submit a low-priority message to find out which error code rejections have. Low is the first
	// priority to be rejected under pressure.
	if len(behavior.AcceptedPriorities) < message.NumPriorities {
		result := appliancetest.NewSubmissionLedger().Submit(target,
			appliancetest.Submission{ClientRef: "rejected", Priority: message.Low, Body: "b"})
		behavior.RejectionCode = result.ProblemCode
	}
	behavior.ListsServed = request(http.MethodGet, "/v1/messages?limit=1", "").StatusCode == http.StatusOK
	return behavior
}

// AwaitPressure sends test requests to the node until the responses match want. If signal is not
// empty, AwaitPressure also waits until the pressure signal with that name is the node's highest
// signal. Before each round of requests, AwaitPressure calls the sustainPressure functions to keep
// the node under pressure.
func AwaitPressure(
	t *testing.T, target appliancetest.APITarget, c appliancetest.AdminAPI, want BehaviorAtPressureLevel, signal string,
	sustainPressure ...func(),
) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(20 * time.Millisecond) {
		for _, f := range sustainPressure {
			f()
		}
		got, topSignal := probeLoadSheddingBehavior(t, target), highestPressureSignal(t, c)
		if got == want && (signal == "" || topSignal == signal) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("pressure from signal %s (-want +got):\n%shighest signal: %s",
				signal, cmp.Diff(want, got), topSignal)
		}
	}
}

func highestPressureSignal(t *testing.T, c appliancetest.AdminAPI) string {
	t.Helper()
	s, err := c.Status(t.Context())
	must(t, "get the status", err)
	return s.Pressure.Signals[0].Name
}

// WithMaxConnections sets the connection limit, and a long read timeout so that stalled connections
// stay open.
func WithMaxConnections(limit int) appliancetest.Option {
	return func(c *config.Config) { c.HTTP.MaxConnections, c.HTTP.ReadTimeout = limit, 10*time.Minute }
}
