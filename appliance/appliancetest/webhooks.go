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
	"forebay/appliance/testenv/sim"
	"forebay/httpapi"
	"forebay/wal/message"
)

// WebhookReceiver takes signed webhooks and keeps account of them.
type WebhookReceiver struct {
	*httptest.Server
	mu           sync.Mutex // guards what follows
	bodiesByPath map[string][]string
	countByID    map[string]int
	failuresLeft map[string]int
}

// NewWebhookReceiver starts one, until the test ends.
func NewWebhookReceiver(tb testing.TB) *WebhookReceiver {
	r := &WebhookReceiver{bodiesByPath: map[string][]string{}, countByID: map[string]int{}, failuresLeft: map[string]int{}}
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

// FailNext answers the next calls of a path with 503.
func (r *WebhookReceiver) FailNext(path string, times int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.failuresLeft[path] = times
}

// Bodies returns the bodies that were taken at a path.
func (r *WebhookReceiver) Bodies(path string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.bodiesByPath[path])
}

// DeliveryCounts is how often each message was taken.
func (r *WebhookReceiver) DeliveryCounts() map[string]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.countByID)
}

// DeliveryCount is how often one message has arrived.
func (r *WebhookReceiver) DeliveryCount(id string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.countByID[id]
}

// WithWebhooks lets a node call receivers of a test, and try again soon.
func WithWebhooks(c *config.Config) {
	c.Channels.Webhook.AllowCIDRs, c.Channels.Webhook.AllowHTTP = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}, true
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 200*time.Millisecond
}

// EndpointRequest asks the public API about the endpoints of the account "acme", and decodes the answer,
// which must be a success. The path goes on after /v1/endpoints.
func EndpointRequest[T any](n *Node, method, path string, fields map[string]any) (response T) {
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

// AddEndpoint adds an endpoint with an address, and returns its id and its secret.
func (n *Node) AddEndpoint(url string) (id, secret string) {
	n.tb.Helper()
	id = EndpointRequest[httpapi.EndpointView](n, "POST", "", map[string]any{"url": url}).ID
	return id, EndpointRequest[message.WebhookSecret](n, "GET", "/"+id+"/secret", nil).Secret
}
