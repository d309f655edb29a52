package payload

import (
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// These are the limits of a Submission in openapi.yaml. They count characters, unless a comment
// names another unit.
const (
	maxWhatsAppBody  = 4096
	maxClientRef     = 100
	maxMetadata      = 16 // pairs
	maxMetadataKey   = 64
	maxMetadataValue = 512
	maxTo            = 1024 // bytes, because the store has an index on this field
	maxSubject       = 2000 // bytes
	maxAhead         = 35 * 24 * time.Hour
	MaxTTL           = 2_592_000 * time.Second // the highest value of ttl_seconds: 30 days
)

// ChannelSet has a bit for each channel.
type ChannelSet uint64

func Channels(channels ...message.Channel) ChannelSet {
	var s ChannelSet
	for _, c := range channels {
		s |= 1 << c
	}
	return s
}

func (s ChannelSet) Has(c message.Channel) bool { return s&(1<<c) != 0 }

// Rules are the rules that are not the same for every message.
type Rules struct {
	Enabled   ChannelSet   // the channels that are enabled on this appliance
	Plan      account.Plan // the account's plan
	AllowHTTP bool         // whether addresses may begin with http://
	Headers   []string     // of e-mails: those that clients may set besides the usual ones
}

type validation struct {
	rules  Rules
	errors []problem.Field
}

// bad notes the rule that a field breaks, if it breaks one.
func (v *validation) bad(at, rule string) {
	if rule != "" {
		v.errors = append(v.errors, problem.Field{Pointer: at, Detail: rule})
	}
}

func (v *validation) badf(at, rule string, args ...any) { v.bad(at, fmt.Sprintf(rule, args...)) }

// check fills the rest of m from in. The problem lists every field that breaks a rule, or says what
// the plan does not allow.
func check(m *message.Message, in *submission, rules Rules, now time.Time) *problem.Problem {
	v := validation{rules: rules}
	v.channel(m, in)
	if len(v.errors) == 0 && !v.rules.Plan.Allows(m.Channel.String()) {
		detail := "The account's plan does not have channel " + m.Channel.String() + "."
		return problem.New(problem.Forbidden, detail)
	}
	if m.Channel != 0 { // these rules depend on the channel
		v.recipient(m, &in.Parts)
		v.payload(m, in)
		v.content(m, in)
	}
	v.priority(m, in)
	v.times(m, in, now)
	if longerThan(m.ClientRef, maxClientRef) {
		v.badf("#/client_ref", "must have at most %d characters", maxClientRef)
	}
	v.metadata(m, in)
	m.CallbackURL = message.TrimAddress(m.CallbackURL)
	if m.CallbackURL != "" {
		_, problem := message.ParseWebhookURL(m.CallbackURL, v.rules.AllowHTTP)
		v.bad("#/callback_url", problem)
	}
	if len(v.errors) > 0 {
		const detail = "The message breaks rules; all of them are listed."
		return problem.New(problem.Invalid, detail, v.errors...)
	}
	if highest := v.rules.Plan.Highest(); m.Priority < highest {
		rule := "must be " + highest.String() + " or lower"
		return problem.New(problem.Forbidden, "The account's plan does not have this priority.",
			problem.Field{Pointer: "#/priority", Detail: rule})
	}
	return nil
}

func (v *validation) channel(m *message.Message, in *submission) {
	if in.Channel == "" {
		v.bad("#/channel", "is required")
		return
	}
	var ok bool
	if m.Channel, ok = message.ParseChannel(in.Channel); !ok {
		all := message.ChannelNames(message.Channel.Valid)
		v.bad("#/channel", "must be one of "+strings.Join(all, ", "))
	} else if !v.rules.Enabled.Has(m.Channel) {
		v.bad("#/channel", "is not enabled on this appliance")
	}
}

func (v *validation) recipient(m *message.Message, parts *message.Parts) {
	m.To = message.TrimAddress(m.To)
	if m.To == "" {
		if m.Channel == message.ChannelWebhook && m.Type == "" {
			v.bad("#/to", "is required, or a type: "+
				"then the message is an event for the account's endpoints")
		} else if m.Channel != message.ChannelArchive && m.Channel != message.ChannelWebhook {
			v.bad("#/to", "is required")
		}
		return
	}
	problem := ""
	switch m.Channel {
	case message.ChannelWhatsApp:
		problem = message.CheckPhone(m.To)
	case message.ChannelEmail:
		problem = mailbox(&m.To, parts)
	case message.ChannelWebhook:
		if !endpoint.IsID(m.To) {
			_, problem = message.ParseWebhookURL(m.To, v.rules.AllowHTTP)
		}
	default:
		if len(m.To) > maxTo || strings.ContainsFunc(m.To, unicode.IsControl) {
			problem = fmt.Sprintf("must have at most %d bytes and no control characters", maxTo)
		}
	}
	v.bad("#/to", problem)
}

// payload checks what only webhooks have, and makes JSON the text of one. It is sent as it was
// written.
func (v *validation) payload(m *message.Message, in *submission) {
	if m.Type != "" && !endpoint.ValidType(m.Type) {
		v.bad("#/type", endpoint.TypeRule)
	}
	if m.Type != "" && m.Channel != message.ChannelWebhook {
		v.bad("#/type", "is for channel webhook only")
	}
	kind := in.Payload.Kind()
	if len(in.Payload) == 0 || kind == 'n' {
		return
	}
	if m.Channel != message.ChannelWebhook {
		v.bad("#/payload", "is for channel webhook only")
	}
	if m.Body != "" {
		v.bad("#/payload", "must not stand beside body, which is for text")
	}
	m.Body = string(in.Payload)
	in.Parts.BodyIsJSON = kind != '{' && kind != '['
}

func (v *validation) content(m *message.Message, in *submission) {
	email, whatsapp := m.Channel == message.ChannelEmail, m.Channel == message.ChannelWhatsApp
	empty := m.Body == "" && m.HTML == "" && in.Template == nil && in.Media == nil
	switch {
	case m.HTML != "" && !email:
		v.bad("#/html", "is for channel email only")
	case empty && m.Channel == message.ChannelWebhook:
		v.bad("#/body", "is required, or payload")
	case empty:
		v.bad("#/body", "is required")
	}
	if whatsapp && longerThan(m.Body, maxWhatsAppBody) {
		v.badf("#/body", "must have at most %d characters for channel whatsapp", maxWhatsAppBody)
	}
	switch {
	case m.Subject != "" && !email:
		v.bad("#/subject", "is for channel email only")
	case m.Subject == "" && email:
		v.bad("#/subject", "is required for channel email")
	case strings.ContainsAny(m.Subject, "\r\n"):
		v.bad("#/subject", "must be one line")
	case len(m.Subject) > maxSubject:
		v.badf("#/subject", "must have at most %d bytes", maxSubject)
	}
	v.parts(m, &in.Parts)
}

func (v *validation) priority(m *message.Message, in *submission) {
	m.Priority = max(message.Normal, v.rules.Plan.Highest())
	if in.Priority == nil {
		return
	}
	p, ok := message.ParsePriority(*in.Priority)
	if !ok {
		v.bad("#/priority", "must be one of critical, high, normal, low")
	}
	m.Priority = p
}

func (v *validation) times(m *message.Message, in *submission, now time.Time) {
	if in.SendAt != nil {
		var ok bool
		m.SendAt, ok = ParseTime(*in.SendAt)
		switch {
		case !ok:
			v.bad("#/send_at", "must be a time in RFC 3339, such as 2026-11-23T13:20:00Z")
		case m.SendAt.After(now.Add(maxAhead)):
			v.bad("#/send_at", "must be at most 35 days ahead")
		}
		m.SendAt = m.SendAt.UTC().Truncate(time.Millisecond)
	}
	if seconds := in.TTLSeconds; seconds != nil {
		if *seconds < 1 || *seconds > int64(MaxTTL/time.Second) {
			v.badf("#/ttl_seconds", "must be from 1 to %d", MaxTTL/time.Second)
			return
		}
		m.TTL = time.Duration(*seconds) * time.Second
	}
}

// ParseTime reads a time in the format of RFC 3339, whose letters may be lower case. It takes a
// leap second for the first second of the next day.
func ParseTime(text string) (time.Time, bool) {
	text = strings.ToUpper(text)
	const second = len("2006-01-02T15:04:") // where the seconds begin
	if len(text) > second && strings.HasPrefix(text[second:], "60") {
		t, ok := ParseTime(text[:second] + "59" + text[second+len("60"):])
		return t.Add(time.Second), ok && t.UTC().Format(time.TimeOnly) == "23:59:59"
	}
	t, err := time.Parse(time.RFC3339Nano, text)
	// time.Parse also accepts an hour of one digit, a comma before the fraction, and offsets of a
	// day or more.
	if err != nil || text[len("2006-01-02T15")] != ':' || strings.Contains(text, ",") {
		return time.Time{}, false
	}
	hours, minutes, _ := strings.Cut(text[len(text)-len("00:00"):], ":")
	return t, strings.HasSuffix(text, "Z") || hours <= "23" && minutes <= "59"
}

// metadata checks the pairs and puts them into the message, sorted by their keys.
func (v *validation) metadata(m *message.Message, in *submission) {
	if len(in.Metadata) > maxMetadata {
		v.badf("#/metadata", "must have at most %d pairs", maxMetadata)
		return
	}
	if len(in.Metadata) > 0 { // an empty list stays nil: the codec does not tell the two apart
		m.Metadata = in.Metadata
	}
	byKey := func(a, b message.MetadataPair) int { return strings.Compare(a.Key, b.Key) }
	slices.SortFunc(m.Metadata, byKey)
	for _, p := range m.Metadata {
		rule := ""
		if p.Key == "" || longerThan(p.Key, maxMetadataKey) {
			rule = fmt.Sprintf("must have a key of 1 to %d characters", maxMetadataKey)
		} else if longerThan(p.Value, maxMetadataValue) {
			rule = fmt.Sprintf("must have at most %d characters", maxMetadataValue)
		}
		if rule != "" {
			v.bad(problem.Pointer(jsontext.Pointer("/metadata").AppendToken(p.Key)), rule)
		}
	}
}

func longerThan(s string, characters int) bool {
	return len(s) > characters && utf8.RuneCountInString(s) > characters
}
