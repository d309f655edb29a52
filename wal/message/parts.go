package message

import (
	"slices"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

// ChannelFields holds the optional, channel-specific fields of a message. The WAL and the stores
// save these fields as opaque JSON. Only the channels and message validation interpret them.
type ChannelFields struct {
	// Provider names the provider to send through; see Channel.HasProviders. Empty means the
	// account's first provider.
	Provider string `json:"provider,omitempty"`

	// For WhatsApp.
	Template  *Template      `json:"template,omitempty"`
	Media     *WhatsAppMedia `json:"media,omitempty"`
	InReplyTo string         `json:"in_reply_to,omitempty"` // WhatsApp ID of the message replied to

	// Data holds values for the recipient's application, on the http channel. Unlike metadata, it
	// is content. It is nil if empty.
	Data map[string]string `json:"data,omitzero" since:"4"`

	// For email.

	// From is the author as the client wrote it; see ParseFrom. Empty means the provider's address.
	From string `json:"from,omitempty"`
	// To holds the addresses of the To header, unless that header has exactly one address, which
	// is then in Message.To. An email with only CC or BCC recipients has an empty list that is not
	// nil. Read the field through Message.ToAddresses.
	To                 []string          `json:"to,omitzero"`
	ReplyTo            string            `json:"reply_to,omitempty"`
	CC                 []string          `json:"cc,omitempty"`
	BCC                []string          `json:"bcc,omitempty"`
	Headers            map[string]string `json:"headers,omitempty"`
	Attachments        []Attachment      `json:"attachments,omitempty"`
	AddUnsubscribeLink bool              `json:"unsubscribe,omitempty"` // add an unsubscribe link
	// DisplayNames maps the addresses of the recipients and of ReplyTo to display names. The names
	// are used only in email headers. Everywhere else, Forebay identifies a person by address
	// alone.
	DisplayNames map[string]string `json:"names,omitempty"`

	// BodyIsJSON marks a webhook body as JSON. It is needed for JSON that looks like plain text,
	// such as a bare number or a quoted string.
	BodyIsJSON bool `json:"payload,omitempty"`
}

// PayloadJSONOptions makes a JSON decoder accept the whole grammar of RFC 8259 in the body of a
// webhook, which Forebay passes on without interpreting it. By default, the decoder rejects a name
// that occurs twice in an object (§4) and an escaped, unpaired surrogate such as "\ud83d" (§8.2).
// With these options, the decoder does not check that the text is UTF-8.
var PayloadJSONOptions = json.JoinOptions(
	jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))

// Template names a WhatsApp message template and supplies its variables, either as Parameters for
// the template's body or as Components.
type Template struct {
	Name       string         `json:"name"`
	Language   string         `json:"language,omitempty"`
	Parameters []string       `json:"parameters,omitempty"`
	Components jsontext.Value `json:"components,omitempty"` // in Meta's Cloud API format
}

// WhatsAppMedia is a WhatsApp attachment: either a Link that WhatsApp downloads, or the ID of a
// file that was already uploaded.
type WhatsAppMedia struct {
	Type     string `json:"type"` // image, video, audio, document or sticker
	Link     string `json:"link,omitempty"`
	ID       string `json:"id,omitempty"`
	Caption  string `json:"caption,omitempty"`
	Filename string `json:"filename,omitempty"`
}

// Attachment is an email attachment. Its content is either included in the message or downloaded
// from URL when the email is sent.
type Attachment struct {
	Filename    string `json:"filename"`
	ContentType string `json:"content_type,omitempty"` // if empty, derived from the file extension
	Content     []byte `json:"content,omitempty"`      // base64-encoded in JSON
	URL         string `json:"url,omitempty"`
	ContentID   string `json:"content_id,omitempty"` // for cid: references in the HTML
}

// HasAttachmentURLs reports whether files must be downloaded before m can be sent.
func (m *Message) HasAttachmentURLs() bool {
	hasURL := func(a Attachment) bool { return a.URL != "" }
	return m.Parts != nil && slices.ContainsFunc(m.Parts.Attachments, hasURL)
}

// IsEmpty reports whether no field of p is set.
func (p *ChannelFields) IsEmpty() bool {
	return p.Provider == "" && p.Template == nil && p.Media == nil && p.InReplyTo == "" &&
		p.From == "" && p.To == nil && len(p.Data) == 0 &&
		p.ReplyTo == "" && len(p.CC)+len(p.BCC)+len(p.Headers)+len(p.Attachments) == 0 &&
		len(p.DisplayNames) == 0 && !p.AddUnsubscribeLink && !p.BodyIsJSON
}

// sizeHint estimates the size of the JSON encoding of p in bytes, erring on the high side.
func (p *ChannelFields) sizeHint() int {
	if p == nil {
		return 0
	}

	n := 500 + jsonStringsSize(p.Provider, p.InReplyTo, p.ReplyTo, p.From)
	n += jsonStringsSize(p.To...) + jsonStringsSize(p.CC...) + jsonStringsSize(p.BCC...)
	if t := p.Template; t != nil {
		n += jsonStringsSize(t.Name, t.Language) + jsonStringsSize(t.Parameters...)
		n += len(t.Components) + htmlEscapingBytes(t.Components)
	}
	if m := p.Media; m != nil {
		n += jsonStringsSize(m.Type, m.Link, m.ID, m.Caption, m.Filename)
	}

	for name, value := range p.Headers {
		n += jsonStringsSize(name, value)
	}
	for key, value := range p.Data {
		n += jsonStringsSize(key, value)
	}
	for address, name := range p.DisplayNames {
		n += jsonStringsSize(address, name)
	}
	for _, a := range p.Attachments {
		n += 100 + jsonStringsSize(a.Filename, a.ContentType, a.URL, a.ContentID)
		n += len(a.Content) * 4 / 3 // the content is encoded as base64
	}
	return n
}

// jsonStringsSize returns the size of valid UTF-8 texts as JSON strings, each with a separator.
func jsonStringsSize(texts ...string) (n int) {
	for _, text := range texts {
		n += len(`"",`) + len(text) + htmlEscapingBytes(text)
		for i := range len(text) {
			switch c := text[i]; {
			case c == '"', c == '\\', c == '\n', c == '\r', c == '\t', c == '\b', c == '\f':
				n++
			case c < ' ':
				n += len(`\u0000`) - 1
			}
		}
	}
	return n
}

// htmlEscapingBytes returns the bytes that encoding/json adds to make text safe in HTML. They can
// make it six times as large.
func htmlEscapingBytes[T ~string | ~[]byte](text T) (n int) {
	for i := range len(text) {
		switch c := text[i]; {
		case c == '<', c == '>', c == '&':
			n += len(`\u003c`) - 1
		case c == 0xe2 && i+2 < len(text) && text[i+1] == 0x80 && text[i+2]&^1 == 0xa8:
			n += len(`\u2028`) - len("\u2028") // or U+2029
		}
	}
	return n
}

func stringsSizeHint(texts []string) (n int) {
	for _, text := range texts {
		n += 4 + len(text)
	}
	return n
}
