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

// Neighbour is something that is shared, and somebody who does the worst with it that they may: a
// customer within their plan, or a stranger. Whoever adds a shared thing adds a row to Neighbours.
type Neighbour struct {
	Shared string
	Mail   bool // the good customer's messages are mails; else they are webhooks
	// worst begins, and returns when it is under way. It goes on until ctx ends; h.running knows of
	// it.
	worst func(h *Neighbourhood, ctx context.Context)
}

// Neighbours is the table.
var Neighbours = []Neighbour{
	{"connections: idle ones", false, func(h *Neighbourhood, ctx context.Context) { h.hold(ctx, 2*neighbourConnections, "") }},
	{"connections: half of a request", false, func(h *Neighbourhood, ctx context.Context) {
		h.hold(ctx, 2*neighbourConnections, "GET /healthz HTTP/1.1\r\nHo")
	}},
	{"connections: answers that nobody reads", false, func(h *Neighbourhood, ctx context.Context) {
		h.hold(ctx, 2*neighbourConnections, strings.Repeat("GET /openapi.yaml HTTP/1.1\r\nHost: x\r\n\r\n", 100))
	}},
	{"memory for bodies: reports that WhatsApp did not send", false, func(h *Neighbourhood, ctx context.Context) {
		h.hold(ctx, 50, "POST /hooks/whatsapp HTTP/1.1\r\nHost: x\r\nX-Hub-Signature-256: sha256=00\r\nContent-Length: 4000000\r\n\r\n"+strings.Repeat("x", 100_000))
	}},
	{"memory for bodies: large and slow ones", false, func(h *Neighbourhood, ctx context.Context) {
		h.hold(ctx, 100, h.head("POST /v1/messages", "Content-Type: application/json", "Content-Length: 250000")+strings.Repeat("x", 100_000))
	}},
	{"feeds", false, func(h *Neighbourhood, ctx context.Context) { h.hold(ctx, 200, h.head("GET /v1/stream")) }},
	{"disk for answers: batches that read none", false, func(h *Neighbourhood, ctx context.Context) {
		for range 4 {
			h.batch(ctx, "{\n", false)
		}
	}},
	{"lines of a batch: refused ones", false, func(h *Neighbourhood, ctx context.Context) {
		for range 4 {
			h.batch(ctx, `{"channel":"archive","body":"x"}`+"\n", true)
		}
	}},
	{"requests: messages over the limit", false, func(h *Neighbourhood, ctx context.Context) {
		h.ask(ctx, http.MethodPost, "/v1/messages", `{"channel":"archive","body":"x"}`)
	}},
	{"questions: usage", false, func(h *Neighbourhood, ctx context.Context) { h.ask(ctx, http.MethodGet, "/v1/usage", "") }},
	{"questions: lists for an unused reference", false, func(h *Neighbourhood, ctx context.Context) {
		h.ask(ctx, http.MethodGet, "/v1/messages?client_ref=never", "")
	}},
	{"places of a channel: a receiver that never answers", false, func(h *Neighbourhood, _ context.Context) {
		h.send(200, func(int) string { return `"channel":"webhook","to":"` + h.dead.URL() + `/x"` })
	}},
	{"places of a channel: dead addresses", false, func(h *Neighbourhood, _ context.Context) {
		h.send(200, func(n int) string { return fmt.Sprintf(`"channel":"webhook","to":"http://127.0.2.%d:1/x"`, n+1) })
	}},
	{"a relay: refused mails", true, func(h *Neighbourhood, _ context.Context) {
		h.send(50, func(n int) string {
			return fmt.Sprintf(`"channel":"email","subject":"s","to":"%s"`, refusedRecipient(n))
		})
	}},
}

const (
	neighbourConnections = 200 // http.max_connections
	refusedRecipients    = 50
)

func refusedRecipient(n int) string { return fmt.Sprintf("nobody-%d@example.org", n%refusedRecipients) }

// Neighbourhood is an appliance with a customer who does nothing unusual, and one who does.
type Neighbourhood struct {
	*Node
	good, greedy Target
	hooks, dead  *sinktest.WebhookReceiver
	relay        *sinktest.SMTPServer
	others       int
	running      sync.WaitGroup
}

// NewNeighbourhood starts one.
func NewNeighbourhood(tb testing.TB) *Neighbourhood {
	tb.Helper()
	rules := sinktest.NewFaultRules(tb, 1)
	for n := range refusedRecipients {
		rules.ForRecipient(refusedRecipient(n), "rcpt 550 5.1.1")
	}
	h := &Neighbourhood{relay: sinktest.NewSMTPServer(tb, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, rules, sinktest.NewFaultRules(tb, 1)),
		dead: sinktest.NewWebhookReceiver(tb, false, sinktest.NewFaultRules(tb, 1).EveryNth(1, sinktest.FaultHang))}
	h.Node = Start(tb, func(c *config.Config) {
		c.HTTP.MaxConnections = neighbourConnections
		c.Channels.Webhook.AllowCIDRs, c.Channels.Webhook.AllowHTTP = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}, true
		c.Channels.Email = email.Settings{Enabled: true, Host: h.relay.Host(), Port: h.relay.Port(), TLS: "none", From: "forebay@example.org", Connections: 8}
		c.Delivery.Workers, c.Delivery.SlowSlots = 8, 100
	})
	h.good = h.Target()
	secret, err := h.Admin.WebhookSecret(context.Background(), "acme")
	h.must("read the secret", err)
	h.hooks = sinktest.NewWebhookReceiver(tb, false, nil, secret.Secret)
	return h
}

// Beside sends the good customer's messages, n times one of each priority, while the neighbour does
// their worst; nil means while nobody does. It returns how long each took to its receiver, sorted.
func (h *Neighbourhood) Beside(
	other *Neighbour, mail bool, n int,
) (critical, normal []time.Duration) {
	h.tb.Helper()
	ctx, end := context.WithCancel(context.Background())
	defer h.running.Wait()
	defer end()
	if other != nil {
		h.others++ // each with a plan that is not used yet
		h.greedy = Target{h.URL, Account(h.tb, h.Admin, fmt.Sprint("greedy-", h.others), "premium"), h.Client}
		other.worst(h, ctx)
	}
	for range n {
		first, second := h.post("critical", mail), h.post("normal", mail)
		critical, normal = append(critical, first()), append(normal, second())
	}
	slices.Sort(critical)
	slices.Sort(normal)
	return critical, normal
}

// post sends a message of the good customer's. The function that it returns waits until it has
// arrived, and says how long it took.
func (h *Neighbourhood) post(priority string, mail bool) (arrival func() time.Duration) {
	h.tb.Helper()
	m, times := map[string]any{"channel": "webhook", "to": h.hooks.URL() + "/x", "body": "x", "priority": priority}, h.hooks.TimesAccepted
	if mail {
		m, times = map[string]any{"channel": "email", "to": "someone@example.com", "subject": "s", "body": "x", "priority": priority}, h.relay.TimesAccepted
	}
	start := time.Now()
	id := h.Post(m)
	return func() time.Duration {
		h.tb.Helper()
		eventually(h.tb, time.Minute, time.Millisecond, "a message beside others arrives", func() bool { return times(id) > 0 })
		return time.Since(start)
	}
}

// head is that of a request of the greedy customer.
func (h *Neighbourhood) head(line string, fields ...string) string {
	return line + " HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + h.greedy.Key + "\r\n" + strings.Join(append(fields, "", ""), "\r\n")
}

// connect connects from an address that is not the good customer's. It may be refused.
func (h *Neighbourhood) connect(ctx context.Context) net.Conn {
	conn, err := (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}}).DialContext(ctx, "tcp", h.Addr().String())
	if err != nil {
		return nil
	}
	h.running.Go(func() { <-ctx.Done(); conn.Close() })
	return conn
}

// hold opens connections and sends text on each.
func (h *Neighbourhood) hold(ctx context.Context, connections int, text string) {
	for range connections {
		if conn := h.connect(ctx); conn != nil {
			h.running.Go(func() { _, _ = io.WriteString(conn, text) })
		}
	}
}

// batch sends lines without end, and reads the answers or not.
func (h *Neighbourhood) batch(ctx context.Context, line string, reads bool) {
	conn := h.connect(ctx)
	if conn == nil {
		return
	}
	if reads {
		h.running.Go(func() { _, _ = io.Copy(io.Discard, conn) })
	}
	h.running.Go(func() {
		_, err := io.WriteString(conn, h.head("POST /v1/messages/batch", "Content-Type: application/x-ndjson", "Transfer-Encoding: chunked"))
		lines := strings.Repeat(line, 1000)
		for err == nil {
			_, err = fmt.Fprintf(conn, "%x\r\n%s\r\n", len(lines), lines)
		}
	})
}

// ask asks the same again and again, from more connections than the plan has requests at a time.
func (h *Neighbourhood) ask(ctx context.Context, method, path, body string) {
	greedy := h.greedy
	for range 120 {
		h.running.Go(func() {
			for ctx.Err() == nil {
				_, _, _ = greedy.ask(method, path, body)
			}
		})
	}
}

// send has the greedy customer send messages, as one batch.
func (h *Neighbourhood) send(n int, to func(int) string) {
	h.tb.Helper()
	var lines strings.Builder
	for i := range n {
		lines.WriteString("{" + to(i) + `,"body":"x"}` + "\n")
	}
	status, text, err := h.greedy.ask(http.MethodPost, "/v1/messages/batch", lines.String(), "Content-Type", "application/x-ndjson")
	if err != nil || status != http.StatusOK || !strings.Contains(text, `"accepted"`) {
		h.tb.Fatalf("send a batch: %d %.200s, %v", status, text, err)
	}
}
