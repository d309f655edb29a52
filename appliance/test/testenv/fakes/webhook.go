package fakes

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// Faults that WebhookReceiver can inject. In addition, a numeric fault such as "503" sends that
// status, and "429 120" also sets Retry-After to 120.
const (
	// FaultDropAfterAccept makes the server accept the message and then close the connection
	// without responding.
	FaultDropAfterAccept Fault = "drop after accept"
	// Closes the connection before reading the body.
	FaultDropBeforeRead Fault = "drop before read"
	FaultHang           Fault = "hang" // accepts the message and never responds
	// Responds 200 with an endless body, one byte at a time.
	FaultTrickleResponse Fault = "trickle"
	FaultHugeBody        Fault = "huge body"   // responds 200 with a 10 MiB body
	FaultHugeHeader      Fault = "huge header" // responds 200 with a 1 MiB header
	FaultRedirect        Fault = "redirect"    // redirects to a link-local address (SSRF)
	FaultNonHTTPResponse Fault = "garbage"     // responds with data that is not HTTP
)

// WebhookReceiver is a fake of a customer's webhook server. It verifies every signature with the
// Standard Webhooks library that customers use.
type WebhookReceiver struct {
	DeliveryLog
	responseDelayer
	FaultRules *FaultRules

	server *httptest.Server
	done   chan struct{}

	mu             sync.Mutex
	secrets        []string
	recentRequests []WebhookRequest // the 1,000 most recent requests
	bytesWritten   int64            // the count that BytesWritten returns
	connCount      int
}

// WebhookRequest is a request that a WebhookReceiver has received.
type WebhookRequest struct {
	Path   string
	Header http.Header
	Body   string
}

// NewWebhookReceiver starts a WebhookReceiver on a loopback port and stops it when the test ends.
// It accepts signatures made with any of the secrets.
func NewWebhookReceiver(
	t testing.TB, useTLS bool, rules *FaultRules, secrets ...string,
) *WebhookReceiver {
	t.Helper()
	r := &WebhookReceiver{FaultRules: rules, secrets: secrets, done: make(chan struct{})}
	r.server = sim.NewUnstartedServer(t, r)
	r.server.Config.ErrorLog = discardLogger()
	r.server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
		if state == http.StateNew {
			r.mu.Lock()
			r.connCount++
			r.mu.Unlock()
		}
	}
	if useTLS {
		r.server.StartTLS()
	} else {
		r.server.Start()
	}
	t.Cleanup(func() {
		close(r.done)
		r.server.CloseClientConnections()
		r.server.Close()
	})
	return r
}

// URL returns the receiver's base URL.
func (r *WebhookReceiver) URL() string { return r.server.URL }

// AddSecret makes the receiver accept another signing secret, such as that of a newly created
// account.
func (r *WebhookReceiver) AddSecret(secret string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.secrets = append(r.secrets[:len(r.secrets):len(r.secrets)], secret)
}

// ClientTLSConfig returns a TLS configuration that trusts the receiver's certificate.
func (r *WebhookReceiver) ClientTLSConfig() *tls.Config {
	pool := x509.NewCertPool()
	pool.AddCert(r.server.Certificate())
	return &tls.Config{RootCAs: pool, MinVersion: tls.VersionTLS12}
}

// Requests returns the last 1,000 valid requests, oldest first.
func (r *WebhookReceiver) Requests() []WebhookRequest {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]WebhookRequest(nil), r.recentRequests...)
}

// BytesWritten returns how many bytes of FaultHugeBody responses were written before clients
// stopped reading.
func (r *WebhookReceiver) BytesWritten() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.bytesWritten
}

// ConnectionCount returns the total number of connections accepted so far.
func (r *WebhookReceiver) ConnectionCount() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.connCount
}

// ServeHTTP implements http.Handler.
func (r *WebhookReceiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.delay(r.done)
	fault := r.FaultRules.nextFault(req.URL.Path)
	if fault == FaultDropBeforeRead {
		panic(http.ErrAbortHandler)
	}
	body, err := io.ReadAll(io.LimitReader(req.Body, 1<<20))
	if err != nil {
		return
	}
	if violation := r.findRequestViolation(req, body); violation != "" {
		r.recordViolation("%s", violation)
		http.Error(w, violation, http.StatusBadRequest)
		return
	}
	r.mu.Lock()
	if r.recentRequests = append(r.recentRequests,
		WebhookRequest{req.URL.Path, req.Header.Clone(), string(body)}); len(r.recentRequests) > 1000 {
		r.recentRequests = r.recentRequests[1:]
	}
	r.mu.Unlock()
	r.respond(w, req, fault)
}

// findRequestViolation describes what is wrong with the request, or returns "" if it is valid.
func (r *WebhookReceiver) findRequestViolation(req *http.Request, body []byte) string {
	if req.Method != http.MethodPost {
		return "unexpected method " + req.Method
	}
	if id := req.Header.Get("Webhook-Id"); id == "" || strings.Contains(id, ".") {
		return fmt.Sprintf("invalid webhook-id %q", id)
	}
	if contentType := req.Header.Get("Content-Type"); contentType != "application/json" &&
		contentType != "text/plain; charset=utf-8" {
		return "unexpected content type " + contentType
	}
	r.mu.Lock()
	secrets := r.secrets
	r.mu.Unlock()
	for _, secret := range secrets {
		if verifier, err := standardwebhooks.NewWebhook(secret); err == nil &&
			verifier.Verify(body, req.Header) == nil {
			return ""
		}
	}
	return "no valid signature"
}

func (r *WebhookReceiver) respond(w http.ResponseWriter, req *http.Request, fault Fault) {
	id := req.Header.Get("Webhook-Id")
	switch fault {
	case "":
		r.recordAcceptedID(id)
		w.WriteHeader(http.StatusNoContent)
	case FaultDropAfterAccept:
		r.recordAcceptedID(id)
		panic(http.ErrAbortHandler)
	case FaultHang:
		r.recordAcceptedID(id)
		select {
		case <-req.Context().Done():
		case <-r.done:
		}
	case FaultTrickleResponse:
		r.recordAcceptedID(id)
		r.trickleBody(w, req)
	case FaultHugeBody:
		r.recordAcceptedID(id)
		chunk := bytes.Repeat([]byte("x"), 64<<10)
		for range 160 {
			n, err := w.Write(chunk)
			r.mu.Lock()
			r.bytesWritten += int64(n)
			r.mu.Unlock()
			if err != nil {
				return
			}
		}
	case FaultHugeHeader:
		r.recordAcceptedID(id)
		w.Header().Set("X-Padding", strings.Repeat("x", 1<<20))
		w.WriteHeader(http.StatusOK)
	case FaultRedirect:
		w.Header().Set("Location", "http://169.254.169.254/latest/meta-data/")
		w.WriteHeader(http.StatusFound)
	case FaultNonHTTPResponse:
		if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
			_, _ = io.WriteString(conn, "SSH-2.0-nothing\r\n\r\n")
			_ = conn.Close()
		}
	default:
		text, retryAfter, _ := strings.Cut(string(fault), " ")
		status, err := strconv.Atoi(text)
		if err != nil {
			panic("fakes: unknown fault: " + string(fault))
		}
		if retryAfter != "" {
			w.Header().Set("Retry-After", retryAfter)
		}
		w.WriteHeader(status)
	}
}

func (r *WebhookReceiver) trickleBody(w http.ResponseWriter, req *http.Request) {
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	controller := http.NewResponseController(w)
	for {
		if _, err := w.Write([]byte("x")); err != nil || controller.Flush() != nil {
			return
		}
		select {
		case <-tick.C:
		case <-req.Context().Done():
			return
		case <-r.done:
			return
		}
	}
}
