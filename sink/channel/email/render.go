package email

import (
	"cmp"
	"encoding/base64"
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

// renderMail builds the MIME message for a record. The parameter "to" holds r.Recipients in the
// form that parseRecipients returns. BCC recipients do not appear in any header.
func renderMail(r *message.Record, from *mail.Address, to []string) *gomail.Msg {
	// NewMsg uses UTF-8 and quoted-printable by default.
	m := gomail.NewMsg(gomail.WithNoDefaultUserAgent())
	m.FromMailAddress(from)

	parts := cmp.Or(r.Parts, &message.ChannelFields{})
	// DisplayNames is keyed by the addresses as the client wrote them. The addresses in the
	// parameter "to" cannot serve as keys, because their domains have been converted to punycode.
	var visibleAddrs []*mail.Address
	for i, original := range slices.Concat(r.ToAddresses(), parts.CC) {
		address := &mail.Address{Name: parts.DisplayNames[original], Address: to[i]}
		visibleAddrs = append(visibleAddrs, address)
	}
	toCount := len(r.ToAddresses())
	setRecipientHeaders(m, visibleAddrs[:toCount], visibleAddrs[toCount:])

	m.SetDateWithValue(timeForDateHeader(r))
	m.Subject(encodeSubject(r.Subject))
	// This header suppresses out-of-office replies (RFC 3834).
	m.SetGenHeader("Auto-Submitted", "auto-generated")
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
	addHeadersAndAttachments(m, parts)

	_, domain, _ := strings.Cut(from.Address, "@")
	setMessageID(m, r.ID, domain)
	return m
}

func setRecipientHeaders(m *gomail.Msg, to, cc []*mail.Address) {
	m.ToMailAddress(to...)
	m.CcMailAddress(cc...)
	if len(to) == 0 {
		// An empty group (RFC 5322 §A.1.3). If an email has no To header, some relays add a header
		// that reveals the envelope recipients.
		m.SetGenHeader("To", "undisclosed-recipients:;")
	}
}

// removeNonASCIIRecipients removes the addresses that no header may have without SMTPUTF8.
func removeNonASCIIRecipients(m *gomail.Msg) {
	isNonASCII := func(a *mail.Address) bool { return !isASCII(a.Address) }
	setRecipientHeaders(m,
		slices.DeleteFunc(m.GetTo(), isNonASCII), slices.DeleteFunc(m.GetCc(), isNonASCII))
}

// addHeadersAndAttachments adds the optional Reply-To address, custom headers and attachments. A
// custom header replaces a generated header of the same name.
func addHeadersAndAttachments(m *gomail.Msg, p *message.ChannelFields) {
	if address, _, _ := message.ParseEmail(p.ReplyTo); address != "" {
		m.ReplyToMailAddress(&mail.Address{Name: p.DisplayNames[p.ReplyTo], Address: address})
	}
	for name, value := range p.Headers {
		header := gomail.Header(textproto.CanonicalMIMEHeaderKey(name))
		if header == "Message-Id" {
			header = gomail.HeaderMessageID // the library's header names are case-sensitive
		}
		m.SetGenHeader(header, value)
	}
	for i := range p.Attachments {
		addAttachment(m, &p.Attachments[i])
	}
}

// plainSubjectPattern matches a subject that needs no encoding. Such a subject consists of
// printable ASCII words, each short enough to fit on one line of a folded header.
var plainSubjectPattern = regexp.MustCompile(`^[!-~]{1,60}( [!-~]{1,60})*$`)

// encodeSubject encodes a subject as RFC 2047 encoded words, unless the subject is safe to send
// unencoded. Encoded words can be folded into short header lines, and mail clients decode them to
// exactly the original subject.
func encodeSubject(subject string) string {
	// A subject that contains "=?" must be encoded, because mail clients would mistake those
	// characters for the start of an RFC 2047 encoded word.
	if plainSubjectPattern.MatchString(subject) && !strings.Contains(subject, "=?") {
		return subject
	}
	// maxWordBytes is the maximum number of subject bytes in one MIME encoded word. This limit
	// makes "Subject: " plus one encoded word fit in 76 characters.
	const maxWordBytes = 39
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

// timeForDateHeader returns the value of the Date header: the time the message was accepted, or its
// scheduled send time if that is later. The header is therefore the same for every attempt.
func timeForDateHeader(r *message.Record) time.Time {
	return slices.MaxFunc([]time.Time{r.AcceptedAt(), r.DueAt()}, time.Time.Compare)
}
