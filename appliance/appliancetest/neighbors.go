package appliancetest

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/sink/email"
	"forebay/sink/sinktest"
)

// NoisyNeighbor is something that is shared, and somebody who does the worst with it that they may: a
// customer within their plan, or a stranger. Whoever adds a shared thing adds a row to Neighbours.
type NoisyNeighbor struct {
	SharedResource string
	UsesEmail      bool // the good customer's messages are mails; else they are webhooks
	// startAbuse begins, and returns when it is under way. It goes on until ctx ends; h.running knows of
	// it.
	startAbuse func(h *IsolationHarness, ctx context.Context)
}

// NoisyNeighbors is the table.
var NoisyNeighbors = []NoisyNeighbor{
	{"connections: idle ones", false, func(h *IsolationHarness, ctx context.Context) { h.holdConnections(ctx, 2*neighborMaxConnections, "") }},
	{"connections: half of a request", false, func(h *IsolationHarness, ctx context.Context) {
		h.holdConnections(ctx, 2*neighborMaxConnections, "GET /healthz HTTP/1.1\r\nHo")
	}},
	{"connections: answers that nobody reads", false, func(h *IsolationHarness, ctx context.Context) {
		h.holdConnections(ctx, 2*neighborMaxConnections, strings.Repeat("GET /openapi.yaml HTTP/1.1\r\nHost: x\r\n\r\n", 100))
	}},
	{"memory for bodies: reports that WhatsApp did not send", false, func(h *IsolationHarness, ctx context.Context) {
		h.holdConnections(ctx, 50, "POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\nX-Hub-Signature-256: sha256=00\r\nContent-Length: 4000000\r\n\r\n"+strings.Repeat("x", 100_000))
	}},
	{"memory for bodies: large and slow ones", false, func(h *IsolationHarness, ctx context.Context) {
		h.holdConnections(ctx, 100, h.requestHeaders("POST /v1/messages", "Content-Type: application/json", "Content-Length: 250000")+strings.Repeat("x", 100_000))
	}},
	{"feeds", false, func(h *IsolationHarness, ctx context.Context) {
		h.holdConnections(ctx, 200, h.requestHeaders("GET /v1/stream"))
	}},
	{"disk for answers: batches that read none", false, func(h *IsolationHarness, ctx context.Context) {
		for range 4 {
			h.streamEndlessBatch(ctx, "{\n", false)
		}
	}},
	{"lines of a batch: refused ones", false, func(h *IsolationHarness, ctx context.Context) {
		for range 4 {
			h.streamEndlessBatch(ctx, `{"channel":"archive","body":"x"}`+"\n", true)
		}
	}},
	{"requests: messages over the limit", false, func(h *IsolationHarness, ctx context.Context) {
		h.floodRequests(ctx, http.MethodPost, "/v1/messages", `{"channel":"archive","body":"x"}`)
	}},
	{"questions: usage", false, func(h *IsolationHarness, ctx context.Context) { h.floodRequests(ctx, http.MethodGet, "/v1/usage", "") }},
	{"questions: lists for an unused reference", false, func(h *IsolationHarness, ctx context.Context) {
		h.floodRequests(ctx, http.MethodGet, "/v1/messages?client_ref=never", "")
	}},
	{"places of a channel: a receiver that never answers", false, func(h *IsolationHarness, _ context.Context) {
		h.submitBatch(200, func(int) string { return `"channel":"webhook","to":"` + h.hangingReceiver.URL() + `/x"` })
	}},
	{"places of a channel: dead addresses", false, func(h *IsolationHarness, _ context.Context) {
		h.submitBatch(200, func(n int) string { return fmt.Sprintf(`"channel":"webhook","to":"http://127.0.2.%d:1/x"`, n+1) })
	}},
	{"a relay: refused mails", true, func(h *IsolationHarness, _ context.Context) {
		h.submitBatch(50, func(n int) string {
			return fmt.Sprintf(`"channel":"email","subject":"s","to":"%s"`, rejectedRecipient(n))
		})
	}},
}

const (
	neighborMaxConnections = 200 // http.max_connections
	numRejectedRecipients  = 50
)

func rejectedRecipient(n int) string {
	return fmt.Sprintf("nobody-%d@example.org", n%numRejectedRecipients)
}

// IsolationHarness is an appliance with a customer who does nothing unusual, and one who does.
type IsolationHarness struct {
	*Node
	victim, noisy             Target
	receiver, hangingReceiver *sinktest.WebhookReceiver
	relay                     *sinktest.SMTPServer
	noisyAccounts             int
	workers                   sync.WaitGroup
}

// NewIsolationHarness starts one.
func NewIsolationHarness(tb testing.TB) *IsolationHarness {
	tb.Helper()
	rules := sinktest.NewFaultRules(tb, 1)
	for n := range numRejectedRecipients {
		rules.ForRecipient(rejectedRecipient(n), "rcpt 550 5.1.1")
	}
	h := &IsolationHarness{relay: sinktest.NewSMTPServer(tb, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, rules, sinktest.NewFaultRules(tb, 1)),
		hangingReceiver: sinktest.NewWebhookReceiver(tb, false, sinktest.NewFaultRules(tb, 1).EveryNth(1, sinktest.FaultHang))}
	h.Node = Start(tb, func(c *config.Config) {
		c.HTTP.MaxConnections = neighborMaxConnections
		c.Channels.Webhook.AllowCIDRs, c.Channels.Webhook.AllowHTTP = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}, true
		c.Channels.Email = email.Settings{Enabled: true, Host: h.relay.Host(), Port: h.relay.Port(), TLS: "none", From: "forebay@example.org", Connections: 8}
		c.Delivery.Workers, c.Delivery.SlowSlots = 8, 100
	})
	h.victim = h.Target()
	secret, err := h.Admin.WebhookSecret(context.Background(), "acme")
	h.must("read the secret", err)
	h.receiver = sinktest.NewWebhookReceiver(tb, false, nil, secret.Secret)
	return h
}

// MeasureLatency sends the good customer's messages, n times one of each priority, while the neighbour does
// their worst; nil means while nobody does. It returns how long each took to its receiver, sorted.
func (h *IsolationHarness) MeasureLatency(
	neighbor *NoisyNeighbor, useEmail bool, n int,
) (critical, normal []time.Duration) {
	h.tb.Helper()
	ctx, cancel := context.WithCancel(context.Background())
	defer h.workers.Wait()
	defer cancel()
	if neighbor != nil {
		h.noisyAccounts++ // each with a plan that is not used yet
		h.noisy = Target{h.URL, EnsureAccount(h.tb, h.Admin, fmt.Sprint("greedy-", h.noisyAccounts), "premium"), h.Client}
		neighbor.startAbuse(h, ctx)
	}
	for range n {
		waitCritical, waitNormal := h.submitAsVictim("critical", useEmail), h.submitAsVictim("normal", useEmail)
		critical, normal = append(critical, waitCritical()), append(normal, waitNormal())
	}
	slices.Sort(critical)
	slices.Sort(normal)
	return critical, normal
}

// submitAsVictim sends a message of the good customer's. The function that it returns waits until it has
// arrived, and says how long it took.
func (h *IsolationHarness) submitAsVictim(priority string, useEmail bool) (waitForDelivery func() time.Duration) {
	h.tb.Helper()
	m, deliveryCount := map[string]any{"channel": "webhook", "to": h.receiver.URL() + "/x", "body": "x", "priority": priority}, h.receiver.TimesAccepted
	if useEmail {
		m, deliveryCount = map[string]any{"channel": "email", "to": "someone@example.com", "subject": "s", "body": "x", "priority": priority}, h.relay.TimesAccepted
	}
	start := time.Now()
	id := h.MustSubmit(m)
	return func() time.Duration {
		h.tb.Helper()
		pollUntil(h.tb, time.Minute, time.Millisecond, "a message beside others arrives", func() bool { return deliveryCount(id) > 0 })
		return time.Since(start)
	}
}

// requestHeaders is that of a request of the greedy customer.
func (h *IsolationHarness) requestHeaders(requestLine string, fields ...string) string {
	return requestLine + " HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + h.noisy.APIKey + "\r\n" + strings.Join(append(fields, "", ""), "\r\n")
}

// connect connects from an address that is not the good customer's. It may be refused.
func (h *IsolationHarness) connect(ctx context.Context) net.Conn {
	conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).DialContext(ctx, "tcp", h.Addr().String())
	if err != nil {
		return nil
	}
	h.workers.Go(func() { <-ctx.Done(); conn.Close() })
	return conn
}

// holdConnections opens connections and sends text on each.
func (h *IsolationHarness) holdConnections(ctx context.Context, connections int, text string) {
	for range connections {
		if conn := h.connect(ctx); conn != nil {
			h.workers.Go(func() { _, _ = io.WriteString(conn, text) })
		}
	}
}

// streamEndlessBatch sends lines without end, and reads the answers or not.
func (h *IsolationHarness) streamEndlessBatch(ctx context.Context, line string, readResponses bool) {
	conn := h.connect(ctx)
	if conn == nil {
		return
	}
	if readResponses {
		h.workers.Go(func() { _, _ = io.Copy(io.Discard, conn) })
	}
	h.workers.Go(func() {
		_, err := io.WriteString(conn, h.requestHeaders("POST /v1/messages/batch", "Content-Type: application/x-ndjson", "Transfer-Encoding: chunked"))
		lines := strings.Repeat(line, 1000)
		for err == nil {
			_, err = fmt.Fprintf(conn, "%x\r\n%s\r\n", len(lines), lines)
		}
	})
}

// floodRequests asks the same again and again, from more connections than the plan has requests at a time.
func (h *IsolationHarness) floodRequests(ctx context.Context, method, path, body string) {
	noisy := h.noisy
	for range 120 {
		h.workers.Go(func() {
			for ctx.Err() == nil {
				_, _, _ = noisy.request(method, path, body)
			}
		})
	}
}

// submitBatch has the greedy customer send messages, as one batch.
func (h *IsolationHarness) submitBatch(n int, fieldsFor func(int) string) {
	h.tb.Helper()
	var lines strings.Builder
	for i := range n {
		lines.WriteString("{" + fieldsFor(i) + `,"body":"x"}` + "\n")
	}
	status, text, err := h.noisy.request(http.MethodPost, "/v1/messages/batch", lines.String(), "Content-Type", "application/x-ndjson")
	if err != nil || status != http.StatusOK || !strings.Contains(text, `"accepted"`) {
		h.tb.Fatalf("send a batch: %d %.200s, %v", status, text, err)
	}
}
