package message

import "github.com/go-json-experiment/json/jsontext"

// Parts are what a message has beside its texts, each for one channel. The log and the stores keep
// them as JSON, which only the channels and the checks of messages look into.
type Parts struct {
	Provider string `json:"provider,omitempty"` // see Channel.HasProviders; empty: the account's first

	// For WhatsApp.
	Template  *Template `json:"template,omitempty"`
	Media     *Media    `json:"media,omitempty"`
	InReplyTo string    `json:"in_reply_to,omitempty"` // WhatsApp's ID of what this one answers

	// For e-mail.
	ReplyTo     string            `json:"reply_to,omitempty"`
	CC          []string          `json:"cc,omitempty"`
	BCC         []string          `json:"bcc,omitempty"`
	Headers     map[string]string `json:"headers,omitempty"`
	Attachments []Attachment      `json:"attachments,omitempty"`
	Unsubscribe bool              `json:"unsubscribe,omitempty"` // the mail gets a link of ours
	// DisplayNames has the names of recipients, and of ReplyTo, by their addresses. Only the headers of
	// the mail show them: all else knows a person by the address alone.
	DisplayNames map[string]string `json:"names,omitempty"`

	// BodyIsJSON says that the body of a webhook is JSON, although it looks like a text: a number, or
	// a text in quotes.
	BodyIsJSON bool `json:"payload,omitempty"`
}

// Template names a message template of WhatsApp's, and fills it in by texts for its body or by
// components.
type Template struct {
	Name       string         `json:"name"`
	Language   string         `json:"language,omitempty"`
	Parameters []string       `json:"parameters,omitempty"`
	Components jsontext.Value `json:"components,omitempty"` // as Meta's Cloud API defines them
}

// Media is a file that WhatsApp fetches from an address, or has already.
type Media struct {
	Type     string `json:"type"` // image, video, audio, document or sticker
	Link     string `json:"link,omitempty"`
	ID       string `json:"id,omitempty"`
	Caption  string `json:"caption,omitempty"`
	Filename string `json:"filename,omitempty"`
}

// Attachment is a file of an e-mail: it comes with the message, or is fetched when the mail is
// sent.
type Attachment struct {
	Filename    string `json:"filename"`
	ContentType string `json:"content_type,omitempty"` // if empty, the name's ending tells
	Content     []byte `json:"content,omitempty"`      // base64
	URL         string `json:"url,omitempty"`
	ContentID   string `json:"content_id,omitempty"` // by which the HTML shows it (cid:)
}

func (p *Parts) IsEmpty() bool {
	return p.Provider == "" && p.Template == nil && p.Media == nil && p.InReplyTo == "" &&
		p.ReplyTo == "" && len(p.CC)+len(p.BCC)+len(p.Headers)+len(p.Attachments) == 0 &&
		len(p.DisplayNames) == 0 && !p.Unsubscribe && !p.BodyIsJSON
}

// sizeHint is about the size of the parts' encoding in bytes.
func (p *Parts) sizeHint() int {
	if p == nil {
		return 0
	}
	n := 500 + len(p.Provider) + len(p.InReplyTo) + len(p.ReplyTo) + stringsSizeHint(p.CC) + stringsSizeHint(p.BCC)
	if t := p.Template; t != nil {
		n += len(t.Name) + len(t.Language) + len(t.Components) + stringsSizeHint(t.Parameters)
	}
	if m := p.Media; m != nil {
		n += len(m.Type) + len(m.Link) + len(m.ID) + len(m.Caption) + len(m.Filename)
	}
	for name, value := range p.Headers {
		n += 6 + len(name) + len(value)
	}
	for address, name := range p.DisplayNames {
		n += 6 + len(address) + 2*len(name) // each character may need a backslash
	}
	for _, a := range p.Attachments {
		n += 100 + len(a.Filename) + len(a.ContentType) + len(a.URL) + len(a.ContentID)
		n += len(a.Content) * 4 / 3 // as base64
	}
	return n
}

func stringsSizeHint(texts []string) (n int) {
	for _, text := range texts {
		n += 4 + len(text)
	}
	return n
}
