package whatsapp

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/nyaruka/phonenumbers"
	"golang.org/x/time/rate"

	"forebay/sink"
	"forebay/wal/message"
)

// Settings has the keys of the section channels.whatsapp, and of other senders of WhatsApp. Package
// config explains the tags.
type Settings struct {
	Enabled       bool   `yaml:"enabled" sender:"-" change:"live"`
	BaseURL       string `yaml:"base_url" default:"https://graph.facebook.com" change:"live"`
	APIVersion    string `yaml:"api_version" default:"v23.0" change:"live"`
	PhoneNumberID string `yaml:"phone_number_id" change:"live"`

	AccessTokenFile string `yaml:"access_token_file" change:"live"` // for sending
	AppSecretFile   string `yaml:"app_secret_file" change:"live"`   // for the signatures of reports
	VerifyTokenFile string `yaml:"verify_token_file" change:"live"` // for subscribing to reports

	MessagesPerSecond int    `yaml:"messages_per_second" sender:"-" default:"80" range:"1 10000" change:"live"`
	UnknownOutcome    string `yaml:"unknown_outcome" sender:"-" oneof:"retry fail" change:"live"`
	Fallback          string `yaml:"fallback" sender:"-" change:"live"`

	// These are the contents of the files.
	AccessToken message.Secret `yaml:"-"`
	AppSecret   message.Secret `yaml:"-"`
	VerifyToken message.Secret `yaml:"-"`
}

// Config configures a Channel. It has been checked.
type Config struct {
	Settings
	Dialer *sink.Dialer // nil means a default one
	Proof  ProofFunc
}

// ProofFunc returns what nobody outside can know of a message that was sent from a number. Updates
// bring it back: so those of one number can't speak of a message that was sent from another's.
type ProofFunc func(number string, id message.ID) string

// callbackData returns our name for a message that was sent from a number.
func (p ProofFunc) callbackData(number string, id message.ID) string {
	return id.String() + "." + p(number, id)
}

// qualifiedProviderID returns the name under which a message is known that has this one at Meta. Names are only
// compared for the same number: see message.BareProviderID.
func qualifiedProviderID(number, wamid string) string {
	if wamid == "" {
		return ""
	}
	return number + " " + wamid
}

// SentFrom reports whether the message with this name was sent from a number.
func SentFrom(number, providerID string) bool { return strings.HasPrefix(providerID, number+" ") }

// Channel sends messages from one phone number. It is safe for concurrent use.
type Channel struct {
	url              string
	phoneNumberID    string
	proof            ProofFunc
	token            string
	transport        *sink.RotatingTransport
	recipientLimiter recipientLimiter
}

var _ sink.Channel = (*Channel)(nil)

// New makes a channel. It connects with the first Send.
func New(cfg Config) (*Channel, error) {
	token := cfg.AccessToken.Reveal()
	if strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return nil, errors.New("the file does not hold a token alone")
	}
	messagesURL, err := url.JoinPath(cfg.BaseURL, cfg.APIVersion, cfg.PhoneNumberID, "messages")
	if err != nil {
		return nil, fmt.Errorf("whatsapp: base URL: %w", err)
	}
	cfg.Dialer = cmp.Or(cfg.Dialer, &sink.Dialer{Resolver: &sink.Resolver{}})
	return &Channel{
		url:           messagesURL,
		phoneNumberID: cfg.PhoneNumberID,
		proof:         cfg.Proof,
		token:         token,
		transport: &sink.RotatingTransport{New: func() *http.Transport {
			return &http.Transport{
				DialContext:         cfg.Dialer.DialContext,
				TLSClientConfig:     sink.ClientTLSConfig(),
				TLSHandshakeTimeout: 5 * time.Second,
				MaxIdleConnsPerHost: 64,
				IdleConnTimeout:     90 * time.Second,
			}
		}},
	}, nil
}

// Close closes the idle connections. No Send may be under way.
func (c *Channel) Close() error {
	c.transport.CloseIdleConnections()
	return nil
}

func (c *Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	to := d.Record.To
	if wait := c.recipientLimiter.reserve(to, effectivePriority(&d.Record), time.Now()); wait > 0 {
		return sink.SendResult{}, classifyError(0, graphCodePairRateLimit, 0, false).Err("", wait, nil)
	}
	body, err := renderRequestBody(c.proof.callbackData(c.phoneNumberID, d.Record.ID), &d.Record.Message)
	if err != nil {
		return sink.SendResult{}, rejected.WithReason(codeInvalidContent, "The message cannot be written as JSON.").Err("", 0, err)
	}
	r, err := c.post(ctx, d.Record.TraceParent, body)
	if err != nil {
		return sink.SendResult{}, err
	}
	if r.Error.Code == graphCodePairRateLimit {
		c.recipientLimiter.recordThrottled(to, time.Now())
	}
	sent, err := classifyResponse(r, to)
	sent.ProviderID = qualifiedProviderID(c.phoneNumberID, sent.ProviderID)
	return sent, err
}

func (c *Channel) post(ctx context.Context, traceParent string, body []byte) (apiResponse, error) {
	var mayHaveSent atomic.Bool
	traceCtx := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		// As soon as something is written, nobody can say that it wasn't sent.
		WroteHeaderField: func(string, []string) { mayHaveSent.Store(true) },
	})
	req, err := http.NewRequestWithContext(traceCtx, http.MethodPost, c.url, bytes.NewReader(body))
	if err != nil {
		return apiResponse{}, err
	}
	req.Header.Set("Authorization", "Bearer "+c.token)
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("User-Agent", "Forebay")
	if traceParent != "" {
		req.Header.Set("Traceparent", traceParent)
	}
	// Without an Idempotency-Key: Meta has no such thing, and net/http would repeat the call by
	// itself.
	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return apiResponse{}, noResponseError(ctx, err, mayHaveSent.Load())
	}
	defer resp.Body.Close()
	return readResponse(resp, time.Now()), nil
}

// legacyNumberPattern matches numbers of old plans, by which WhatsApp still knows people: in Mexico mobile ones
// with a 1 before them, and in Ivory Coast those with eight digits.
var legacyNumberPattern = regexp.MustCompile(`^\+(521\d{10}|225\d{8})$`)

// Validate reports whether the number can exist in its country's plan.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	if strings.HasPrefix(m.To, "+000") && m.Test {
		return nil // such a recipient determines the outcome of a test
	}
	// Without the plus, Meta would put the sender's own country code before the number, and deliver
	// to somebody else.
	number, err := phonenumbers.Parse(m.To, "")
	if !strings.HasPrefix(m.To, "+") || len(m.To) < len("+1234567") || err != nil ||
		!phonenumbers.IsPossibleNumber(number) && !legacyNumberPattern.MatchString(m.To) {
		return rejected.WithReason("invalid_recipient", "The number cannot exist in its country's plan.").Failure()
	}
	if m.Parts == nil && strings.TrimSpace(m.Body) == "" {
		return rejected.WithReason(codeInvalidContent, "The text is empty or only space.").Failure()
	}
	return nil
}

// Destination returns the destination of a message: the sending number, the recipient's country and
// the template. WhatsApp may refuse each of these by itself. See message.Record.
func Destination(provider string, m *message.Message) string {
	country := ""
	if number, err := phonenumbers.Parse(m.To, ""); err == nil {
		country = "+" + strconv.Itoa(int(number.GetCountryCode()))
	}
	destination := provider + "/" + country
	if m.Parts != nil && m.Parts.Template != nil {
		name := m.Parts.Template.Name
		destination += "/" + name[:min(len(name), 400)]
	}
	return destination
}

func newPairBucket() *rate.Limiter {
	return rate.NewLimiter(rate.Every(recipientInterval), recipientBurst)
}
