package payload

import (
	"fmt"
	"maps"
	"mime"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"

	"forebay/httpapi/problem"
	"forebay/wal/message"
)

const (
	maxRecipients    = 50 // per email; Amazon SES has the same limit
	maxAttachments   = 20
	maxCaptionLength = 1024
	maxFilenameBytes = 240
	// maxHeaderValueBytes is large because the References header of an email in a long thread can
	// list hundreds of message IDs.
	maxHeaderValueBytes = 16 << 10
	// maxFoldedHeaderValueBytes limits the work of unfolding a value.
	maxFoldedHeaderValueBytes = 2 * maxHeaderValueBytes
	// maxHeaderWordBytes is the maximum length of a word (text without spaces) in an email header.
	// A header can be folded only at spaces, so each word must fit on one line, and a line must not
	// exceed 998 bytes.
	maxHeaderWordBytes = 900
)

// checkChannelFields validates the channel-specific fields and stores them in m.
func (v *validator) checkChannelFields(m *message.Message, parts *message.ChannelFields) {
	if parts.IsEmpty() {
		return
	}
	m.Parts = new(*parts)

	if parts.Provider != "" && !m.Channel.HasProviders() {
		providerChannels := message.ChannelNames(message.Channel.HasProviders)
		v.addError("#/provider",
			"is only allowed for these channels: "+strings.Join(providerChannels, ", "))
	}

	allowOnlyFor := func(c message.Channel, pointer string, isSet bool) {
		if isSet && c != m.Channel {
			v.addError(pointer, "is only allowed for channel "+c.String())
		}
	}
	allowOnlyFor(message.ChannelWhatsApp, "#/in_reply_to", parts.InReplyTo != "")
	allowOnlyFor(message.ChannelWhatsApp, "#/media", parts.Media != nil)
	allowOnlyFor(message.ChannelWhatsApp, "#/template", parts.Template != nil)
	allowOnlyFor(message.ChannelEmail, "#/attachments", len(parts.Attachments) > 0)
	allowOnlyFor(message.ChannelEmail, "#/bcc", len(parts.BCC) > 0)
	allowOnlyFor(message.ChannelEmail, "#/cc", len(parts.CC) > 0)
	allowOnlyFor(message.ChannelEmail, "#/from", parts.From != "")
	allowOnlyFor(message.ChannelEmail, "#/headers", len(parts.Headers) > 0)
	allowOnlyFor(message.ChannelEmail, "#/reply_to", parts.ReplyTo != "")
	allowOnlyFor(message.ChannelEmail, "#/unsubscribe", parts.AddUnsubscribeLink)
	allowOnlyFor(message.ChannelHTTP, "#/data", len(parts.Data) > 0)

	v.checkData(m.Parts)
	v.checkWhatsApp(m)
	if m.Channel == message.ChannelEmail {
		v.checkEmail(m.Parts)
	}
	if parts.AddUnsubscribeLink {
		v.checkUnsubscribePlaceholders("#/body", m.Body)
		v.checkUnsubscribePlaceholders("#/html", m.HTML)
	}
}

func (v *validator) checkData(p *message.ChannelFields) {
	if len(p.Data) == 0 {
		p.Data = nil // an empty object must not change the encoding or the fingerprint
	}
	size := 0
	for key, value := range p.Data {
		size += len(key) + len(value)
	}
	if size > maxDataBytes {
		v.addErrorf("#/data", "must have at most %d bytes of keys and values", maxDataBytes)
	}
}

func (v *validator) checkUnsubscribePlaceholders(pointer, text string) {
	const placeholder, limit = message.UnsubscribePlaceholder, message.MaxUnsubscribePlaceholders
	if n := len(message.SplitAtUnsubscribePlaceholders(text, limit+1)) - 1; n > limit {
		v.addErrorf(pointer, "must contain %s at most %d times", placeholder, limit)
	}
}

// isNotVisibleASCII reports whether r is a space, a control character or not ASCII.
func isNotVisibleASCII(r rune) bool { return r <= ' ' || r > '~' }

func (v *validator) checkWhatsApp(m *message.Message) {
	p := m.Parts
	hasTemplateOrMedia := p.Template != nil || p.Media != nil
	if m.Channel == message.ChannelWhatsApp && m.Body != "" && hasTemplateOrMedia {
		v.addError("#/body",
			"cannot be combined with template or media, which are sent without a body")
	}
	if p.Template != nil && p.Media != nil {
		v.addError("#/media",
			"cannot be combined with template; pass the media as a template header parameter")
	}
	if len(p.InReplyTo) > 512 || strings.ContainsFunc(p.InReplyTo, isNotVisibleASCII) {
		const violation = "must be the ID that WhatsApp gave the other message, such as wamid.HBgL"
		v.addError("#/in_reply_to", violation)
	}
	if p.Template != nil {
		v.checkTemplate(p.Template)
	}
	if p.Media != nil {
		v.checkMedia(p.Media)
	}
}

// The formats of Meta's template names and language codes. Examples of language codes are en, fil
// and pt_BR.
var (
	templateNamePattern     = regexp.MustCompile(`^[a-z0-9_]{1,512}$`)
	templateLanguagePattern = regexp.MustCompile(`^[a-z]{2,3}(_[A-Z]{2,3})?$`)
)

func (v *validator) checkTemplate(t *message.Template) {
	const pointer = "#/template/"
	if !templateNamePattern.MatchString(t.Name) {
		v.addError(pointer+"name", "must have 1 to 512 characters of a-z, 0-9 and _")
	}
	if !templateLanguagePattern.MatchString(t.Language) {
		v.addError(pointer+"language", "must be a code such as en or en_US")
	}

	for i, text := range t.Parameters {
		if v.isFull() {
			return
		}
		v.addError(fmt.Sprintf("%sparameters/%d", pointer, i), checkTemplateParameter(text))
	}

	if t.Components == nil || t.Components.Kind() == 'n' {
		t.Components = nil
		return
	}
	if !t.Components.IsValid() {
		// The decoder has not replaced unpaired surrogates in raw JSON; see body.JSONOptions. If
		// this fails too, checkComponentsJSON reports it.
		_ = t.Components.Format(jsontext.AllowInvalidUTF8(true))
	}
	if len(t.Parameters) > 0 {
		v.addError(pointer+"parameters",
			"cannot be combined with components; put the body parameters in components")
	}
	v.checkComponentsJSON(pointer+"components", t.Components)
}

// templateComponent holds the fields of a WhatsApp template component that can be validated.
// Unknown fields are allowed, because Meta adds new ones from time to time.
type templateComponent struct {
	Type       string `json:"type"`
	SubType    string `json:"sub_type"`
	Index      any    `json:"index"` // a number, or a string that contains a number
	Parameters []struct {
		Type string  `json:"type"`
		Text *string `json:"text"`
	} `json:"parameters"`
	Cards []struct {
		Components []templateComponent `json:"components"`
	} `json:"cards"`
}

func (v *validator) checkComponentsJSON(pointer string, data []byte) {
	var components []templateComponent
	if err := json.Unmarshal(data, &components); err != nil {
		v.addError(pointer, "must be a list of components as Meta's Cloud API defines them")
		return
	}
	v.checkComponents(pointer, components, false)
}

func (v *validator) checkComponents(pointer string, components []templateComponent, inCard bool) {
	for i, c := range components {
		if v.isFull() {
			return
		}
		pointer := fmt.Sprintf("%s/%d", pointer, i)
		switch {
		case c.Type == "":
			v.addError(pointer+"/type", "is required: header, body, button or another Meta type")
		case strings.EqualFold(c.Type, "button") && (c.SubType == "" || c.Index == nil):
			v.addError(pointer, "must have a sub_type and an index because it is a button")
		}
		for n, p := range c.Parameters {
			if v.isFull() {
				return
			}
			if p.Type == "" {
				v.addError(fmt.Sprintf("%s/parameters/%d/type", pointer, n), "is required")
			} else if p.Text != nil {
				textPointer := fmt.Sprintf("%s/parameters/%d/text", pointer, n)
				v.addError(textPointer, checkTemplateParameter(*p.Text))
			}
		}
		if inCard && len(c.Cards) > 0 {
			v.addError(pointer+"/cards", "is not allowed inside a card")
			continue
		}
		for n, card := range c.Cards {
			cardPointer := fmt.Sprintf("%s/cards/%d/components", pointer, n)
			v.checkComponents(cardPointer, card.Components, true)
		}
	}
}

func checkTemplateParameter(text string) string {
	if text == "" || strings.ContainsAny(text, "\n\r\t") || strings.Contains(text, "     ") {
		return "must not be empty or contain line breaks, tabs or more than four consecutive spaces"
	}
	return ""
}

var mediaTypes = []string{"image", "video", "audio", "document", "sticker"}

func (v *validator) checkMedia(m *message.WhatsAppMedia) {
	if !slices.Contains(mediaTypes, m.Type) {
		v.addError("#/media/type", "must be one of "+strings.Join(mediaTypes, ", "))
	}
	switch {
	case (m.Link == "") == (m.ID == ""):
		v.addError("#/media", "must have either a link or an id")
	case m.Link != "":
		v.addError("#/media/link", v.normalizeURL(&m.Link))
	}
	mayHaveCaption := m.Type != "audio" && m.Type != "sticker"
	if (m.Caption != "" && !mayHaveCaption) || exceedsRuneCount(m.Caption, maxCaptionLength) {
		const violation = "must have at most %d characters and is not allowed for audio or stickers"
		v.addErrorf("#/media/caption", violation, maxCaptionLength)
	}
	if (m.Filename != "" && m.Type != "document") || len(m.Filename) > maxFilenameBytes {
		const violation = "is only allowed for a document and must have at most %d bytes"
		v.addErrorf("#/media/filename", violation, maxFilenameBytes)
	}
}

// normalizeURL replaces *rawURL with its canonical form, which is the form that delivery will use.
// It returns the reason why the URL is invalid, or "" if the URL is valid.
func (v *validator) normalizeURL(rawURL *string) string {
	u, violation := message.ParseWebhookURL(message.TrimAddress(*rawURL), v.rules.AllowHTTP)
	if violation == "" {
		*rawURL = u.String()
	}
	return violation
}

// checkEmailRecipients validates the fields "to", "cc", "bcc" and "reply_to", and sets m.To to the
// first recipient. The "to" field is in m.To if it is a string, and in the parameter to if it is an
// array.
func (v *validator) checkEmailRecipients(
	m *message.Message, to []string, p *message.ChannelFields,
) {
	isSingle := m.To != ""
	if isSingle {
		v.addError("#/to", normalizeMailbox(&m.To, p))
		to = []string{m.To}
	}
	if !v.checkRecipientCount(len(to), p) {
		return
	}
	if !isSingle {
		v.normalizeMailboxes("#/to", to, p)
	}
	if p.ReplyTo != "" {
		v.addError("#/reply_to", normalizeMailbox(&p.ReplyTo, p))
	}
	v.normalizeMailboxes("#/cc", p.CC, p)
	v.normalizeMailboxes("#/bcc", p.BCC, p)
	m.To = slices.Concat(to, p.CC, p.BCC)[0]
	if len(to) != 1 {
		p.To = append([]string{}, to...)
	}
}

// checkRecipientCount reports whether an email has at least one recipient, and not too many.
func (v *validator) checkRecipientCount(toCount int, p *message.ChannelFields) bool {
	limit := maxRecipients
	// Each recipient costs one rate limit token, so an email with more recipients than the plan's
	// burst size could never be accepted.
	if burst := v.rules.Plan.Burst; burst > 0 {
		limit = min(limit, burst)
	}
	const tooMany = "must not exceed %d recipients in total, counting to, cc and bcc"
	count := toCount + len(p.CC) + len(p.BCC)
	switch {
	case count == 0:
		v.addError("#/to", "is required unless cc or bcc is set")
	case toCount > limit:
		v.addErrorf("#/to", tooMany, limit)
	case toCount+len(p.CC) > limit:
		v.addErrorf("#/cc", tooMany, limit)
	case count > limit:
		v.addErrorf("#/bcc", tooMany, limit)
	case count > 1 && p.AddUnsubscribeLink:
		v.addError("#/unsubscribe", "requires a single recipient: several would share one link")
	}
	return count > 0 && count <= limit
}

func (v *validator) normalizeMailboxes(pointer string, list []string, p *message.ChannelFields) {
	for i := range list {
		v.addError(fmt.Sprintf("%s/%d", pointer, i), normalizeMailbox(&list[i], p))
	}
}

func (v *validator) checkEmail(p *message.ChannelFields) {
	if p.From != "" {
		_, violation := message.ParseFrom(p.From)
		v.addError("#/from", violation)
	}

	hasMessageID := false
	for _, name := range slices.Sorted(maps.Keys(p.Headers)) {
		if v.isFull() {
			return
		}
		if value := p.Headers[name]; len(value) <= maxFoldedHeaderValueBytes {
			p.Headers[name] = headerFoldPattern.ReplaceAllString(value, " ")
		}

		pointer := problem.JSONPointerToFragment(jsontext.Pointer("/headers").AppendToken(name))
		violation := v.emailHeaderViolation(name, p.Headers[name])
		if strings.EqualFold(name, "Message-ID") {
			if hasMessageID {
				violation = "occurs more than once"
			}
			hasMessageID = true
		}
		v.addError(pointer, violation)
	}

	if len(p.Attachments) > maxAttachments {
		v.addErrorf("#/attachments", "must have at most %d items", maxAttachments)
		return
	}
	for i := range p.Attachments {
		v.checkAttachment(fmt.Sprintf("#/attachments/%d", i), &p.Attachments[i])
	}
}

// normalizeMailbox reduces *text from "Name <address>" to the bare address and stores the display
// name in p. It returns the reason why the address is invalid, or "" if it is valid.
func normalizeMailbox(text *string, p *message.ChannelFields) string {
	name, address, violation := message.SplitDisplayName(*text)
	if violation != "" {
		return violation
	}
	*text = address
	// If an address occurs twice, keep its first display name. The bcc field is processed last, so
	// a name from bcc never replaces a name from the to or cc field.
	if name != "" && p.DisplayNames[address] == "" {
		if p.DisplayNames == nil {
			p.DisplayNames = map[string]string{}
		}
		p.DisplayNames[address] = name
	}
	_, _, violation = message.ParseEmail(address)
	return violation
}

// allowedEmailHeaders lists the email headers that any client may set. Other headers are unsafe,
// either because Forebay generates them itself or because a relay may treat them as commands.
// SendGrid, for example, sends the email to every recipient listed in X-SMTPAPI. Only the operator
// knows which relays are in use, so only the operator can allow more headers; see
// ValidationRules.ExtraEmailHeaders.
var allowedEmailHeaders = strings.Fields(`Auto-Submitted Comments Feedback-ID Importance In-Reply-To
	Keywords List-Archive List-Help List-ID List-Owner List-Post List-Subscribe List-Unsubscribe
	List-Unsubscribe-Post Message-ID Organization Precedence Priority References
	X-Auto-Response-Suppress X-Entity-Ref-ID X-Priority`)

// headerFoldPattern matches the line break and indentation of a folded header (RFC 5322 §2.2.3).
// Folded values occur because clients copy header values from other emails without unfolding them.
var headerFoldPattern = regexp.MustCompile(`\r?\n[ \t]+`)

func (v *validator) emailHeaderViolation(name, value string) string {
	allowedHeaders := slices.Concat(allowedEmailHeaders, v.rules.ExtraEmailHeaders)
	matchesName := func(s string) bool { return strings.EqualFold(s, name) }
	tooLong := func(word string) bool { return len(word) > maxHeaderWordBytes }
	isSingleLine := !strings.ContainsFunc(value, unicode.IsControl)
	switch {
	// EqualFold also matches some non-ASCII letters, such as the long s, with ASCII letters.
	case !slices.ContainsFunc(allowedHeaders, matchesName),
		strings.ContainsFunc(name, isNotVisibleASCII):
		const violation = "%.80q is not an allowed header; remove it, " +
			"or ask the operator to add it to channels.email_headers. Allowed headers: %s"
		return fmt.Sprintf(violation, name, strings.Join(allowedHeaders, ", "))
	case value == "" || len(value) > maxHeaderValueBytes || !isSingleLine:
		return fmt.Sprintf("must be one line of 1 to %d bytes", maxHeaderValueBytes)
	case slices.ContainsFunc(strings.Fields(value), tooLong):
		const violation = "must have a space at least every %d bytes, so that it can be folded"
		return fmt.Sprintf(violation, maxHeaderWordBytes)
	case matchesName("Message-ID"):
		return messageIDViolation(value)
	}
	return ""
}

// messageIDPattern matches a msg-id (RFC 5322 §3.6.4) without comments or obsolete syntax, and
// captures the part before the @.
var messageIDPattern = func() *regexp.Regexp {
	const atoms = "[-.0-9A-Za-z!#$%&'*+/=?^_`{|}~]+"
	return regexp.MustCompile(`^<(` + atoms + `)@(?:` + atoms + `|\[[.:0-9A-Za-z]+\])>$`)
}()

func messageIDViolation(value string) string {
	match := messageIDPattern.FindStringSubmatch(value)
	// A provider that decodes an RFC 2047 encoded word would report an ID that was never checked.
	if match == nil || strings.Contains(value, "=?") {
		return "must be one ID in angle brackets, such as <ticket-7@example.org>"
	}
	// If the Message-ID could hold a Forebay message ID, a bounce of this email would be applied to
	// the message with that ID, which may belong to another account.
	if _, err := message.ParseID(match[1]); err == nil {
		return "must not have a bare UUIDv7 before the @, because Forebay's own IDs have that " +
			"form; add a prefix, as in <ticket-UUID@example.org>"
	}
	return ""
}

func isFileType(contentType string) bool {
	if len(contentType) > maxHeaderValueBytes {
		return false
	}
	mediaType, _, err := mime.ParseMediaType(contentType)
	return err == nil && strings.Contains(mediaType, "/") &&
		!strings.HasPrefix(mediaType, "multipart/")
}

func (v *validator) checkAttachment(pointer string, a *message.Attachment) {
	isForbidden := func(r rune) bool {
		return strings.ContainsRune(`/\"`, r) || unicode.IsControl(r)
	}
	if a.Filename == "" || len(a.Filename) > maxFilenameBytes ||
		strings.ContainsFunc(a.Filename, isForbidden) {
		const badFilenameFormat = `must have 1 to %d bytes and must not contain /, \ or "`
		v.addErrorf(pointer+"/filename", badFilenameFormat, maxFilenameBytes)
	}
	if a.ContentType != "" && !isFileType(a.ContentType) {
		v.addError(pointer+"/content_type", "must be a file's media type, such as application/pdf")
	}
	switch {
	case (a.URL == "") == (len(a.Content) == 0):
		v.addError(pointer, "must have either content or a url")
	case a.URL != "":
		v.addError(pointer+"/url", v.normalizeURL(&a.URL))
	}
	isForbidden = func(r rune) bool {
		return isNotVisibleASCII(r) || strings.ContainsRune("<>\"\\()", r)
	}
	if len(a.ContentID) > maxFilenameBytes || strings.ContainsFunc(a.ContentID, isForbidden) {
		v.addError(pointer+"/content_id",
			"must be printable ASCII without spaces, quotes or brackets, such as logo@example.org")
	}
}
