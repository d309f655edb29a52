package webhook

import (
	"cmp"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"net/netip"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"
	"text/template"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

const (
	maxResponseBodyBytes = 64 << 10
	// maxHTTP2BodyBytes is about HTTP/2's initial flow-control window. A larger body would wait for
	// the receiver's window updates, and hold up the other requests on its connection.
	maxHTTP2BodyBytes = 60 << 10
	// dialTimeout and tlsHandshakeTimeout are each capped at half of Config.Timeout, so that a slow
	// dial or handshake fails with its own error instead of the general request timeout.
	dialTimeout         = 5 * time.Second
	tlsHandshakeTimeout = 5 * time.Second
	bodyDrainTimeout    = time.Second // time limit for reading the rest of the response body
)

// Settings is the configuration section channels.webhook. Package config documents the struct tags.
type Settings struct {
	Enabled bool `yaml:"enabled" default:"true" change:"live"`
	// Timeout limits one request, from dialing to reading the response.
	Timeout    time.Duration `yaml:"timeout" default:"15s" range:"100ms 10m" change:"live"`
	DefaultTTL time.Duration `yaml:"default_ttl" default:"72h" range:"1s 30d" change:"live"`
	// AllowCIDRs lists networks that webhooks may always reach. It overrides both DenyCIDRs and the
	// ban on private addresses.
	AllowCIDRs []netip.Prefix `yaml:"allow_cidrs" change:"live"`
	DenyCIDRs  []netip.Prefix `yaml:"deny_cidrs" change:"live"`
	// AllowHTTP allows http:// URLs in addition to https://.
	AllowHTTP bool `yaml:"allow_http" change:"live"`
	// LegacyTLSHosts lists hosts for which TLS 1.0, TLS 1.1 and obsolete cipher suites are allowed.
	LegacyTLSHosts []string `yaml:"allow_legacy_tls" change:"live"`
	// SvixHeaders repeats the three webhook-* headers under the names that Svix uses. Svix signs in
	// the same way: https://docs.svix.com/receiving/verifying-payloads/how-manual.
	SvixHeaders bool `yaml:"svix_headers" change:"live"`
	// SignatureHeaders maps header names to templates, for receivers that verify another scheme
	// than Standard Webhooks. Each entry must pass ValidateSignatureHeader.
	SignatureHeaders map[string]string `yaml:"signature_headers" change:"live"`
}

// Config configures a Channel. The caller must have validated the Settings.
type Config struct {
	Settings
	Resolver       *outbound.Resolver       // if nil, the channel creates its own resolver
	Pool           *outbound.ConnectionPool // if nil, the channel creates its own pool
	Proxy          *url.URL                 // optional outbound proxy; see outbound.Dialer
	TLS            *tls.Config              // can add trusted CAs; nil means the default TLS configuration
	Accounts       Accounts
	Endpoints      Endpoints
	Keyring        *secret.Keyring // decrypts stored secrets; nil means no keys
	HealthMonitor  *HealthMonitor  // if nil, failing endpoints are never disabled
	FailureTracker *FailureTracker // records failing destinations; may be nil
	UserAgent      string
	// Only downloads use Breakers, because the dispatcher checks the breaker before it calls Send.
	// The field may be nil.
	Breakers *breaker.Registry
}

// Accounts provides the secrets and platforms of accounts.
type Accounts interface {
	// WebhookSecret returns the account's secret, which signs messages that are addressed to a URL
	// instead of a registered endpoint. It may block briefly.
	WebhookSecret(message.AccountID) (message.WebhookSecret, error)
	// PlatformOf returns the account's platform. It must not block.
	PlatformOf(message.AccountID) (_ account.Platform, found bool)
}

// Endpoints holds the registered endpoints of all accounts.
type Endpoints interface {
	// Get returns the endpoint with the given ID, or nil if there is none. It must not block.
	Get(id string) (e *endpoint.Endpoint, deleted bool)
	// ReportHealth replicates an endpoint's health to all nodes and returns the updated endpoint.
	// It returns an error if the endpoint has been modified since the health was observed.
	ReportHealth(context.Context, endpoint.ReportHealth) (*endpoint.Endpoint, error)
}

// Channel delivers messages as signed HTTP POST requests. It is safe for concurrent use.
type Channel struct {
	config     Config
	ssrfFilter *ssrfFilter
	dialer     *outbound.Dialer
	transport  *outbound.Transport
	// publicHostsOnlyChannel is a second Channel, which ignores the settings AllowCIDRs and
	// AllowHTTP. It sends to URLs that were set by an account's customers. It needs its own
	// transport, because the SSRF filter checks only new connections. A shared transport could
	// supply an existing connection to a private host.
	publicHostsOnlyChannel *Channel
	// platformChannel sends to the callback URLs of platforms, which only administrators set. It
	// has its own transport for the same reason.
	platformChannel *Channel
	// privateDialer is nil except in a platformChannel; see dial.
	privateDialer *outbound.Dialer

	headerTemplates []headerTemplate
}

var _ sink.Channel = (*Channel)(nil)

// New returns a webhook channel. No connection is opened until the first Send.
func New(cfg Config) *Channel {
	cfg.Resolver = cmp.Or(cfg.Resolver, &outbound.Resolver{})
	cfg.Pool = cmp.Or(cfg.Pool, &outbound.ConnectionPool{})
	channel := buildChannel(cfg)
	for name, source := range cfg.SignatureHeaders {
		parsed := template.Must(parseHeaderTemplate(name, source))
		channel.headerTemplates = append(channel.headerTemplates, headerTemplate{parsed})
	}
	channel.platformChannel = buildChannel(cfg)
	channel.platformChannel.privateDialer = &outbound.Dialer{Resolver: cfg.Resolver,
		CheckAddr: channel.ssrfFilter.checkPrivateAddr, Timeout: channel.dialer.Timeout}
	cfg.AllowCIDRs, cfg.AllowHTTP = nil, false
	channel.publicHostsOnlyChannel = buildChannel(cfg)
	return channel
}

// WithPublicHostsOnly returns the channel to use for validating an endpoint's URL and sending
// requests to that URL. If publicOnly is set (see endpoint.Endpoint.RequiresPublicHost), the
// result is a variant of c that allows only HTTPS to public hosts. Otherwise the result is c
// itself.
func (c *Channel) WithPublicHostsOnly(publicOnly bool) *Channel {
	if publicOnly {
		return c.publicHostsOnlyChannel
	}
	return c
}

// channelFor returns the variant of c whose address rules and connections apply to t.
func (c *Channel) channelFor(t *deliveryTarget) *Channel {
	if t.isPlatformURL && !t.publicHostsOnly {
		return c.platformChannel
	}
	return c.WithPublicHostsOnly(t.publicHostsOnly)
}

func buildChannel(cfg Config) *Channel {
	filter := newSSRFFilter(cfg.AllowCIDRs, cfg.DenyCIDRs, cfg.AllowHTTP)
	dialer := &outbound.Dialer{
		Resolver: cfg.Resolver, Proxy: cfg.Proxy, CheckAddr: filter.checkAddr, Timeout: min(dialTimeout, cfg.Timeout/2),
	}
	channel := &Channel{config: cfg, ssrfFilter: filter, dialer: dialer}
	channel.transport = &outbound.Transport{
		Pool:     cfg.Pool,
		Resolver: cfg.Resolver,
		Connect:  channel.connect,
		// Do not ask for compression. Most of the response body is discarded anyway, and a
		// compressed body could be a decompression bomb.
		DisableCompression: true,
	}
	return channel
}

// Close closes the idle connections. It must not be called while a Send is in flight.
func (c *Channel) Close() error {
	c.transport.Close()
	c.platformChannel.transport.Close()
	c.publicHostsOnlyChannel.transport.Close()
	return nil
}

// Send makes one delivery attempt. Unless the message is a test event, Send records the result in
// Config.HealthMonitor and Config.FailureTracker. If the message's endpoint is disabled, Send makes
// no request, and the message fails permanently.
func (c *Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	target, err := c.resolveTarget(&d.Record.Message)
	if err != nil {
		return sink.SendResult{}, err
	}
	if target.endpoint != nil && target.endpoint.IsDisabled() {
		text := "The endpoint is disabled. GET /v1/endpoints/" + target.endpoint.ID + " shows the reason."
		return sink.SendResult{}, permanentFailureError("endpoint_disabled", text, nil)
	}
	now := time.Now()
	target.signatureHeaders, err = c.renderSignatureHeaders(&d.Record, &target, now)
	if err != nil {
		return sink.SendResult{}, err // says nothing about the endpoint's health
	}
	sent, status, err := c.post(ctx, d, target, now)
	if !d.Record.IsTestEvent {
		c.config.HealthMonitor.observeAttempt(ctx, &d.Record, target, now, status, err)
		c.config.FailureTracker.recordResult(ctx, &d.Record, err)
	}
	return sent, err
}

// post sends one request and classifies the response. receivedStatus is the HTTP status code, or 0
// if no response was received.
func (c *Channel) post(
	ctx context.Context, d *sink.Delivery, target deliveryTarget, now time.Time,
) (sendResult sink.SendResult, receivedStatus int, err error) {
	reqCtx, cancel := context.WithTimeout(outbound.WithAccount(ctx, d.Record.Account), c.config.Timeout)
	defer cancel()
	req, usedConn, err := c.newRequest(reqCtx, d, target, now)
	if err != nil {
		return sendResult, 0, err
	}

	transport := c.channelFor(&target).transport
	roundTrip := transport.RoundTrip
	if d.Attempt == 1 && len(d.Record.Body) <= maxHTTP2BodyBytes {
		roundTrip = transport.RoundTripHTTP2
	}
	// Unlike http.Client.Do, RoundTrip does not follow redirects.
	resp, err := roundTrip(req)
	if err != nil {
		resp = &http.Response{StatusCode: usedConn.Load().responseStatus(), Body: http.NoBody}
		if resp.StatusCode == 0 {
			return sendResult, 0, classifyNoResponse(ctx, reqCtx, err, usedConn)
		}
	}

	status, excerpt := resp.StatusCode, ""
	if status == http.StatusSwitchingProtocols {
		// Close the body without reading it. The body of a 101 Switching Protocols response is the
		// raw connection, and reads from that connection would ignore the context's deadline.
		_ = resp.Body.Close()
	} else if resp.Body != http.NoBody {
		drainTimer := time.AfterFunc(bodyDrainTimeout, cancel)
		bodyPrefix := drainBody(resp.Body)
		drainTimer.Stop()
		status = effectiveStatusCode(target.url.Hostname(), status, bodyPrefix)
		// An account can read the attempts of its callbacks, but must not see what its platform's
		// server responds.
		if !target.isPlatformURL {
			secrets := append(secretHeaderValues(target.headers), target.secretURLParts()...)
			excerpt = redactedExcerpt(bodyPrefix, append(secrets, target.signatureDigests()...))
		}
	}

	err = sink.WithResponseExcerpt(classifyStatus(status, sink.ParseRetryAfter(resp.Header, time.Now(), maxRetryAfter),
		d.Record.Attempts), excerpt)
	isPrivate := excerpt != "" && c.channelFor(&target).mayBeInAllowCIDRs(usedConn.Load())
	if deliveryErr := sink.AsDeliveryError(err); deliveryErr != nil {
		deliveryErr.IsResponsePrivate = isPrivate
		return sendResult, status, deliveryErr
	}
	return sink.SendResult{ChannelCode: strconv.Itoa(resp.StatusCode), Delivered: true,
		ResponseExcerpt: excerpt, IsResponsePrivate: isPrivate}, status, nil
}

// mayBeInAllowCIDRs reports whether the receiver at the other end of conn may be in
// Settings.AllowCIDRs. A connection through a proxy does not show the receiver's address, so any
// such receiver may be in those networks.
func (c *Channel) mayBeInAllowCIDRs(conn net.Conn) bool {
	if len(c.config.AllowCIDRs) == 0 {
		return false
	}
	remote, err := netip.ParseAddrPort(conn.RemoteAddr().String())
	return c.config.Proxy != nil || err != nil ||
		containsAddr(c.config.AllowCIDRs, outbound.UnmapNAT64(remote.Addr().Unmap().WithZone("")))
}

func permanentFailureError(code, text string, cause error) error {
	return sink.Classification{
		Outcome: sink.OutcomePermanentFailure, Code: code, Text: text,
	}.ToErrorWithoutResponse(cause)
}

// newRequest builds the signed request for a delivery. The second result is an atomic pointer that
// is nil at first. Once the transport has chosen a connection for the request, the pointer holds
// that connection.
func (c *Channel) newRequest(
	ctx context.Context, d *sink.Delivery, target deliveryTarget, now time.Time,
) (*http.Request, *atomic.Pointer[responseRecordingConn], error) {
	webhookID, body := d.Record.WebhookIDHeader(), []byte(d.Record.Body)
	secrets := target.activeSecrets(now)
	signature, err := signatureHeaderValue(webhookID, now, body, secrets...)
	if err != nil {
		return nil, nil, err
	}

	usedConn := new(atomic.Pointer[responseRecordingConn])
	trace := &httptrace.ClientTrace{
		GetConn: func(string) { usedConn.Store(nil) },
		GotConn: func(c httptrace.GotConnInfo) {
			conn, isHTTP1 := c.Conn.(*responseRecordingConn)
			if isHTTP1 {
				conn.startRequest(c.Reused)
			} else {
				// The bytes on an HTTP/2 connection say nothing about one request.
				conn = &responseRecordingConn{Conn: c.Conn, mayHaveSentRequest: true,
					reused: c.Reused}
			}
			usedConn.Store(conn)
		},
	}
	ctx = httptrace.WithClientTrace(ctx, trace)

	// The request reads from the record, so that the copy in body is not held until the response.
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, target.url.String(),
		strings.NewReader(d.Record.Body))
	if err != nil {
		return nil, nil, permanentFailureError("invalid_recipient", "The URL is invalid.",
			withoutURL(err))
	}

	h := req.Header
	for name, value := range target.headers {
		h.Set(name, value)
	}
	h.Set("User-Agent", c.config.UserAgent)
	h.Set("Content-Type", contentType(body, d.Record.Parts))
	for name, value := range target.signatureHeaders {
		h.Del(name)
		if value != "" {
			h[name] = []string{value} // spelled as the previous sender did
		}
	}

	if d.Record.Type != "" {
		h["forebay-event-type"] = []string{d.Record.Type}
	}
	if d.Record.IsTestEvent {
		h["forebay-test-event"] = []string{"true"}
	}
	eventTime := d.Record.WebhookID().Time()
	h["forebay-event-time"] = []string{eventTime.Format(message.TimestampLayout)}

	// Assign these headers directly to the map, so that their names stay in lowercase, as Standard
	// Webhooks spells them. Some receivers look headers up case-sensitively.
	h["webhook-id"] = []string{webhookID}
	h["webhook-timestamp"] = []string{strconv.FormatInt(now.Unix(), 10)}
	h["webhook-signature"] = []string{signature}
	if c.config.SvixHeaders {
		for _, name := range []string{"id", "timestamp", "signature"} {
			h["svix-"+name] = h["webhook-"+name]
		}
	}

	if trace := d.Record.TraceParent; trace != "" {
		h.Set("Traceparent", trace)
	}
	return req, usedConn, nil
}

// contentType returns the Content-Type for a message body. A bare number or quoted string is valid
// JSON, but is more likely to be plain text, such as a one-time code. Such a body is therefore sent
// as text unless the message marks it as JSON.
func contentType(body []byte, fields *message.ChannelFields) string {
	v := jsontext.Value(body)
	isObjectOrArray := (v.Kind() == '{' || v.Kind() == '[') && v.IsValid(message.PayloadJSONOptions)
	if isObjectOrArray || (fields != nil && fields.BodyIsJSON) {
		return "application/json"
	}
	return "text/plain; charset=utf-8"
}

// secretHeaderValues returns the header values that must be redacted from the response excerpt,
// because some receivers echo the request in their response.
func secretHeaderValues(customHeaders map[string]string) (secrets []string) {
	for _, value := range customHeaders {
		secrets = append(secrets, value)
		// If the value starts with a scheme such as "Bearer", also redact the bare token that
		// follows the scheme.
		if _, token, ok := strings.Cut(value, " "); ok {
			secrets = append(secrets, token)
		}
	}
	return secrets
}

// redactedExcerpt returns the excerpt for a result of drainBody. If drainBody has cut the response
// in the middle of a secret, the excerpt also omits the beginning of that secret.
//
// All secrets are located before any is replaced. A customer could otherwise choose a header value
// that overlaps another secret, so that the rest of that secret is no longer recognized.
func redactedExcerpt(bodyPrefix []byte, secrets []string) string {
	body, isCut := string(bodyPrefix), len(bodyPrefix) >= sink.MaxExcerptBytes
	var redacted strings.Builder
	secretEnd := 0 // the end of the secrets found so far
	for i := range len(body) {
		isInsideSecret := i < secretEnd
		for _, secret := range secrets {
			if strings.HasPrefix(body[i:], secret) {
				secretEnd = max(secretEnd, i+len(secret))
			} else if isCut && strings.HasPrefix(secret, body[i:]) {
				return sink.SanitizedExcerpt(redacted.String())
			}
		}
		if i >= secretEnd {
			redacted.WriteByte(body[i])
		} else if !isInsideSecret {
			redacted.WriteString("…")
		}
	}
	return sink.SanitizedExcerpt(redacted.String())
}

// drainBody reads and closes a response body so that the connection can be reused. It returns the
// first sink.MaxExcerptBytes of the body. If the body is too long to read to the end, the
// connection is closed.
func drainBody(body io.ReadCloser) []byte {
	prefix, _ := io.ReadAll(io.LimitReader(body, sink.MaxExcerptBytes))
	_, _ = io.CopyN(io.Discard, body, maxResponseBodyBytes+1)
	_ = body.Close()
	return prefix
}
