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

// renderMail makes the mail for a message. It does not name the last bcc of its recipients.
func renderMail(r *message.Record, from *mail.Address, to []string, bccCount int) (*gomail.Msg, error) {
	m := gomail.NewMsg(gomail.WithNoDefaultUserAgent()) // in UTF-8, quoted-printable
	senderErr := errors.Join(m.EnvelopeFrom(message.SMTPPath(from.Address)), m.From(from.String()))
	if senderErr != nil {
		return nil, fmt.Errorf("render mail: %w", senderErr)
	}
	parts := cmp.Or(r.Parts, &message.Parts{})
	originalAddrs := append([]string{r.To}, parts.CC...) // to has them with their domains in ASCII
	visibleAddrs := make([]*mail.Address, len(to)-bccCount)
	for i := range visibleAddrs {
		visibleAddrs[i] = &mail.Address{Name: parts.DisplayNames[originalAddrs[i]], Address: to[i]}
	}
	m.ToMailAddress(visibleAddrs[0])
	m.CcMailAddress(visibleAddrs[1:]...)
	_, domain, _ := strings.Cut(from.Address, "@")
	m.SetMessageIDWithValue(r.ID.String() + "@" + domain)
	m.SetDateWithValue(dateHeaderOf(r))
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

// plainSubjectPattern has only words that mail programs show as they are, and that are short enough to
// fold the header between them.
var plainSubjectPattern = regexp.MustCompile(`^[!-~]{1,60}( [!-~]{1,60})*$`)

// encodeSubject returns a subject that can be folded into short lines, and that mail programs show
// as it was written (RFC 2047).
func encodeSubject(subject string) string {
	if plainSubjectPattern.MatchString(subject) && !strings.Contains(subject, "=?") { // which would be taken for something encoded
		return subject
	}
	const maxWordBytes = 39 // bytes of text: with these, "Subject: " and the encoded word fit into 76 characters
	var words []string
	for subject != "" {
		n := min(len(subject), maxWordBytes)
		for n < len(subject) && n > 1 && !utf8.RuneStart(subject[n]) {
			n--
		}
		words = append(words, "=?UTF-8?B?"+base64.StdEncoding.EncodeToString([]byte(subject[:n]))+"?=")
		subject = subject[n:]
	}
	return strings.Join(words, " ")
}

// dateHeaderOf returns when the message was accepted, or when it was to be sent if that was later. So it is
// the same for all attempts.
func dateHeaderOf(r *message.Record) time.Time {
	return slices.MaxFunc([]time.Time{r.AcceptedAt(), r.SendAt}, time.Time.Compare)
}
