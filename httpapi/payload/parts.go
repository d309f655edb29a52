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
	maxRecipients  = 50 // of one e-mail; Amazon SES has the same limit
	maxAttachments = 20
	maxCaption     = 1024
	maxName        = 240      // the length of a file's name in bytes
	maxHeaderValue = 16 << 10 // bytes; a long thread has hundreds of message IDs in References
	maxHeaderWord  = 900      // bytes; a line has at most 998, and is folded at spaces only
)

// parts checks the fields that only some channels have, and puts them into the message.
func (v *validation) parts(m *message.Message, in *message.Parts) {
	if in.IsEmpty() {
		return
	}
	m.Parts = new(*in)
	if in.Provider != "" && !m.Channel.HasProviders() {
		with := message.ChannelNames(message.Channel.HasProviders)
		v.bad("#/provider", "is for these channels only: "+strings.Join(with, ", "))
	}
	fields := map[message.Channel]map[string]bool{
		message.ChannelWhatsApp: {
			"template":    in.Template != nil,
			"media":       in.Media != nil,
			"in_reply_to": in.InReplyTo != "",
		},
		message.ChannelEmail: {
			"reply_to":    in.ReplyTo != "",
			"cc":          len(in.CC) > 0,
			"bcc":         len(in.BCC) > 0,
			"headers":     len(in.Headers) > 0,
			"attachments": len(in.Attachments) > 0,
			"unsubscribe": in.Unsubscribe,
		},
	}
	for _, c := range message.Channels {
		for _, field := range slices.Sorted(maps.Keys(fields[c])) {
			if fields[c][field] && c != m.Channel {
				v.bad("#/"+field, "is for channel "+c.String()+" only")
			}
		}
	}
	v.whatsApp(m)
	v.mail(m.Parts)
}

// notPlain reports whether a character is anything but visible ASCII.
func notPlain(r rune) bool { return r <= ' ' || r > '~' }

func (v *validation) whatsApp(m *message.Message) {
	p := m.Parts
	withoutBody := p.Template != nil || p.Media != nil
	if m.Channel == message.ChannelWhatsApp && m.Body != "" && withoutBody {
		v.bad("#/body", "must not stand beside a template or media, which are sent without it")
	}
	if p.Template != nil && p.Media != nil {
		const rule = "must not stand beside a template, whose media is a parameter of its header"
		v.bad("#/media", rule)
	}
	if len(p.InReplyTo) > 512 || strings.ContainsFunc(p.InReplyTo, notPlain) {
		const rule = "must be the ID that WhatsApp gave the other message, such as wamid.HBgL"
		v.bad("#/in_reply_to", rule)
	}
	if p.Template != nil {
		v.template(p.Template)
	}
	if p.Media != nil {
		v.media(p.Media)
	}
}

// Meta writes the names of templates and languages in these forms. Examples of languages are en,
// fil and pt_BR.
var (
	templateName     = regexp.MustCompile(`^[a-z0-9_]{1,512}$`)
	templateLanguage = regexp.MustCompile(`^[a-z]{2,3}(_[A-Z]{2,3})?$`)
)

func (v *validation) template(t *message.Template) {
	const at = "#/template/"
	if !templateName.MatchString(t.Name) {
		v.bad(at+"name", "must have 1 to 512 characters of a-z, 0-9 and _")
	}
	if !templateLanguage.MatchString(t.Language) {
		v.bad(at+"language", "must be a code such as en or en_US")
	}
	for i, text := range t.Parameters {
		v.bad(fmt.Sprintf("%sparameters/%d", at, i), checkParameter(text))
	}
	if t.Components == nil || t.Components.Kind() == 'n' {
		t.Components = nil
		return
	}
	if len(t.Parameters) > 0 {
		const rule = "must not stand beside components, which have the parameters of the body, too"
		v.bad(at+"parameters", rule)
	}
	v.components(at+"components", t.Components)
}

// component has the fields of Meta's components that can be checked. Meta adds others from time to
// time.
type component struct {
	Type       string `json:"type"`
	SubType    string `json:"sub_type"`
	Index      any    `json:"index"` // a number, or a string that contains a number
	Parameters []struct {
		Type string  `json:"type"`
		Text *string `json:"text"`
	} `json:"parameters"`
	Cards []struct {
		Components []component `json:"components"`
	} `json:"cards"`
}

func (v *validation) components(at string, text []byte) {
	var all []component
	if err := json.Unmarshal(text, &all, refuseNUL); err != nil {
		v.bad(at, "must be a list of components as Meta's Cloud API defines them")
		return
	}
	v.eachComponent(at, all)
}

func (v *validation) eachComponent(at string, all []component) {
	for i, c := range all {
		at := fmt.Sprintf("%s/%d", at, i)
		switch {
		case c.Type == "":
			v.bad(at+"/type", "is required: header, body, button or another of Meta's")
		case strings.EqualFold(c.Type, "button") && (c.SubType == "" || c.Index == nil):
			v.bad(at, "must have a sub_type and an index, as it is a button")
		}
		for n, p := range c.Parameters {
			if p.Type == "" {
				v.bad(fmt.Sprintf("%s/parameters/%d/type", at, n), "is required")
			} else if p.Text != nil {
				v.bad(fmt.Sprintf("%s/parameters/%d/text", at, n), checkParameter(*p.Text))
			}
		}
		for n, card := range c.Cards {
			v.eachComponent(fmt.Sprintf("%s/cards/%d/components", at, n), card.Components)
		}
	}
}

func checkParameter(text string) string {
	if text == "" || strings.ContainsAny(text, "\n\r\t") || strings.Contains(text, "     ") {
		return "must not be empty, nor have line breaks, tabs or more than four spaces in a row"
	}
	return ""
}

var mediaTypes = []string{"image", "video", "audio", "document", "sticker"}

func (v *validation) media(m *message.Media) {
	if !slices.Contains(mediaTypes, m.Type) {
		v.bad("#/media/type", "must be one of "+strings.Join(mediaTypes, ", "))
	}
	switch {
	case (m.Link == "") == (m.ID == ""):
		v.bad("#/media", "must have either a link or an id")
	case m.Link != "":
		v.bad("#/media/link", v.link(&m.Link))
	}
	mayHaveCaption := m.Type != "audio" && m.Type != "sticker"
	if m.Caption != "" && !mayHaveCaption || longerThan(m.Caption, maxCaption) {
		const rule = "must have at most %d characters, and none for audio and stickers"
		v.badf("#/media/caption", rule, maxCaption)
	}
	if m.Filename != "" && m.Type != "document" || len(m.Filename) > maxName {
		v.badf("#/media/filename", "is for a document only, and has at most %d bytes", maxName)
	}
}

// link puts an address into the form in which it will be called. If the address breaks a rule, link
// returns that rule.
func (v *validation) link(address *string) string {
	u, rule := message.ParseWebhookURL(message.TrimAddress(*address), v.rules.AllowHTTP)
	if rule == "" {
		*address = u.String()
	}
	return rule
}

func (v *validation) mail(p *message.Parts) {
	if p.ReplyTo != "" {
		v.bad("#/reply_to", mailbox(&p.ReplyTo, p))
	}
	for i := range p.CC {
		v.bad(fmt.Sprintf("#/cc/%d", i), mailbox(&p.CC[i], p))
	}
	for i := range p.BCC {
		v.bad(fmt.Sprintf("#/bcc/%d", i), mailbox(&p.BCC[i], p))
	}
	most := maxRecipients
	if burst := v.rules.Plan.Burst; burst > 0 { // more recipients would never fit into it
		most = min(most, burst)
	}
	if 1+len(p.CC)+len(p.BCC) > most {
		v.badf("#/cc", "must not be more than %d recipients together with to and bcc", most)
	}
	if p.Unsubscribe && len(p.CC)+len(p.BCC) > 0 {
		const rule = "must not stand beside cc or bcc: all recipients would have the same link"
		v.bad("#/unsubscribe", rule)
	}
	for _, name := range slices.Sorted(maps.Keys(p.Headers)) {
		p.Headers[name] = folding.ReplaceAllString(p.Headers[name], " ")
		at := problem.Pointer(jsontext.Pointer("/headers").AppendToken(name))
		v.bad(at, v.header(name, p.Headers[name]))
	}
	if len(p.Attachments) > maxAttachments {
		v.badf("#/attachments", "must be at most %d", maxAttachments)
		return
	}
	for i := range p.Attachments {
		v.attachment(fmt.Sprintf("#/attachments/%d", i), &p.Attachments[i])
	}
}

// mailbox leaves only the address in text, and moves a name that stands before it to the parts. It
// returns the rule that the text breaks.
func mailbox(text *string, p *message.Parts) string {
	name, address, rule := message.SplitDisplayName(*text)
	if rule != "" {
		return rule
	}
	*text = address
	if name != "" && p.DisplayNames[address] == "" { // a name in bcc must not replace an earlier one
		if p.DisplayNames == nil {
			p.DisplayNames = map[string]string{}
		}
		p.DisplayNames[address] = name
	}
	_, _, rule = message.ParseEmail(address)
	return rule
}

// safeHeaders are the headers that every client may set. All others belong to the e-mail itself, or
// may be commands for a relay: SendGrid, for example, sends an e-mail to all recipients in its
// header X-SMTPAPI. So only an operator, who knows the relays, can allow more: see Rules.Headers.
var safeHeaders = strings.Fields(`Auto-Submitted Comments Feedback-ID Importance In-Reply-To
	Keywords List-Archive List-Help List-ID List-Owner List-Post List-Subscribe List-Unsubscribe
	List-Unsubscribe-Post Organization Precedence Priority References X-Auto-Response-Suppress
	X-Entity-Ref-ID X-Priority`)

// folding matches where a header goes on in the next line (RFC 5322 §2.2.3). Clients copy headers
// from e-mails as they are.
var folding = regexp.MustCompile(`\r?\n[ \t]+`)

func (v *validation) header(name, value string) string {
	allowed := slices.Concat(safeHeaders, v.rules.Headers)
	same := func(s string) bool { return strings.EqualFold(s, name) }
	tooLong := func(word string) bool { return len(word) > maxHeaderWord }
	oneLine := !strings.ContainsFunc(value, unicode.IsControl)
	switch {
	case !slices.ContainsFunc(allowed, same):
		const rule = "%q is not a header that can be set; leave it out, " +
			"or ask the operator to add it to channels.email_headers. These can be set: %s"
		return fmt.Sprintf(rule, name, strings.Join(allowed, ", "))
	case value == "" || len(value) > maxHeaderValue || !oneLine:
		return fmt.Sprintf("must be one line of 1 to %d bytes", maxHeaderValue)
	case slices.ContainsFunc(strings.Fields(value), tooLong):
		const rule = "must have a space after at most %d bytes, where its line can be broken"
		return fmt.Sprintf(rule, maxHeaderWord)
	}
	return ""
}

func (v *validation) attachment(at string, a *message.Attachment) {
	bad := func(r rune) bool { return strings.ContainsRune(`/\"`, r) || unicode.IsControl(r) }
	if a.Filename == "" || len(a.Filename) > maxName || strings.ContainsFunc(a.Filename, bad) {
		v.badf(at+"/filename", `must have 1 to %d bytes, without /, \ and "`, maxName)
	}
	kind, _, err := mime.ParseMediaType(a.ContentType)
	ofFile := err == nil && strings.Contains(kind, "/") && !strings.HasPrefix(kind, "multipart/")
	if a.ContentType != "" && !ofFile {
		v.bad(at+"/content_type", "must be a media type of a file, such as application/pdf")
	}
	switch {
	case (a.URL == "") == (len(a.Content) == 0):
		v.bad(at, "must have either content or a url")
	case a.URL != "":
		v.bad(at+"/url", v.link(&a.URL))
	}
	bad = func(r rune) bool { return notPlain(r) || strings.ContainsRune("<>\"\\()", r) }
	if len(a.ContentID) > maxName || strings.ContainsFunc(a.ContentID, bad) {
		const rule = "must be plain characters without spaces or brackets, such as logo@example.org"
		v.bad(at+"/content_id", rule)
	}
}
