package sinktest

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

	"forebay/appliance/testenv/sim"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// The faults that the webhook receiver knows, beside a status in digits
// ("503", or "429 120" with a Retry-After).
const (
	FaultDropAfterAccept Fault = "cut"      // takes the message and cuts the connection
	FaultDropBeforeRead  Fault = "refuse"   // cuts the connection before anything was read
	FaultHang            Fault = "hang"     // takes the message and says nothing until the caller goes
	FaultTrickle         Fault = "trickle"  // answers 200 and then a byte of body now and then, for ever
	FaultHugeBody        Fault = "huge"     // answers 200 and 10 MB
	FaultHugeHeader      Fault = "header"   // answers 200 with a header of 1 MB
	FaultRedirect        Fault = "redirect" // answers 302 to an address inside
	FaultGarbage         Fault = "garbage"  // answers what is not HTTP
)

// WebhookReceiver is a stand-in for a customer's server: it verifies every
// signature with the library that customers use.
type WebhookReceiver struct {
	DeliveryLog
	delayer
	Rules *FaultRules

	server *httptest.Server
	done   chan struct{}

	mu           sync.Mutex
	secrets      []string
	requests     []WebhookRequest // the latest 1,000
	bytesWritten int64            // bytes of answers' bodies that were written out
	connCount    int
}

// WebhookRequest is one call as it came.
type WebhookRequest struct {
	Path   string
	Header http.Header
	Body   string
}

// NewWebhookReceiver starts one on a loopback port; every secret is good.
func NewWebhookReceiver(
	t testing.TB, useTLS bool, rules *FaultRules, secrets ...string,
) *WebhookReceiver {
	t.Helper()
	r := &WebhookReceiver{Rules: rules, secrets: secrets, done: make(chan struct{})}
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

// URL is the receiver's address.
func (r *WebhookReceiver) URL() string { return r.server.URL }

// AddSecret makes another secret good: that of an account which did not exist before.
func (r *WebhookReceiver) AddSecret(secret string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.secrets = append(r.secrets[:len(r.secrets):len(r.secrets)], secret)
}

// ClientTLSConfig trusts the receiver's certificate.
func (r *WebhookReceiver) ClientTLSConfig() *tls.Config {
	pool := x509.NewCertPool()
	pool.AddCert(r.server.Certificate())
	return &tls.Config{RootCAs: pool, MinVersion: tls.VersionTLS12}
}

// Requests returns the latest calls, the oldest first.
func (r *WebhookReceiver) Requests() []WebhookRequest {
	r.mu.Lock()
	defer r.mu.Unlock()
	return append([]WebhookRequest(nil), r.requests...)
}

// BytesWritten counts the bytes of answers' bodies that were taken off the receiver.
func (r *WebhookReceiver) BytesWritten() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.bytesWritten
}

// ConnectionCount counts those that were ever opened.
func (r *WebhookReceiver) ConnectionCount() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.connCount
}

// ServeHTTP implements http.Handler.
func (r *WebhookReceiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	r.delay(r.done)
	fault := r.Rules.nextFault(req.URL.Path)
	if fault == FaultDropBeforeRead {
		panic(http.ErrAbortHandler)
	}
	body, err := io.ReadAll(io.LimitReader(req.Body, 1<<20))
	if err != nil {
		return
	}
	if violation := r.verifyRequest(req, body); violation != "" {
		r.recordViolation("%s", violation)
		http.Error(w, violation, http.StatusBadRequest)
		return
	}
	r.mu.Lock()
	if r.requests = append(r.requests, WebhookRequest{req.URL.Path, req.Header.Clone(), string(body)}); len(r.requests) > 1000 {
		r.requests = r.requests[1:]
	}
	r.mu.Unlock()
	r.respond(w, req, fault)
}

func (r *WebhookReceiver) verifyRequest(req *http.Request, body []byte) string {
	if req.Method != http.MethodPost {
		return "method " + req.Method
	}
	if id := req.Header.Get("Webhook-Id"); id == "" || strings.Contains(id, ".") {
		return fmt.Sprintf("webhook-id %q", id)
	}
	if contentType := req.Header.Get("Content-Type"); contentType != "application/json" && contentType != "text/plain; charset=utf-8" {
		return "content type " + contentType
	}
	r.mu.Lock()
	secrets := r.secrets
	r.mu.Unlock()
	for _, secret := range secrets {
		if hook, err := standardwebhooks.NewWebhook(secret); err == nil && hook.Verify(body, req.Header) == nil {
			return ""
		}
	}
	return "no signature fits"
}

func (r *WebhookReceiver) respond(w http.ResponseWriter, req *http.Request, fault Fault) {
	id := req.Header.Get("Webhook-Id")
	switch fault {
	case "":
		r.recordAccepted(id)
		w.WriteHeader(http.StatusNoContent)
	case FaultDropAfterAccept:
		r.recordAccepted(id)
		panic(http.ErrAbortHandler)
	case FaultHang:
		r.recordAccepted(id)
		select {
		case <-req.Context().Done():
		case <-r.done:
		}
	case FaultTrickle:
		r.recordAccepted(id)
		r.trickleBody(w, req)
	case FaultHugeBody:
		r.recordAccepted(id)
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
		r.recordAccepted(id)
		w.Header().Set("X-Much", strings.Repeat("x", 1<<20))
		w.WriteHeader(http.StatusOK)
	case FaultRedirect:
		w.Header().Set("Location", "http://169.254.169.254/latest/meta-data/")
		w.WriteHeader(http.StatusFound)
	case FaultGarbage:
		if conn, _, err := http.NewResponseController(w).Hijack(); err == nil {
			_, _ = io.WriteString(conn, "SSH-2.0-nothing\r\n\r\n")
			_ = conn.Close()
		}
	default:
		text, retryAfter, _ := strings.Cut(string(fault), " ")
		status, err := strconv.Atoi(text)
		if err != nil {
			panic("sinktest: no such fault: " + string(fault))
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
