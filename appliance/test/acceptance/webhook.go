package acceptance

import (
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/wal/message"
)

// MustBreakerStatus returns the status of the named breaker on a node. The breaker must exist.
func MustBreakerStatus(t *testing.T, n *appliancetest.Node, name string) breaker.Status {
	t.Helper()
	list, err := n.Admin.Breakers(context.Background())
	must(t, "list the breakers", err)
	for _, b := range list {
		if b.Name == name {
			return b
		}
	}
	t.Fatalf("there is no breaker %s in %+v", name, list)
	return breaker.Status{}
}

// FlakyServer is a fake webhook receiver and WhatsApp API that fails the requests of selected
// nodes. It determines the sending node from the message ID.
type FlakyServer struct {
	*httptest.Server
	Mu              sync.Mutex // guards the fields below
	failingNodes    map[uint16]bool
	requests        int
	AcceptCountByID map[string]int // number of accepted requests for each message ID
}

func NewFlakyServer(t *testing.T) *FlakyServer { return NewFlakyServerOnListener(t, nil) }

// NewFlakyServerOnListener starts a FlakyServer on the listener l, or on a loopback port if l is
// nil.
func NewFlakyServerOnListener(t *testing.T, l net.Listener) *FlakyServer {
	s := &FlakyServer{failingNodes: map[uint16]bool{}, AcceptCountByID: map[string]int{}}
	s.Server = sim.NewUnstartedServer(t, s)
	if l != nil {
		s.Listener.Close()
		s.Listener = l
	}
	s.Start()
	return s
}

func (s *FlakyServer) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var requestBody struct {
		ID string `json:"biz_opaque_callback_data"`
	}
	if requestBody.ID = r.Header.Get("webhook-id"); requestBody.ID == "" {
		_ = json.UnmarshalRead(r.Body, &requestBody)
	}
	text, _, _ := strings.Cut(requestBody.ID, ".") // WhatsApp callback data has the form "<message ID>.<signature>".
	id, err := message.ParseID(text)
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	s.Mu.Lock()
	defer s.Mu.Unlock()
	s.requests++
	if s.failingNodes[id.Node()] {
		w.WriteHeader(http.StatusServiceUnavailable)
	} else {
		s.AcceptCountByID[id.String()]++
		_, _ = io.WriteString(w, `{"messages":[{"id":"wamid.`+id.String()+`"}]}`)
	}
}

// FailRequestsFromNodes makes the server fail requests from the given nodes, and from no others.
func (s *FlakyServer) FailRequestsFromNodes(nodes ...uint16) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	s.failingNodes = map[uint16]bool{}
	for _, n := range nodes {
		s.failingNodes[n] = true
	}
}

func (s *FlakyServer) RequestCount() (count int) {
	s.Mu.Lock()
	defer s.Mu.Unlock()
	return s.requests
}

// MaxUnrecordedAttempts is the maximum number of delivery attempts that a node may repeat after it
// is killed. An attempt is repeated if its outcome had not been recorded yet. The requests in
// flight may be repeated too, but few are, because the tests' receivers respond at once. See the
// package comment of sink/dispatch.
const MaxUnrecordedAttempts = 256

// WithLongBackoff makes a failed message wait about an hour for its retry.
func WithLongBackoff(c *config.Config) {
	c.Delivery.BaseDelay, c.Delivery.MaxDelay = time.Hour, 4*time.Hour
}

func SubmitWebhook(n *appliancetest.Node, to string, fields map[string]any) (id string) {
	all := map[string]any{"channel": "webhook", "to": to, "body": "x"}
	for name, value := range fields {
		all[name] = value
	}
	return n.MustSubmit(all)
}

func WithoutBreakers(c *config.Config) { c.CircuitBreaker.FailureThreshold = 1000 }
