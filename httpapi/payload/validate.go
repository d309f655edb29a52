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

// Limits of the Submission schema in openapi.yaml. A constant whose name ends in Length is a number
// of Unicode characters.
const (
	maxWhatsAppBodyLength  = 4096
	MaxClientRefLength     = 100
	maxMetadataPairs       = 16
	maxMetadataKeyLength   = 64
	maxMetadataValueLength = 512
	maxSubjectBytes        = 2000
	maxDataBytes           = 4096                    // of all keys and values
	MaxMessageTTL          = 2_592_000 * time.Second // the maximum ttl_seconds: 30 days
)

// ChannelSet is a bit set of channels.
type ChannelSet uint64

// NewChannelSet returns the set of the given channels.
func NewChannelSet(channels ...message.Channel) ChannelSet {
	var s ChannelSet
	for _, c := range channels {
		s |= 1 << c
	}
	return s
}

// Has reports whether c is in the set.
func (s ChannelSet) Has(c message.Channel) bool { return s&(1<<c) != 0 }

// ValidationRules holds the validation rules that depend on the node's configuration, the account
// or the route.
type ValidationRules struct {
	EnabledChannels ChannelSet   // the channels that are enabled on this node
	Plan            account.Plan // the account's plan
	AllowHTTP       bool         // whether URLs may use http://
	// ExtraEmailHeaders lists the headers that clients may set in addition to allowedEmailHeaders.
	ExtraEmailHeaders []string
	// IsBatchLine means that the message is one line of a batch request. Such a message may have
	// the field idempotency_key.
	IsBatchLine bool

	isFallback bool
}

type validator struct {
	rules  ValidationRules
	errors []problem.FieldError
}

// addError records a validation error for the field that the JSON pointer identifies. The violation
// argument is the error text, such as "is required". An empty violation records nothing.
func (v *validator) addError(pointer, violation string) {
	if violation != "" && !v.isFull() {
		v.errors = append(v.errors, problem.FieldError{Pointer: pointer, Detail: violation})
	}
}

// isFull reports whether further errors would be dropped. Loops over the client's data stop then.
func (v *validator) isFull() bool { return len(v.errors) == problem.MaxErrors }

func (v *validator) addErrorf(pointer, violation string, args ...any) {
	v.addError(pointer, fmt.Sprintf(violation, args...))
}

// validate checks the decoded submission, and copies into m the fields that Decode has not
// copied. The returned problem either lists the invalid fields, or names the feature that the
// account's plan does not allow.
func validate(
	m *message.Message, submitted *submission, rules ValidationRules, now time.Time,
) *problem.Problem {
	v := validator{rules: rules}
	m.To = message.TrimAddress(m.To)
	v.checkChannel(m, submitted)
	if len(v.errors) == 0 && !v.rules.Plan.AllowsChannelOf(m) {
		detail := "The account's plan does not include channel " + m.Channel.String() + "."
		return problem.New(problem.Forbidden, detail)
	}

	if m.Channel != 0 { // these checks need a valid channel
		v.checkRecipient(m, submitted)
		v.checkWebhookPayload(m, submitted)
		v.checkContent(m, submitted)
	}
	if rules.isFallback || submitted.hasFallback() {
		v.checkFallbackRole(m, submitted)
	}

	v.checkPriority(m, submitted)
	v.checkSchedule(m, submitted, now)
	if exceedsRuneCount(m.ClientRef, MaxClientRefLength) {
		v.addErrorf("#/client_ref", "must have at most %d characters", MaxClientRefLength)
	}
	v.checkMetadata(m, submitted)
	v.checkIdempotencyKey(m, submitted)
	m.CallbackURL = message.TrimAddress(m.CallbackURL)
	if m.CallbackURL != "" {
		_, violation := message.ParseWebhookURL(m.CallbackURL, v.rules.AllowHTTP)
		v.addError("#/callback_url", violation)
	}

	if len(v.errors) > 0 {
		detail := "The message is invalid; every invalid field is listed."
		if v.isFull() {
			detail = "The message is invalid; only the first invalid fields are listed."
		}
		return problem.New(problem.Invalid, detail, v.errors...)
	}

	if highestAllowed := v.rules.Plan.MaxPriority(); m.Priority < highestAllowed {
		violation := "must be " + highestAllowed.String() + " or lower"
		return problem.New(problem.Forbidden, "The account's plan does not allow this priority. "+
			"Use a lower one, or ask the operator to raise the plan's highest_priority.",
			problem.FieldError{Pointer: "#/priority", Detail: violation})
	}
	return nil
}

func (v *validator) checkChannel(m *message.Message, submitted *submission) {
	if submitted.Channel == "" {
		v.addError("#/channel", "is required")
		return
	}
	var ok bool
	if m.Channel, ok = message.ParseChannel(submitted.Channel); !ok {
		channelNames := message.ChannelNames(message.Channel.Valid)
		v.addError("#/channel", "must be one of "+strings.Join(channelNames, ", ")+
			"; for push notifications or Slack, use http with a provider")
	} else if !v.rules.EnabledChannels.Has(m.Channel) {
		v.addError("#/channel", "is not enabled on this server")
	}
}

func (v *validator) checkRecipient(m *message.Message, sub *submission) {
	if m.Channel == message.ChannelEmail {
		v.checkEmailRecipients(m, sub.To.list, &sub.ChannelFields)
		return
	}
	if sub.To.list != nil {
		v.addError("#/to", "must be a string; an array is only allowed for channel email")
		return
	}

	if m.To == "" {
		if m.Channel == message.ChannelWebhook && m.Type == "" {
			v.addError("#/to", "is required unless type is set, "+
				"which makes the message an event for the account's endpoints")
		} else if m.Channel != message.ChannelArchive && m.Channel != message.ChannelWebhook {
			v.addError("#/to", "is required")
		}
		return
	}

	violation := ""
	switch m.Channel {
	case message.ChannelWhatsApp:
		violation = message.CheckWhatsAppRecipient(m.To)
	case message.ChannelWebhook:
		if !endpoint.IsID(m.To) {
			_, violation = message.ParseWebhookURL(m.To, v.rules.AllowHTTP)
		}
	default:
		if len(m.To) > message.MaxRecipientBytes || strings.ContainsFunc(m.To, unicode.IsControl) {
			const format = "must have at most %d bytes and no control characters"
			violation = fmt.Sprintf(format, message.MaxRecipientBytes)
		}
	}
	v.addError("#/to", violation)
}

// checkWebhookPayload validates the webhook-only fields type and payload. A JSON payload becomes
// the message's body, byte for byte.
func (v *validator) checkWebhookPayload(m *message.Message, sub *submission) {
	if m.Type != "" && !endpoint.ValidEventType(m.Type) {
		v.addError("#/type", endpoint.EventTypeRuleText)
	}
	if m.Type != "" && m.Channel != message.ChannelWebhook {
		v.addError("#/type", "is only allowed for channel webhook")
	}
	jsonKind := sub.Payload.kind
	if sub.Payload.text == "" || jsonKind == 'n' {
		return
	}
	if m.Channel != message.ChannelWebhook {
		v.addError("#/payload", "is only allowed for channel webhook")
	}
	if m.Body != "" {
		v.addError("#/payload",
			"cannot be combined with body; use body for text or payload for JSON")
	}
	m.Body = sub.Payload.text
	sub.ChannelFields.BodyIsJSON = jsonKind != '{' && jsonKind != '['
}

func (v *validator) checkContent(m *message.Message, sub *submission) {
	isEmail, isWhatsApp := m.Channel == message.ChannelEmail, m.Channel == message.ChannelWhatsApp
	hasNoContent := m.Body == "" && m.HTML == "" && sub.Template == nil && sub.Media == nil &&
		(len(sub.Data) == 0 || m.Subject != "") // a subject needs a text
	switch {
	case m.HTML != "" && !isEmail:
		v.addError("#/html", "is only allowed for channel email")
	case hasNoContent && m.Channel == message.ChannelWebhook:
		v.addError("#/body", "is required unless payload is set")
	case hasNoContent:
		v.addError("#/body", "is required")
	}

	if isWhatsApp && exceedsRuneCount(m.Body, maxWhatsAppBodyLength) {
		const violationFormat = "must have at most %d characters for channel whatsapp"
		v.addErrorf("#/body", violationFormat, maxWhatsAppBodyLength)
	}

	switch {
	case m.Subject != "" && !isEmail && m.Channel != message.ChannelHTTP:
		v.addError("#/subject", "is only allowed for the channels email and http")
	case m.Subject == "" && isEmail:
		v.addError("#/subject", "is required for channel email")
	case strings.ContainsAny(m.Subject, "\r\n"):
		v.addError("#/subject", "must be one line")
	case len(m.Subject) > maxSubjectBytes:
		v.addErrorf("#/subject", "must have at most %d bytes", maxSubjectBytes)
	}

	v.checkChannelFields(m, &sub.ChannelFields)
}

func (v *validator) checkPriority(m *message.Message, sub *submission) {
	m.Priority = max(message.Normal, v.rules.Plan.MaxPriority())
	if sub.Priority == nil {
		return
	}
	p, ok := message.ParsePriority(*sub.Priority)
	if !ok {
		v.addError("#/priority", "must be one of critical, high, normal, low")
	}
	m.Priority = p
}

func (v *validator) checkSchedule(m *message.Message, submitted *submission, now time.Time) {
	if submitted.SendAt != nil {
		var ok bool
		m.SendAt, ok = ParseTime(*submitted.SendAt)
		switch {
		case !ok:
			v.addError("#/send_at", "must be an RFC 3339 time, such as 2026-11-23T13:20:00Z")
		case m.SendAt.After(now.Add(message.MaxScheduleAhead)):
			v.addError("#/send_at", "must be at most 35 days in the future")
		}
		m.SendAt = m.SendAt.UTC().Truncate(time.Millisecond)
	}
	if seconds := submitted.TTLSeconds; seconds != nil {
		if *seconds < 1 || *seconds > int64(MaxMessageTTL/time.Second) {
			v.addErrorf("#/ttl_seconds", "must be from 1 to %d", MaxMessageTTL/time.Second)
			return
		}
		m.TTL = time.Duration(*seconds) * time.Second
	}
}

func (v *validator) checkIdempotencyKey(m *message.Message, submitted *submission) {
	const pointer = "#/idempotency_key"
	switch key := submitted.IdempotencyKey; {
	case key == nil:
	case !v.rules.IsBatchLine:
		v.addError(pointer, "is only allowed in a batch; use the Idempotency-Key header")
	case !message.IsValidIdempotencyKey(*key):
		v.addError(pointer, message.IdempotencyKeyRuleText+", like the Idempotency-Key header")
	default:
		m.IdempotencyKey = *key
	}
}

// ParseTime parses an RFC 3339 timestamp strictly and reports whether it is valid. The letters T
// and Z may be lowercase. A leap second is treated as the first second of the next day.
func ParseTime(text string) (time.Time, bool) {
	text = strings.ToUpper(text)
	const secondsOffset = len("2006-01-02T15:04:")
	if len(text) > secondsOffset && strings.HasPrefix(text[secondsOffset:], "60") {
		t, ok := ParseTime(text[:secondsOffset] + "59" + text[secondsOffset+len("60"):])
		return t.Add(time.Second), ok && t.UTC().Format(time.TimeOnly) == "23:59:59"
	}
	t, err := time.Parse(time.RFC3339Nano, text)
	// Reject what time.Parse accepts but RFC 3339 forbids: a one-digit hour, a comma before the
	// fractional seconds, and a UTC offset of a day or more.
	if err != nil || text[len("2006-01-02T15")] != ':' || strings.Contains(text, ",") {
		return time.Time{}, false
	}
	hours, minutes, _ := strings.Cut(text[len(text)-len("00:00"):], ":")
	return t, strings.HasSuffix(text, "Z") || (hours <= "23" && minutes <= "59")
}

// checkMetadata validates the metadata pairs and stores them in m, sorted by key.
func (v *validator) checkMetadata(m *message.Message, sub *submission) {
	if len(sub.Metadata) > maxMetadataPairs {
		v.addErrorf("#/metadata", "must have at most %d pairs", maxMetadataPairs)
		return
	}
	// Leave m.Metadata nil if there is no metadata. The WAL also decodes empty metadata as nil, so
	// the message is the same after it is read back.
	if len(sub.Metadata) > 0 {
		m.Metadata = sub.Metadata
	}
	byKey := func(a, b message.MetadataPair) int { return strings.Compare(a.Key, b.Key) }
	slices.SortFunc(m.Metadata, byKey)
	for _, p := range m.Metadata {
		violation := ""
		if p.Key == "" || exceedsRuneCount(p.Key, maxMetadataKeyLength) {
			violation = fmt.Sprintf("must have a key of 1 to %d characters", maxMetadataKeyLength)
		} else if exceedsRuneCount(p.Value, maxMetadataValueLength) {
			violation = fmt.Sprintf("must have at most %d characters", maxMetadataValueLength)
		}
		if violation != "" {
			pointer := problem.JSONPointerToFragment(
				jsontext.Pointer("/metadata").AppendToken(p.Key))
			v.addError(pointer, violation)
		}
	}
}

func exceedsRuneCount(s string, maxRunes int) bool {
	return len(s) > maxRunes && utf8.RuneCountInString(s) > maxRunes
}
