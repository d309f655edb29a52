package whatsapp

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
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

	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

// Settings is the configuration section channels.whatsapp. Each additional WhatsApp provider is
// configured with the same type. Package config documents the struct tags.
type Settings struct {
	Enabled       bool   `yaml:"enabled" provider:"-" change:"live"`
	BaseURL       string `yaml:"base_url" default:"https://graph.facebook.com" change:"live"`
	APIVersion    string `yaml:"api_version" default:"v23.0" change:"live"`
	PhoneNumberID string `yaml:"phone_number_id" change:"live"`

	AccessTokenFile string `yaml:"access_token_file" change:"live"` // authorizes API requests
	// AppSecretFile is the path of the file with the secret that verifies the signatures of Meta's
	// status updates.
	AppSecretFile string `yaml:"app_secret_file" change:"live"`
	// VerifyTokenFile is the path of the file with the token for Meta's webhook subscription
	// handshake.
	VerifyTokenFile string `yaml:"verify_token_file" change:"live"`
	// ReplyAccount names the account that gets the replies that quote no known message.
	ReplyAccount string        `yaml:"reply_account" change:"live"`
	Replies      sink.Keywords `yaml:"replies"` // the operator's words

	AllowedCountries sink.AllowedCountries `yaml:"allowed_countries" change:"live"`

	MessagesPerSecond    int    `yaml:"messages_per_second" provider:"-" default:"80" range:"1 10000" change:"live"`
	UnknownOutcomePolicy string `yaml:"unknown_outcome" provider:"-" oneof:"retry fail" change:"live"`
	Fallback             string `yaml:"fallback" provider:"-" change:"live"`

	// The contents of AccessTokenFile, AppSecretFile and VerifyTokenFile.
	AccessToken message.Secret `yaml:"-"`
	AppSecret   message.Secret `yaml:"-"`
	VerifyToken message.Secret `yaml:"-"`
}

// Config configures a Channel. The caller must have validated the Settings.
type Config struct {
	Settings
	Dialer        *outbound.Dialer         // if nil, a default dialer is used
	Pool          *outbound.ConnectionPool // if nil, the channel creates its own pool
	SignMessageID SignMessageIDFunc
	// Credentials, if not nil, replaces the phone number ID and the access token in Settings.
	Credentials sink.CredentialSource
}

// SignMessageIDFunc returns an unforgeable tag that binds a message ID to the sending business
// phone number, identified by phoneNumberID. Meta echoes the tag in status updates. The owner of
// one phone number therefore cannot forge updates for messages sent from another number.
//
// The function in Config returns "" while its key is unavailable, and messages then wait.
type SignMessageIDFunc func(phoneNumberID string, id message.ID) string

// callbackData returns the biz_opaque_callback_data value for a message, which Meta echoes in the
// message's status updates. The value consists of the message ID, a dot, and the unforgeable tag
// that the signing function p returns.
func (p SignMessageIDFunc) callbackData(phoneNumberID string, id message.ID) string {
	return id.String() + "." + p(phoneNumberID, id)
}

// qualifiedProviderID returns the provider ID to store for a WhatsApp message ID (wamid). The
// result is the wamid prefixed with the ID of the sending phone number. A status update for one
// phone number therefore cannot match a message sent from another. message.UnprefixedProviderID
// removes the prefix.
func qualifiedProviderID(phoneNumberID, wamid string) string {
	if wamid == "" {
		return ""
	}
	return phoneNumberID + " " + wamid
}

// Channel sends messages from one phone number, or from each account's own. It is safe for
// concurrent use.
type Channel struct {
	versionURL       string // the base URL with the API version
	credentials      sink.CredentialSource
	signMessageID    SignMessageIDFunc
	countries        sink.AllowedCountries
	transport        *outbound.Transport
	recipientLimiter recipientLimiter
}

var (
	_ sink.Channel          = (*Channel)(nil)
	_ sink.ReportClassifier = (*Channel)(nil)
)

// New returns a WhatsApp channel. No connection is opened until the first Send.
func New(cfg Config) (*Channel, error) {
	token := cfg.AccessToken.Reveal()
	if strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return nil, errors.New("the access token file must contain only the token")
	}
	versionURL, err := url.JoinPath(cfg.BaseURL, cfg.APIVersion)
	if err != nil {
		return nil, fmt.Errorf("whatsapp: parse base URL: %w", err)
	}
	cfg.Dialer = cmp.Or(cfg.Dialer, &outbound.Dialer{Resolver: &outbound.Resolver{}})
	if cfg.Credentials == nil {
		cfg.Credentials = func(string) (sink.Credentials, error) {
			return sink.Credentials{PhoneNumberID: cfg.PhoneNumberID, Token: cfg.AccessToken}, nil
		}
	}
	return &Channel{
		versionURL:    strings.TrimSuffix(versionURL, "/"),
		credentials:   cfg.Credentials,
		signMessageID: cfg.SignMessageID,
		countries:     cfg.AllowedCountries,
		transport:     cfg.Dialer.NewTransport(cfg.Pool),
	}, nil
}

// Close closes the idle connections. It must not be called while a Send is in flight.
func (c *Channel) Close() error {
	c.transport.Close()
	return nil
}

// Send makes one delivery attempt. If the recipient's rate limit is exhausted, it returns a
// throttled outcome without sending a request.
func (c *Channel) Send(ctx context.Context, d *sink.Delivery) (sink.SendResult, error) {
	if err := c.countries.CheckDelivery(&d.Record.Message); err != nil {
		return sink.SendResult{}, err
	}

	sender, err := c.credentials(d.Record.Account)
	if err != nil {
		return sink.SendResult{}, err
	}
	callbackData := c.signMessageID.callbackData(sender.PhoneNumberID, d.Record.ID)
	if strings.HasSuffix(callbackData, ".") { // the tag is empty
		return sink.SendResult{}, sink.Classification{Outcome: sink.OutcomeNotAttempted}.
			WithReason("channel_unavailable", "The signing secret is unavailable.").
			ToErrorWithoutResponse(nil)
	}

	to := d.Record.To
	pair := sender.PhoneNumberID + " " + to // Meta limits each pair of sender and recipient
	if wait := c.recipientLimiter.reserve(pair, effectivePriority(&d.Record), time.Now()); wait > 0 {
		throttled := classifyError(0, graphCodeRecipientRateLimit, 0, false)
		throttled.RetryAfter = max(throttled.RetryAfter, wait)
		return sink.SendResult{}, throttled.ToErrorWithoutResponse(nil)
	}

	body, err := renderRequestBody(callbackData, &d.Record.Message)
	if err != nil {
		return sink.SendResult{}, permanentFailure.WithReason(codeInvalidContent,
			"The message cannot be encoded as JSON.").ToErrorWithoutResponse(err)
	}

	r, err := c.post(outbound.WithAccount(ctx, d.Record.Account), sender, d.Record.TraceParent, body)
	if err != nil {
		return sink.SendResult{}, err
	}
	if r.Error.Code == graphCodeRecipientRateLimit {
		c.recipientLimiter.recordThrottled(pair, time.Now())
	}

	sent, err := classifyResponse(r, to)
	sent.ProviderID = qualifiedProviderID(sender.PhoneNumberID, sent.ProviderID)
	return sent, err
}

func (c *Channel) post(
	ctx context.Context, sender sink.Credentials, traceParent string, body []byte,
) (apiResponse, error) {
	var mayHaveSent atomic.Bool
	traceCtx := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		// Once any part of the request is written, the message may have been sent.
		WroteHeaderField: func(string, []string) { mayHaveSent.Store(true) },
	})
	req, err := http.NewRequestWithContext(traceCtx, http.MethodPost,
		c.numberURL(sender)+"/messages", bytes.NewReader(body))
	if err != nil {
		return apiResponse{}, err
	}
	req.Header.Set("Content-Type", "application/json")
	if traceParent != "" {
		req.Header.Set("Traceparent", traceParent)
	}
	r, err := c.call(req, sender.Token.Reveal())
	if err != nil {
		return apiResponse{}, noResponseError(ctx, err, mayHaveSent.Load())
	}
	return r, nil
}

func (c *Channel) numberURL(sender sink.Credentials) string {
	return c.versionURL + "/" + url.PathEscape(sender.PhoneNumberID)
}

func (c *Channel) call(req *http.Request, token string) (apiResponse, error) {
	req.Header.Set("Authorization", "Bearer "+token)
	req.Header.Set("User-Agent", "Forebay")
	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return apiResponse{}, err
	}
	defer resp.Body.Close()
	r := readResponse(resp, time.Now())
	if r.Error.Message != "" && token != "" { // Meta quotes a malformed token
		r.Error.Message = strings.ReplaceAll(r.Error.Message, token, "…")
	}
	return r, nil
}

// ErrNumberNotAccessible means that Meta does not let an access token use a phone number ID.
var ErrNumberNotAccessible = errors.New("the access token has no access to the phone number")

// ErrTokenInvalid means that Meta rejects the access token itself. It wraps ErrNumberNotAccessible.
var ErrTokenInvalid = fmt.Errorf("%w, because it is invalid", ErrNumberNotAccessible)

// ErrOtherApp means that an access token was not issued for the app with the given secret.
var ErrOtherApp = errors.New("the access token belongs to another app")

// VerifyNumber asks Meta whether the token can read the phone number. Unless appSecret is empty,
// the token must also belong to that app (Graph API, "Secure Graph API Calls"). Any error but
// ErrNumberNotAccessible and ErrOtherApp means that Meta has not decided.
//
// It requests the field verified_name, which only a phone number has. Objects such as pages are
// readable with any token. See "Get a single phone number" in Meta's documentation of the WhatsApp
// Business Management API.
func (c *Channel) VerifyNumber(
	ctx context.Context, sender sink.Credentials, appSecret message.Secret,
) error {
	query := "?fields=id,verified_name"
	if appSecret != "" {
		proof := hmac.New(sha256.New, []byte(appSecret.Reveal()))
		proof.Write([]byte(sender.Token.Reveal()))
		query += "&appsecret_proof=" + hex.EncodeToString(proof.Sum(nil))
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, c.numberURL(sender)+query, nil)
	if err != nil {
		return fmt.Errorf("read phone number: %w", err)
	}
	r, err := c.call(req, sender.Token.Reveal())
	if err != nil {
		return fmt.Errorf("read phone number: %w", err)
	}
	outcome := classifyError(r.status, r.Error.Code, r.Error.Subcode, r.Error.Transient).Outcome
	switch {
	case r.status == http.StatusOK && r.ID == sender.PhoneNumberID:
		return nil
	case r.Error.Code == graphCodeInvalidToken:
		return ErrTokenInvalid
	case strings.Contains(r.Error.Message, "Invalid appsecret_proof"): // it has no code of its own
		return ErrOtherApp
	case r.status/100 == 4 && outcome != sink.OutcomeThrottled &&
		outcome != sink.OutcomeTemporaryFailure, r.status == http.StatusOK && r.ID != "":
		return ErrNumberNotAccessible
	}
	return fmt.Errorf("read phone number: HTTP %d %s", r.status,
		sink.SummarizeResponse(r.Error.Message))
}

// legacyPhoneNumberPattern matches numbers from obsolete numbering plans that WhatsApp still uses
// to identify people: Mexican mobile numbers with the prefix 1, and eight-digit numbers in Ivory
// Coast.
var legacyPhoneNumberPattern = regexp.MustCompile(`^\+(521\d{10}|225\d{8})$`)

// Validate applies ValidateRecipient and ValidateContent.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	return cmp.Or(ValidateRecipient(m.To), ValidateContent(m))
}

// ValidateContent returns a failure if the message is a text, and that text is blank.
func ValidateContent(m *message.Message) *message.Failure {
	isText := m.Parts == nil || (m.Parts.Template == nil && m.Parts.Media == nil)
	if isText && strings.TrimSpace(m.Body) == "" {
		return permanentFailure.WithReason(codeInvalidContent,
			"The text is empty or contains only whitespace.").ToClientVisibleFailure()
	}
	return nil
}

// ValidateRecipient returns a failure unless to is a user ID, or a possible number in its country's
// numbering plan without a national prefix, such as 0, after the country code.
func ValidateRecipient(to string) *message.Failure {
	if message.IsWhatsAppUserID(to) {
		return nil
	}
	// Without the leading plus, Meta would prepend the sending number's country code and deliver
	// the message to the wrong person.
	number, err := phonenumbers.Parse(to, "")
	if !strings.HasPrefix(to, "+") || len(to) < len("+1234567") || err != nil ||
		(!phonenumbers.IsPossibleNumber(number) && !legacyPhoneNumberPattern.MatchString(to)) {
		return permanentFailure.WithReason("invalid_recipient",
			"The phone number is not possible in its country's numbering plan.").ToClientVisibleFailure()
	}
	// Reject a number that has a national prefix. Such a number would not match its entry in a
	// suppression list, which is written without the prefix.
	if phonenumbers.Format(number, phonenumbers.E164) != to {
		return permanentFailure.WithReason("invalid_recipient", "The phone number must not have a "+
			"national prefix, such as 0, after the country code.").ToClientVisibleFailure()
	}
	return nil
}

// Destination returns the value of Record.Destination for a message. The value has the form
// PROVIDER/COUNTRY, followed by /TEMPLATE if the message uses a template. COUNTRY is the
// recipient's country calling code, such as +49. Each combination is a separate destination,
// because WhatsApp may block one provider, country or template while the others keep working.
func Destination(provider string, m *message.Message) string {
	countryCode := ""
	if message.IsWhatsAppUserID(m.To) {
		countryCode = "+" + strconv.Itoa(phonenumbers.GetCountryCodeForRegion(sink.CountryOf(m.To)))
	} else if phoneNumber, err := phonenumbers.Parse(m.To, ""); err == nil {
		countryCode = "+" + strconv.Itoa(int(phoneNumber.GetCountryCode()))
	}
	destination := provider + "/" + countryCode
	if m.Parts != nil && m.Parts.Template != nil {
		name := m.Parts.Template.Name
		destination += "/" + name[:min(len(name), 400)]
	}
	return destination
}
