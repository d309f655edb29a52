package email

import (
	"cmp"
	"encoding/base64"
	"errors"
	"fmt"
	"net/mail"
	"net/textproto"
	"regexp"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	gomail "github.com/wneessen/go-mail"

	"forebay/wal/message"
)

// render makes the mail for a message. It does not name the last bcc of its recipients.
func render(r *message.Record, from *mail.Address, to []string, bcc int) (*gomail.Msg, error) {
	m := gomail.NewMsg(gomail.WithNoDefaultUserAgent()) // in UTF-8, quoted-printable
	sender := errors.Join(m.EnvelopeFrom(message.SMTPPath(from.Address)), m.From(from.String()))
	if sender != nil {
		return nil, fmt.Errorf("render mail: %w", sender)
	}
	parts := cmp.Or(r.Parts, &message.Parts{})
	written := append([]string{r.To}, parts.CC...) // to has them with their domains in ASCII
	named := make([]*mail.Address, len(to)-bcc)
	for i := range named {
		named[i] = &mail.Address{Name: parts.DisplayNames[written[i]], Address: to[i]}
	}
	m.ToMailAddress(named[0])
	m.CcMailAddress(named[1:]...)
	_, domain, _ := strings.Cut(from.Address, "@")
	m.SetMessageIDWithValue(r.ID.String() + "@" + domain)
	m.SetDateWithValue(date(r))
	m.Subject(encodeSubject(r.Subject))
	m.SetGenHeader("Auto-Submitted", "auto-generated") // so that no vacation message answers (RFC 3834)
	if r.TraceParent != "" {
		m.SetGenHeader("Traceparent", r.TraceParent)
	}
	switch {
	case r.HTML == "":
		m.SetBodyString(gomail.TypeTextPlain, r.Body)
	case r.Body == "":
		m.SetBodyString(gomail.TypeTextHTML, r.HTML)
	default:
		m.SetBodyString(gomail.TypeTextPlain, r.Body)
		m.AddAlternativeString(gomail.TypeTextHTML, r.HTML)
	}
	addParts(m, parts)
	return m, nil
}

// addParts adds what only some mails have. Headers of the message replace ours.
func addParts(m *gomail.Msg, p *message.Parts) {
	if address, _, _ := message.ParseEmail(p.ReplyTo); address != "" {
		m.ReplyToMailAddress(&mail.Address{Name: p.DisplayNames[p.ReplyTo], Address: address})
	}
	for name, value := range p.Headers {
		m.SetGenHeader(gomail.Header(textproto.CanonicalMIMEHeaderKey(name)), value)
	}
	for i := range p.Attachments {
		addAttachment(m, &p.Attachments[i])
	}
}

// plainSubject has only words that mail programs show as they are, and that are short enough to
// fold the header between them.
var plainSubject = regexp.MustCompile(`^[!-~]{1,60}( [!-~]{1,60})*$`)

// encodeSubject returns a subject that can be folded into short lines, and that mail programs show
// as it was written (RFC 2047).
func encodeSubject(subject string) string {
	if plainSubject.MatchString(subject) && !strings.Contains(subject, "=?") { // which would be taken for something encoded
		return subject
	}
	const most = 39 // bytes of text: with these, "Subject: " and the encoded word fit into 76 characters
	var words []string
	for subject != "" {
		n := min(len(subject), most)
		for n < len(subject) && n > 1 && !utf8.RuneStart(subject[n]) {
			n--
		}
		words = append(words, "=?UTF-8?B?"+base64.StdEncoding.EncodeToString([]byte(subject[:n]))+"?=")
		subject = subject[n:]
	}
	return strings.Join(words, " ")
}

// date returns when the message was accepted, or when it was to be sent if that was later. So it is
// the same for all attempts.
func date(r *message.Record) time.Time {
	return slices.MaxFunc([]time.Time{r.AcceptedAt(), r.SendAt}, time.Time.Compare)
}
