package appliancetest

import (
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/wal/message"
)

// WebhookReceiver is an HTTP server that accepts and records webhooks. It rejects a request that
// has no signature header.
type WebhookReceiver struct {
	*httptest.Server
	mu           sync.Mutex // guards the fields below
	bodiesByPath map[string][]string
	countByID    map[string]int
	failuresLeft map[string]int
}

// NewWebhookReceiver starts a receiver that runs until the test ends.
func NewWebhookReceiver(tb testing.TB) *WebhookReceiver {
	r := &WebhookReceiver{
		bodiesByPath: map[string][]string{}, countByID: map[string]int{}, failuresLeft: map[string]int{},
	}
	r.Server = sim.NewServer(tb, r)
	return r
}

func (r *WebhookReceiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.failuresLeft[req.URL.Path] > 0 {
		r.failuresLeft[req.URL.Path]--
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	if req.Header.Get("webhook-signature") == "" {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	r.bodiesByPath[req.URL.Path] = append(r.bodiesByPath[req.URL.Path], string(body))
	r.countByID[req.Header.Get("webhook-id")]++
}

// FailNext makes the receiver respond with 503 to the next requests for path. The parameter times
// is the number of requests that fail.
func (r *WebhookReceiver) FailNext(path string, times int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failuresLeft[path] = times
}

// AcceptedBodies returns the bodies of the requests that were accepted at path.
func (r *WebhookReceiver) AcceptedBodies(path string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.bodiesByPath[path])
}

// DeliveryCountsByID returns how many times each message was delivered, by message ID.
func (r *WebhookReceiver) DeliveryCountsByID() map[string]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.countByID)
}

// DeliveryCount returns how many times the given message was delivered.
func (r *WebhookReceiver) DeliveryCount(id string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.countByID[id]
}

// WithWebhooks is an Option that allows webhooks to plain HTTP receivers on loopback and shortens
// the retry backoff.
func WithWebhooks(c *config.Config) {
	c.Channels.Webhook.AllowCIDRs, c.Channels.Webhook.AllowHTTP = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")},
		true
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 200*time.Millisecond
}

// MustCallEndpointsAPI sends a request to "/v1/endpoints" + path as the account "acme", and returns
// the decoded response. The test fails unless the request succeeds.
func MustCallEndpointsAPI[T any](n *Node, method, path string, fields map[string]any) (response T) {
	n.tb.Helper()
	body := ""
	if fields != nil {
		text, err := json.Marshal(fields)
		n.must("encode", err)
		body = string(text)
	}
	status, text := n.Request(method, "/v1/endpoints"+path, body)
	if status >= 300 {
		n.tb.Fatalf("%s %s: %d %s", method, path, status, text)
	}
	if text != "" {
		n.must("decode "+text, json.Unmarshal([]byte(text), &response))
	}
	return response
}

// AddEndpoint registers an endpoint with the given URL, and returns its ID and signing secret.
func (n *Node) AddEndpoint(url string) (id, secret string) {
	n.tb.Helper()
	id = MustCallEndpointsAPI[httpapi.EndpointView](n, "POST", "", map[string]any{"url": url}).ID
	return id, MustCallEndpointsAPI[message.WebhookSecret](n, "GET", "/"+id+"/secret", nil).Secret
}
