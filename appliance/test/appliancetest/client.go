package appliancetest

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/internal/reload"
	"forebay/httpapi/admin"
)

// APITarget holds what a client needs to send requests to a node's public API.
type APITarget struct {
	URL    string
	APIKey string
	Client *http.Client
}

// NewRealTimeClient returns a client for load on a real TCP port. Under load, its pool collects
// connections that never carry a request, which a node closes after http.read_timeout. The client
// closes them first, because it would not repeat a POST that met the node's close.
func NewRealTimeClient(tb testing.TB) *http.Client {
	transport := &http.Transport{
		MaxIdleConnsPerHost: 1000, IdleConnTimeout: 5 * time.Second, DisableCompression: true}
	tb.Cleanup(transport.CloseIdleConnections)
	return &http.Client{Transport: transport}
}

// responseTimeout is how long a test client waits for a response. It is much longer than any
// response should take.
const responseTimeout = 60 * time.Second

// ResponseBody holds the main fields of an API response body. The body is either a message or
// problem details.
type ResponseBody struct {
	ID     string `json:"id"`
	Status any    `json:"status"` // a string in a message, a number in problem details
	Code   string `json:"code"`
}

// MessageView is a message as the public API returns it.
type MessageView struct {
	Status        string
	Final         bool
	Fallback      string
	HoldReason    string    `json:"hold_reason"`
	NextAttemptAt time.Time `json:"next_attempt_at"`
	AcceptedAt    time.Time `json:"accepted_at"`
	ProviderID    string    `json:"provider_id"`
	Attempts      []struct {
		N       int
		Outcome string
	}
	Error struct {
		Code        string
		ChannelCode string `json:"channel_code"`
	}
	LeftOut []struct {
		Address, Status string
		Error           struct{ Code string }
	} `json:"left_out"`
}

func (n *Node) must(action string, err error) {
	n.tb.Helper()
	if err != nil {
		n.tb.Fatalf("%s: %v", action, err)
	}
}

// Request sends a request to the public API and returns the response's status and body. The request
// has the node's API key and a JSON content type. header holds alternating names and values of
// further headers.
func (n *Node) Request(method, path, body string, header ...string) (status int, text string) {
	n.tb.Helper()
	status, text, err := n.Target().request(method, path, body, header...)
	n.must(method+" "+path, err)
	return status, text
}

// RequestWithoutDefaultHeaders is like Request, but sends only the given headers. Use it for the
// routes that providers and recipients call. With Request, a test of such a route could pass only
// because Request adds a header that providers and recipients never send.
func (n *Node) RequestWithoutDefaultHeaders(method, path, body string, header ...string) (status int, text string) {
	n.tb.Helper()
	// net/http omits an empty User-Agent instead of sending its default.
	header = append([]string{"User-Agent", ""}, header...)
	status, text, err := n.Target().send(method, path, body, header)
	n.must(method+" "+path, err)
	return status, text
}

// MustGet sends a GET request that must succeed and returns the response body. Like a real client,
// it retries after a 503, which the node returns when a store query times out.
func (n *Node) MustGet(path string) (text string) {
	n.tb.Helper()
	var status int
	Eventually(n.tb, time.Minute, path+" returns a status other than 503", func() bool {
		status, text = n.Request(http.MethodGet, path, "")
		return status != http.StatusServiceUnavailable
	})
	if status != http.StatusOK {
		n.tb.Fatalf("GET %s: %d %s", path, status, text)
	}
	return text
}

func (t APITarget) request(
	method, path, body string, header ...string,
) (status int, text string, err error) {
	defaults := []string{"Authorization", "Bearer " + t.APIKey, "Content-Type", "application/json"}
	return t.send(method, path, body, append(defaults, header...))
}

func (t APITarget) send(
	method, path, body string, header []string,
) (status int, text string, err error) {
	ctx, cancel := context.WithTimeout(context.Background(), responseTimeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, t.URL+path, strings.NewReader(body))
	if err != nil {
		return 0, "", err
	}
	for i := 0; i+1 < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}
	resp, err := t.Client.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(response), err
}

// Get sends a GET request to the public API and decodes the response body into v.
func (t APITarget) Get(path string, v any) (status int, err error) {
	status, text, err := t.request(http.MethodGet, path, "")
	if err != nil {
		return 0, err
	}
	return status, json.Unmarshal([]byte(text), v)
}

// AddEndpoint registers a webhook endpoint that subscribes to all of the account's events.
func (t APITarget) AddEndpoint(url string) error {
	status, text, err := t.request(http.MethodPost, "/v1/endpoints", `{"url":"`+url+`"}`)
	if err == nil && status != http.StatusCreated {
		err = fmt.Errorf("add endpoint: %d %s", status, text)
	}
	return err
}

func (n *Node) requestJSON(method, path, body string, header ...string) (status int, r ResponseBody) {
	n.tb.Helper()
	status, text := n.Request(method, path, body, header...)
	if err := json.Unmarshal([]byte(text), &r); err != nil {
		n.tb.Fatalf("%s %s: %d %q: %v", method, path, status, text, err)
	}
	return status, r
}

// Submit posts body, unchanged, to /v1/messages.
func (n *Node) Submit(body string, header ...string) (status int, r ResponseBody) {
	n.tb.Helper()
	return n.requestJSON(http.MethodPost, "/v1/messages", body, header...)
}

// Get sends a GET request to the public API and decodes the response.
func (n *Node) Get(path string) (status int, r ResponseBody) {
	n.tb.Helper()
	return n.requestJSON(http.MethodGet, path, "")
}

// MustSubmit sends a message that must be accepted, and returns its ID.
func (n *Node) MustSubmit(fields map[string]any) (id string) {
	n.tb.Helper()
	body, err := json.Marshal(fields)
	n.must("encode", err)
	status, r := n.Submit(string(body))
	if status != http.StatusAccepted {
		n.tb.Fatalf("submit %s: %d %+v", body, status, r)
	}
	return r.ID
}

// GetMessage looks up a message. Like a real client, it retries after a 503, which a node returns
// if it has just started and has not connected to its store yet.
func (n *Node) GetMessage(id string) (v MessageView) {
	n.tb.Helper()
	Eventually(n.tb, time.Minute, id+" can be looked up", func() bool {
		status, text := n.Request(http.MethodGet, "/v1/messages/"+id, "")
		if status == http.StatusServiceUnavailable {
			return false
		}
		n.must("read "+text, json.Unmarshal([]byte(text), &v))
		return true
	})
	return v
}

// WaitForStatus waits until a message has the status want, and returns the message.
func (n *Node) WaitForStatus(id, want string) (v MessageView) {
	n.tb.Helper()
	Eventually(n.tb, time.Minute, id+" is "+want, func() bool {
		v = n.GetMessage(id)
		return v.Status == want
	})
	return v
}

// BackUp writes a backup of the node to the file at path.
func (n *Node) BackUp(path string) {
	n.tb.Helper()
	f, err := os.Create(path)
	n.must("create backup file", err)
	defer f.Close()
	_, err = n.Admin.Backup(context.Background(), f)
	n.must("back up", err)
}

// ScrapeMetrics returns the node's metrics in the Prometheus text format.
func (n *Node) ScrapeMetrics() string {
	n.tb.Helper()
	resp, err := n.Client.Get(n.OpsURL + "/metrics")
	n.must("scrape", err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	n.must("scrape", err)
	return string(text)
}

// Metric returns the sum of all series whose name and labels start with seriesPrefix.
func (n *Node) Metric(seriesPrefix string) (sum float64) {
	n.tb.Helper()
	for line := range strings.Lines(n.ScrapeMetrics()) {
		if strings.HasPrefix(line, seriesPrefix) {
			var v float64
			_, err := fmt.Sscan(line[strings.LastIndexByte(line, ' ')+1:], &v)
			n.must("read "+line, err)
			sum += v
		}
	}
	return sum
}

// ReloadConfig makes the node reload its configuration file.
func (n *Node) ReloadConfig() reload.Result {
	n.tb.Helper()
	r, err := n.Admin.ReloadConfig(context.Background())
	n.must("reload", err)
	return r
}

// RunningConfig returns the configuration that the node is running with.
func (n *Node) RunningConfig() config.Status {
	n.tb.Helper()
	c, err := admin.CallWithTimeout[config.Status](context.Background(), n.Admin.Client, "GET /config")
	n.must("show the configuration", err)
	return c
}

// TrySubmit sends a message and returns the message's ID, or "" if the message was not
// acknowledged. TrySubmit may be called from any goroutine.
func (t APITarget) TrySubmit(fields map[string]any) (id string) {
	return t.trySubmit(http.StatusAccepted, fields)
}

// TrySubmitAndWaitUntilStored sends a message, waits until the message is in the store, and returns
// its ID. It returns "" if the node did not confirm that the message is stored. In that case, the
// message may or may not be in the store.
func (t APITarget) TrySubmitAndWaitUntilStored(fields map[string]any) (id string) {
	return t.trySubmit(http.StatusCreated, fields, "Prefer", "wait=30")
}

func (t APITarget) trySubmit(wantStatus int, fields map[string]any, header ...string) string {
	body, err := json.Marshal(fields)
	if err != nil {
		return ""
	}
	status, text, err := t.request(http.MethodPost, "/v1/messages", string(body), header...)
	var r ResponseBody
	if err != nil || status != wantStatus || json.Unmarshal([]byte(text), &r) != nil {
		return ""
	}
	return r.ID
}

// ChangedKeys returns the names of the settings in changes.
func ChangedKeys(changes []config.Change) []string {
	names := []string{}
	for _, change := range changes {
		names = append(names, change.Key)
	}
	return names
}

// AdminAPI is the part of the admin API that WaitUntilDrained and CheckNoMessagesMissing use.
type AdminAPI interface {
	Verify(context.Context, time.Time) (recovery.VerificationResult, error)
	Status(context.Context) (monitor.Status, error)
}

// WaitUntilDrained waits until the WAL's backlog is empty, which means that all messages are in the
// store.
func WaitUntilDrained(tb testing.TB, c AdminAPI) {
	tb.Helper()
	Eventually(tb, time.Minute, "the WAL is drained", func() bool {
		s, err := c.Status(context.Background())
		if err != nil {
			return false
		}
		backlog := uint64(0)
		for _, n := range s.WAL.Backlog {
			backlog += n
		}
		return backlog == 0
	})
}

// CheckNoMessagesMissing runs a verification and fails the test unless every accepted message is
// stored and has a final status. The WAL must have been drained.
func CheckNoMessagesMissing(tb testing.TB, c AdminAPI) {
	tb.Helper()
	result, err := c.Verify(context.Background(), time.Time{})
	if err != nil {
		tb.Fatalf("verify: %v", err)
	}
	if result.UnqueuedCount != 0 {
		tb.Fatalf("verification found unqueued messages: %+v", result)
	}
	if result.MissingCount != 0 || result.PendingCount != 0 || result.AcceptedCount != result.StoredCount ||
		result.FinalStatusCount != result.StoredCount {
		tb.Fatalf("verification found missing, pending or unfinished messages: %+v", result)
	}
}
