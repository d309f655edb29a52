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

// HookReceiver takes signed webhooks and keeps account of them.
type HookReceiver struct {
	*httptest.Server
	mu    sync.Mutex // guards what follows
	calls map[string][]string
	byID  map[string]int
	fail  map[string]int
}

// NewHookReceiver starts one, until the test ends.
func NewHookReceiver(tb testing.TB) *HookReceiver {
	r := &HookReceiver{calls: map[string][]string{}, byID: map[string]int{}, fail: map[string]int{}}
	r.Server = sim.NewServer(tb, r)
	return r
}

func (r *HookReceiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	body, _ := io.ReadAll(req.Body)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.fail[req.URL.Path] > 0 {
		r.fail[req.URL.Path]--
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	}
	if req.Header.Get("webhook-signature") == "" {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	r.calls[req.URL.Path] = append(r.calls[req.URL.Path], string(body))
	r.byID[req.Header.Get("webhook-id")]++
}

// Fail answers the next calls of a path with 503.
func (r *HookReceiver) Fail(path string, times int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.fail[path] = times
}

// Got returns the bodies that were taken at a path.
func (r *HookReceiver) Got(path string) []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.calls[path])
}

// Arrivals is how often each message was taken.
func (r *HookReceiver) Arrivals() map[string]int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return maps.Clone(r.byID)
}

// Times is how often one message has arrived.
func (r *HookReceiver) Times(id string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.byID[id]
}

// WithWebhooks lets a node call receivers of a test, and try again soon.
func WithWebhooks(c *config.Config) {
	c.Channels.Webhook.AllowCIDRs, c.Channels.Webhook.AllowHTTP = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}, true
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 200*time.Millisecond
}

// Endpoint asks the public API about the endpoints of the account "acme", and decodes the answer,
// which must be a success. The path goes on after /v1/endpoints.
func Endpoint[T any](n *Node, method, path string, fields map[string]any) (answer T) {
	n.tb.Helper()
	body := ""
	if fields != nil {
		text, err := json.Marshal(fields)
		n.must("encode", err)
		body = string(text)
	}
	status, text := n.Ask(method, "/v1/endpoints"+path, body)
	if status >= 300 {
		n.tb.Fatalf("%s %s: %d %s", method, path, status, text)
	}
	if text != "" {
		n.must("decode "+text, json.Unmarshal([]byte(text), &answer))
	}
	return answer
}

// AddEndpoint adds an endpoint with an address, and returns its id and its secret.
func (n *Node) AddEndpoint(address string) (id, secret string) {
	n.tb.Helper()
	id = Endpoint[httpapi.EndpointView](n, "POST", "", map[string]any{"url": address}).ID
	return id, Endpoint[message.WebhookSecret](n, "GET", "/"+id+"/secret", nil).Secret
}
