package gateway

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"net/http"
	"net/http/httptrace"
	"net/netip"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// maxResponseBodyBytes is large because many providers echo the whole message in their response.
const maxResponseBodyBytes = 1 << 20

// Channel sends messages through one HTTP provider. It is safe for concurrent use.
type Channel struct {
	// ReportURL returns the URL for a message's delivery reports, or "" to request none. It may be
	// nil, and must be set before the first Send.
	ReportURL func(message.ID) string
	// Credentials must be set before the first Send if the settings have AccountSettings.
	Credentials sink.CredentialSource

	settings      Settings
	templates     *requestTemplates
	recipients    *RecipientParser
	content       OptionalContent
	wordsToRedact []string // cached result of Settings.wordsToRedact
	transport     *outbound.Transport
	login         *serviceAccount // nil without a service account
	// unescapedSettings lists the account settings that a template outputs without escaping.
	unescapedSettings []string
	mayBeTollFree     bool // cached result of Settings.mayBeTollFree
}

var _ sink.Channel = (*Channel)(nil)

var errAddressForbidden = errors.New("add the provider's network to its allow_cidrs setting")

// New validates the settings and returns a channel that connects through dialer. No connection is
// opened until the first Send. If pool is nil, the channel creates its own pool.
func New(s Settings, dialer outbound.Dialer, pool *outbound.ConnectionPool) (*Channel, error) {
	// Validate again, now that the token has been loaded.
	if configErrs := s.Validate(); len(configErrs) > 0 {
		return nil, errors.New(sink.SummarizeResponse(configErrs[0].Error(), s.Token.Reveal()))
	}

	t, configErr := parseTemplates(&s)
	if configErr != nil {
		return nil, configErr
	}
	recipients, err := NewRecipientParser(s.RecipientFormat)
	if err != nil {
		return nil, fmt.Errorf("compile recipient_pattern: %w", err)
	}

	var login *serviceAccount
	if key := s.ServiceAccount.Reveal(); key != "" {
		if login, err = newServiceAccount(key, s.ServiceAccountScope); err != nil {
			return nil, err
		}
		s.Username = cmp.Or(s.Username, login.projectID)
	}

	if originalCheckAddr := dialer.CheckAddr; originalCheckAddr != nil {
		dialer.CheckAddr = func(to netip.AddrPort, dialedAddr netip.Addr) error {
			if err := originalCheckAddr(to, dialedAddr); err != nil {
				return fmt.Errorf("%w (%v)", errAddressForbidden, err)
			}
			return nil
		}
	}
	transport := dialer.NewTransport(pool)
	// Do not reuse connections for GET: the transport automatically retries a GET if a reused
	// connection breaks, which would send the message twice.
	transport.DisableKeepAlives = s.Method == http.MethodGet

	return &Channel{settings: s, templates: t, recipients: recipients, login: login,
		wordsToRedact: s.wordsToRedact(), transport: transport, content: s.OptionalContent(),
		unescapedSettings: s.findUnescapedAccountSettings(t), mayBeTollFree: s.mayBeTollFree()}, nil
}

// Close closes the idle connections. It must not be called while a Send is in flight.
func (c *Channel) Close() error {
	c.transport.Close()
	return nil
}

// Validate returns a failure if the recipient is not in the format that the provider requires. The
// public API checks the format too, but messages that an operator resends or sends as a test do not
// pass through that API.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	if _, violation := c.recipients.Parse(m.To); violation != "" {
		return permanentFailure.WithReason("invalid_recipient", "The recipient "+violation+".").
			ToClientVisibleFailure()
	}
	return nil
}

// Send renders the request for a message, sends it, and classifies the response.
func (c *Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	r := &d.Record
	if c.settings.TakesPhoneNumbers() {
		if err := c.settings.AllowedCountries.CheckDelivery(&r.Message); err != nil {
			return sink.SendResult{}, err
		}
	}
	// The API has checked this, but the templates may have changed since.
	if len(dataOf(&r.Message)) > 0 && !c.content.hasData {
		return sink.SendResult{}, renderFailure.ToErrorWithoutResponse(
			errors.New("the message has data, but no template uses .Data"))
	}

	ctx = outbound.WithAccount(ctx, r.Account)
	sender, err := c.credentialsOf(ctx, r.Account)
	if err != nil {
		return sink.SendResult{}, err
	}

	data, token := c.buildTemplateData(d, sender), sender.Token.Reveal()
	req, configErr := c.templates.render(data)
	if configErr == nil {
		configErr = req.validate()
	}
	if configErr != nil {
		return sink.SendResult{},
			renderFailure.ToErrorWithoutResponse(errors.New(sink.SummarizeResponse(configErr.Error(), token)))
	}

	secrets := req.secretsToRedact(token, data.ReportURL)
	resp, mayHaveSent, err := c.doRequest(ctx, req, r.TraceParent)
	if errors.Is(err, errAddressForbidden) && c.Credentials != nil {
		// A stopped service would tell the account that its credentials are wrong.
		return sink.SendResult{}, connectionFailure.ToErrorWithoutResponse(errAddressForbidden)
	} else if err != nil {
		return sink.SendResult{}, noResponseError(ctx, err, mayHaveSent, slices.Concat(secrets, c.wordsToRedact))
	}

	if c.login != nil && c.settings.classify(resp) == authFailure {
		c.login.discardToken(token)
	}

	result, err := c.classifyResponse(resp, &r.Message, secrets)
	result.ResponseFormat = resp.format()
	if err == nil && d.IsProviderTest { // an error already quotes the response
		secrets = slices.Concat(secrets, c.wordsToRedact)
		result.ResponseExcerpt = sink.SanitizedExcerpt(string(resp.body), secrets...)
	}
	return result, err
}

func (c *Channel) buildTemplateData(d *sink.Delivery, sender sink.Credentials) templateData {
	r := &d.Record
	f := templateData{To: r.To, Body: r.Body, ID: r.ID.String(), ClientRef: r.ClientRef,
		Subject:  r.Subject,
		Data:     dataOf(&r.Message),
		Account:  message.AccountID(r.Account).Name().String(),
		Priority: r.Priority.String(),
		Metadata: make(map[string]string, len(r.Metadata)),
		From:     sender.From,
		Username: sender.Username,
		Token:    sender.Token.Reveal()}
	if c.ReportURL != nil {
		f.ReportURL = c.ReportURL(r.ID)
	}
	for _, pair := range r.Metadata {
		f.Metadata[pair.Key] = pair.Value
	}
	if !d.ExpiresAt.IsZero() {
		// The message may have expired since the attempt began, and 0 would mean no limit.
		f.TTLSeconds = max(1, int(math.Ceil(time.Until(d.ExpiresAt).Seconds())))
		f.ExpiresUnix = d.ExpiresAt.Unix()
	}
	return f
}

// doRequest sends a rendered request. If it returns an error, mayHaveSent reports whether the
// provider may have received the message.
func (c *Channel) doRequest(
	ctx context.Context, rendered *renderedRequest, traceParent string,
) (_ response, mayHaveSent bool, _ error) {
	var headersWritten atomic.Bool
	ctx = httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		WroteHeaderField: func(string, []string) { headersWritten.Store(true) },
	})

	req, err := http.NewRequestWithContext(ctx, c.settings.Method, rendered.url,
		bytes.NewReader(rendered.body))
	if err != nil {
		return response{}, false, err
	}
	req.Header = rendered.header.Clone()
	if traceParent != "" {
		req.Header.Set("Traceparent", traceParent)
	}

	// Use RoundTrip rather than http.Client, which follows redirects and could thereby leak the
	// token to another host.
	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return response{}, headersWritten.Load(), err
	}
	defer resp.Body.Close()

	result := response{status: resp.StatusCode, contentType: resp.Header.Get("Content-Type"),
		retryAfter: sink.ParseRetryAfter(resp.Header, time.Now(), maxRetryAfter)}
	if result.status == http.StatusSwitchingProtocols {
		// Do not read the body of a 101 Switching Protocols response. That body is the raw
		// connection, and reads from it would ignore the context's deadline.
		return result, true, nil
	}

	result.body, err = outbound.ReadBody(resp, maxResponseBodyBytes)
	needsBody := slices.ContainsFunc(c.settings.Rules, func(rule Rule) bool {
		return rule.inspectsBodyForStatus(result.status)
	})
	if err != nil && result.status/100 == 2 && needsBody {
		// Only the response body shows whether the provider accepted the message, and the body
		// could not be read.
		return response{}, true, err
	}
	return result, true, nil
}

// personalDataToRedact returns the message's body and recipient, which must be redacted from errors
// that operators see.
func personalDataToRedact(m *message.Message) (texts []string) {
	for _, text := range []string{m.Body, m.To, strings.TrimPrefix(m.To, "+")} {
		if len(text) >= minLengthToRedact {
			texts = append(texts, text)
		}
	}
	return texts
}
