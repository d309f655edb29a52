package whatsapp

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/http/httptrace"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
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
	Proof  Proof
}

// Proof returns what nobody outside can know of a message that was sent from a number. Updates
// bring it back: so those of one number can't speak of a message that was sent from another's.
type Proof func(number string, id message.ID) string

// callback returns our name for a message that was sent from a number.
func (p Proof) callback(number string, id message.ID) string {
	return id.String() + "." + p(number, id)
}

// nameOf returns the name under which a message is known that has this one at Meta. Names are only
// compared for the same number: see message.BareProviderID.
func nameOf(number, wamid string) string {
	if wamid == "" {
		return ""
	}
	return number + " " + wamid
}

// SentFrom reports whether the message with this name was sent from a number.
func SentFrom(number, name string) bool { return strings.HasPrefix(name, number+" ") }

// Channel sends messages from one phone number. It is safe for concurrent use.
type Channel struct {
	url       string
	number    string
	proof     Proof
	token     string
	transport *sink.RotatingTransport
	pairs     pairs
}

var _ sink.Channel = (*Channel)(nil)

// New makes a channel. It connects with the first Send.
func New(c Config) (*Channel, error) {
	token := c.AccessToken.Reveal()
	if strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return nil, errors.New("the file does not hold a token alone")
	}
	to, err := url.JoinPath(c.BaseURL, c.APIVersion, c.PhoneNumberID, "messages")
	if err != nil {
		return nil, fmt.Errorf("whatsapp: base URL: %w", err)
	}
	c.Dialer = cmp.Or(c.Dialer, &sink.Dialer{Resolver: &sink.Resolver{}})
	return &Channel{
		url:    to,
		number: c.PhoneNumberID,
		proof:  c.Proof,
		token:  token,
		transport: &sink.RotatingTransport{New: func() *http.Transport {
			return &http.Transport{
				DialContext:         c.Dialer.DialContext,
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
	if wait := c.pairs.take(to, rankOf(&d.Record), time.Now()); wait > 0 {
		return sink.SendResult{}, lookUp(0, tooOften, 0, false).Err("", wait, nil)
	}
	body, err := render(c.proof.callback(c.number, d.Record.ID), &d.Record.Message)
	if err != nil {
		return sink.SendResult{}, refused.WithReason(badBody, "The message cannot be written as JSON.").Err("", 0, err)
	}
	r, err := c.call(ctx, d.Record.TraceParent, body)
	if err != nil {
		return sink.SendResult{}, err
	}
	if r.Error.Code == tooOften {
		c.pairs.refused(to, time.Now())
	}
	sent, err := judge(r, to)
	sent.ProviderID = nameOf(c.number, sent.ProviderID)
	return sent, err
}

func judge(r reply, to string) (sink.SendResult, error) {
	if r.status/100 == 2 && r.Error.Code == noCode {
		// This counts even without Meta's id: otherwise the message would be sent twice. Its
		// updates have our id.
		sent := sink.SendResult{ChannelCode: strconv.Itoa(r.status)}
		if len(r.Messages) > 0 {
			sent.ProviderID = r.Messages[0].ID
		}
		return sent, nil
	}
	code := strconv.Itoa(r.Error.Code)
	if r.Error.Code == noCode {
		code = "HTTP " + strconv.Itoa(r.status)
	}
	text := strings.Join([]string{"WhatsApp answered HTTP", strconv.Itoa(r.status), r.Error.Message, r.Error.Data.Details}, " ")
	cause := errors.New(sink.Summarize(text, to, strings.TrimPrefix(to, "+")))
	err := lookUp(r.status, r.Error.Code, r.Error.Subcode, r.Error.Transient).Err(code, r.after, cause)
	return sink.SendResult{}, sink.WithResponseExcerpt(err, sink.Excerpt(r.Error.Message+"\n"+r.Error.Data.Details))
}

func (c *Channel) call(ctx context.Context, trace string, body []byte) (reply, error) {
	var left atomic.Bool
	traced := httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
		// As soon as something is written, nobody can say that it wasn't sent.
		WroteHeaderField: func(string, []string) { left.Store(true) },
	})
	req, err := http.NewRequestWithContext(traced, http.MethodPost, c.url, bytes.NewReader(body))
	if err != nil {
		return reply{}, err
	}
	req.Header.Set("Authorization", "Bearer "+c.token)
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("User-Agent", "Forebay")
	if trace != "" {
		req.Header.Set("Traceparent", trace)
	}
	// Without an Idempotency-Key: Meta has no such thing, and net/http would repeat the call by
	// itself.
	resp, err := c.transport.RoundTrip(req)
	if err != nil {
		return reply{}, unanswered(ctx, err, left.Load())
	}
	defer resp.Body.Close()
	return read(resp, time.Now()), nil
}

// unanswered returns what a call without an answer means. left says that WhatsApp may have got
// something of it.
func unanswered(ctx context.Context, err error, left bool) error {
	means := unconnected
	if left {
		means = noAnswer
	}
	return means.ForNoResponse(ctx, err, "WhatsApp did not answer in time.").Err("", 0, err)
}

// former matches numbers of old plans, by which WhatsApp still knows people: in Mexico mobile ones
// with a 1 before them, and in Ivory Coast those with eight digits.
var former = regexp.MustCompile(`^\+(521\d{10}|225\d{8})$`)

// Validate reports whether the number can exist in its country's plan.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	if strings.HasPrefix(m.To, "+000") && m.Test {
		return nil // such a recipient determines the outcome of a test
	}
	// Without the plus, Meta would put the sender's own country code before the number, and deliver
	// to somebody else.
	number, err := phonenumbers.Parse(m.To, "")
	if !strings.HasPrefix(m.To, "+") || len(m.To) < len("+1234567") || err != nil ||
		!phonenumbers.IsPossibleNumber(number) && !former.MatchString(m.To) {
		return refused.WithReason("invalid_recipient", "The number cannot exist in its country's plan.").Failure()
	}
	if m.Parts == nil && strings.TrimSpace(m.Body) == "" {
		return refused.WithReason(badBody, "The text is empty or only space.").Failure()
	}
	return nil
}

// Destination returns the destination of a message: the sending number, the recipient's country and
// the template. WhatsApp may refuse each of these by itself. See message.Record.
func Destination(sender string, m *message.Message) string {
	country := ""
	if number, err := phonenumbers.Parse(m.To, ""); err == nil {
		country = "+" + strconv.Itoa(int(number.GetCountryCode()))
	}
	destination := sender + "/" + country
	if m.Parts != nil && m.Parts.Template != nil {
		name := m.Parts.Template.Name
		destination += "/" + name[:min(len(name), 400)]
	}
	return destination
}

// Meta accepts a message to the same recipient every 6 seconds, or a burst of 45 that must then be
// waited off.
const (
	pairEvery = 6 * time.Second
	pairBurst = 45
	maxPairs  = 200_000 // recipients that are remembered; others are slowed down by Meta's refusals
)

// pairs keeps a token bucket for each recipient.
type pairs struct {
	mu    sync.Mutex // guards what follows
	known map[string]pair
	swept time.Time
}

type pair struct {
	bucket *rate.Limiter
	queued [message.NumPriorities]time.Time // by priority: the latest time for which a message was told to wait
}

func newPairBucket() *rate.Limiter { return rate.NewLimiter(rate.Every(pairEvery), pairBurst) }

// after returns the latest time for which a message of that priority or a higher one was told to
// wait.
func (x *pair) after(p message.Priority) (last time.Time) {
	for _, t := range x.queued[:p+1] {
		if t.After(last) {
			last = t
		}
	}
	return last
}

// take asks whether a message may be sent to a recipient now, and returns how long it must wait if
// not. Each message is told a time of its own, by priority. Otherwise all would ask again every 6
// seconds, and use up the channel's pace for nothing.
func (p *pairs) take(to string, priority message.Priority, now time.Time) (wait time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if now.Sub(p.swept) >= time.Minute {
		p.swept = now
		for to, x := range p.known {
			if x.bucket.TokensAt(now) >= pairBurst && now.After(x.after(message.Low)) {
				delete(p.known, to)
			}
		}
	}
	x := p.known[to]
	if x.bucket == nil {
		x.bucket = newPairBucket()
	}
	if !x.bucket.AllowN(now, 1) {
		missing := 1 - x.bucket.TokensAt(now)
		free := now.Add(time.Duration(math.Round(missing * float64(pairEvery))))
		if next := x.after(priority).Add(pairEvery); next.After(free) {
			free = next
		}
		x.queued[priority] = free
		p.setLocked(to, x)
		return free.Sub(now)
	}
	p.setLocked(to, x)
	return 0
}

// refused notes that Meta found the pace too high, so the burst is used up. The refused message
// waits longer after each refusal, and others are tried at the usual pace.
func (p *pairs) refused(to string, now time.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	x := p.known[to]
	x.bucket = newPairBucket()
	x.bucket.ReserveN(now, pairBurst)
	p.setLocked(to, x)
}

func (p *pairs) setLocked(to string, x pair) {
	if p.known == nil {
		p.known = map[string]pair{}
	}
	if _, known := p.known[to]; known || len(p.known) < maxPairs {
		p.known[strings.Clone(to)] = x // to shares the memory of its message
	}
}

// rankOf returns the priority by which a message waits for its recipient. A message that has waited
// keeps its place.
func rankOf(r *message.Record) message.Priority {
	if n := len(r.Attempts); n > 0 && r.Attempts[n-1].Outcome == sink.OutcomeThrottled.String() {
		return message.Critical
	}
	return r.Priority
}

type object = map[string]any

// render returns the body of the call for a message, POST /{version}/{phone number id}/messages.
func render(callback string, m *message.Message) ([]byte, error) {
	r := object{"messaging_product": "whatsapp", "recipient_type": "individual", "to": m.To,
		"biz_opaque_callback_data": callback} // which every update of the message has
	parts := cmp.Or(m.Parts, &message.Parts{})
	if parts.InReplyTo != "" {
		r["context"] = object{"message_id": parts.InReplyTo}
	}
	switch {
	case parts.Template != nil:
		r["type"], r["template"] = "template", renderTemplate(parts.Template)
	case parts.Media != nil:
		r["type"], r[parts.Media.Type] = parts.Media.Type, renderMedia(parts.Media)
	default:
		r["type"], r["text"] = "text", object{"body": m.Body}
	}
	return json.Marshal(r, json.Deterministic(true))
}

func renderTemplate(t *message.Template) object {
	template := object{"name": t.Name, "language": object{"code": t.Language}}
	if t.Components != nil {
		template["components"] = t.Components
		return template
	}
	var parameters []object
	for _, p := range t.Parameters {
		parameters = append(parameters, object{"type": "text", "text": p})
	}
	if len(parameters) > 0 {
		template["components"] = []object{{"type": "body", "parameters": parameters}}
	}
	return template
}

func renderMedia(m *message.Media) object {
	media := object{}
	for name, value := range map[string]string{"link": m.Link, "id": m.ID, "caption": m.Caption, "filename": m.Filename} {
		if value != "" {
			media[name] = value
		}
	}
	return media
}

// reply is an answer: the message's id, or an error.
type reply struct {
	status   int
	after    time.Duration
	Messages []struct {
		ID string `json:"id"`
	} `json:"messages"`
	Error struct {
		Code      int    `json:"code"` // may be noCode
		Subcode   int    `json:"error_subcode"`
		Transient bool   `json:"is_transient"`
		Message   string `json:"message"`
		Data      struct {
			Details string `json:"details"`
		} `json:"error_data"`
	} `json:"error"`
}

const maxAnswer = 64 << 10 // bytes that are read of an answer

func read(resp *http.Response, now time.Time) reply {
	r := reply{status: resp.StatusCode, after: askedWait(resp.Header, now)}
	r.Error.Code = noCode
	if r.status != http.StatusSwitchingProtocols { // that body would be the bare connection, which no context ends
		_ = json.UnmarshalRead(io.LimitReader(resp.Body, maxAnswer), &r)
	}
	return r
}

const maxWait = 24 * time.Hour

// askedWait returns how long Retry-After or Meta's usage header ask us to wait.
func askedWait(h http.Header, now time.Time) time.Duration {
	wait := sink.ParseRetryAfter(h, now, maxWait)
	// X-Business-Use-Case-Usage: per business account, in minutes.
	var usage map[string][]struct {
		Minutes int `json:"estimated_time_to_regain_access"`
	}
	if text := h.Get("X-Business-Use-Case-Usage"); text != "" && json.Unmarshal([]byte(text), &usage) == nil {
		for _, list := range usage {
			for _, u := range list {
				wait = max(wait, time.Duration(min(u.Minutes, 24*60))*time.Minute)
			}
		}
	}
	return min(wait, maxWait)
}
