package email

import (
	"encoding/base64"
	"io"
	"mime"
	"mime/multipart"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/fakes"
	"forebay/sink"
	"forebay/wal/message"
)

// Reply-To, CC, BCC, custom headers and attachments arrive in the form that mail clients expect.
func TestOptionalHeadersAndAttachmentsArrive(t *testing.T) {
	r := newDelivery(1, "a@example.org").Record
	r.Body, r.HTML = "see the picture", `<img src="cid:logo@example.org">`
	r.Parts = &message.ChannelFields{ReplyTo: "help@example.org", CC: []string{"b@example.org"},
		BCC:     []string{"secret@example.org"},
		Headers: map[string]string{"x-campaign": "Frühling", "In-Reply-To": "<1@example.org>", "auto-submitted": "no"},
		Attachments: []message.Attachment{{Filename: "Rechnung März.pdf", ContentType: "application/pdf",
			Content: []byte("%PDF-1")},
			{Filename: "logo.png", Content: []byte("\x89PNG"), ContentID: "logo@example.org"}}}
	m, got := sendAndRead(t, r)
	if got.To != "a@example.org b@example.org secret@example.org" || strings.Contains(got.Text, "secret") {
		t.Errorf("envelope: got %q", got.To)
	}
	headers := map[string]string{}
	for _, name := range []string{"Reply-To", "Cc", "X-Campaign", "In-Reply-To", "Auto-Submitted"} {
		text, err := new(mime.WordDecoder).DecodeHeader(m.Header.Get(name))
		if err != nil || len(m.Header[name]) != 1 {
			t.Errorf("%s: %q, %v", name, m.Header[name], err)
		}
		headers[name] = text
	}
	if diff := cmp.Diff(map[string]string{
		"Reply-To": "<help@example.org>", "Cc": "<b@example.org>", "X-Campaign": "Frühling",
		"In-Reply-To": "<1@example.org>", "Auto-Submitted": "no",
	}, headers); diff != "" {
		t.Errorf("headers (-want +got):\n%s", diff)
	}
	files := map[string]string{}
	collectAttachments(t, m.Header.Get("Content-Type"), m.Body, files)
	if diff := cmp.Diff(map[string]string{
		"Rechnung März.pdf application/pdf ": "%PDF-1", "logo.png image/png <logo@example.org>": "\x89PNG",
	}, files); diff != "" {
		t.Errorf("files (-want +got):\n%s", diff)
	}
}

// collectAttachments adds the attachments in a MIME body to the map files. Each key consists of the
// attachment's file name, content type and Content-ID, separated by spaces.
func collectAttachments(t *testing.T, contentType string, body io.Reader, files map[string]string) {
	t.Helper()
	mediaType, parameters, err := mime.ParseMediaType(contentType)
	if err != nil {
		t.Fatal(err)
	}
	if !strings.HasPrefix(mediaType, "multipart/") {
		return
	}
	for r := multipart.NewReader(body, parameters["boundary"]); ; {
		p, err := r.NextPart()
		if err == io.EOF {
			return
		}
		if err != nil {
			t.Fatal(err)
		}
		if p.Header.Get("Content-Disposition") == "" {
			collectAttachments(t, p.Header.Get("Content-Type"), p, files)
			continue
		}
		content, err := io.ReadAll(base64.NewDecoder(base64.StdEncoding, p))
		if err != nil {
			t.Fatal(err)
		}
		mediaType, _, _ := mime.ParseMediaType(p.Header.Get("Content-Type"))
		name, _ := new(mime.WordDecoder).DecodeHeader(p.FileName())
		files[name+" "+mediaType+" "+p.Header.Get("Content-Id")] = string(content)
	}
}

// A non-ASCII file name is encoded according to RFC 2231, not as an RFC 2047 encoded word, which
// some mail clients would display literally.
func TestFileNamesUseRFC2231(t *testing.T) {
	for name, want := range map[string]string{"plain.pdf": `filename=plain.pdf`,
		"two words.pdf": `filename="two words.pdf"`,
		"Übersicht.pdf": `filename*=utf-8''%C3%9Cbersicht.pdf`} {
		r := newDelivery(1, "a@example.org").Record
		r.Parts = &message.ChannelFields{Attachments: []message.Attachment{{Filename: name, Content: []byte("x")}}}
		m, got := sendAndRead(t, r)
		if !strings.Contains(got.Text, want) || strings.Contains(got.Text, `name="=?`) {
			t.Errorf("%s: got %s", name, got.Text)
		}
		files := map[string]string{}
		collectAttachments(t, m.Header.Get("Content-Type"), m.Body, files)
		if files[name+" application/pdf "] != "x" {
			t.Errorf("%s: got %q", name, files)
		}
	}
}

// An attachment that is itself an email is sent unencoded as message/rfc822, so that mail clients
// display it. If the attachment cannot be sent unencoded, it is sent as a binary file.
func TestAttachedEmailEncoding(t *testing.T) {
	const mail = "From: ann@example.org\r\nSubject: =3D Complaint\r\n\r\nThe parcel was empty.\r\n.\r\n"
	const mailContentType, fileContentType = "Content-Type: message/rfc822; name=complaint.eml",
		"Content-Type: application/octet-stream; name=complaint.eml"
	for name, test := range map[string]struct{ content, contentType, text string }{
		"plain":         {mail, mailContentType, "\r\n\r\n" + mail},
		"without CR":    {strings.ReplaceAll(mail, "\r", ""), mailContentType, "\r\n\r\n" + mail},
		"UTF-8":         {mail + "Grüße", fileContentType, ""},
		"bare CR":       {mail + "a\rb", fileContentType, ""},
		"999-byte line": {mail + strings.Repeat("x", 999), fileContentType, ""},
		"998-byte line": {mail + strings.Repeat("x", 998), mailContentType, mail + strings.Repeat("x", 998)},
	} {
		r := newDelivery(1, "a@example.org").Record
		r.Parts = &message.ChannelFields{
			Attachments: []message.Attachment{
				{Filename: "complaint.eml", ContentType: "message/rfc822", Content: []byte(test.content)},
			},
		}
		_, got := sendAndRead(t, r)
		encoded := base64.StdEncoding.EncodeToString([]byte(test.content))[:70]
		if !strings.Contains(got.Text, test.contentType) || !strings.Contains(got.Text, test.text) ||
			strings.Contains(got.Text, encoded) != (test.contentType == fileContentType) {
			t.Errorf("%s: got %s", name, got.Text)
		}
	}
}

func TestCharsetOfTextAttachmentIsTrue(t *testing.T) {
	for _, c := range []struct{ filename, contentType, content, want string }{
		{"a.ics", "text/calendar; method=REQUEST", "Köln", "utf-8"},
		{"a.csv", "text/csv", "K\xF6ln", ""},
		{"a.csv", "text/csv; charset=UTF-8", "K\xF6ln", ""},
		{"a.csv", "text/csv; charset=us-ascii", "Köln", "utf-8"},
		{"a.csv", "text/csv; charset=windows-1252", "K\xF6ln", "windows-1252"},
		{"a.csv", "text/csv", "\xFF\xFEK\x00", "utf-16"},
		{"a.csv", "text/csv", "K\x00", ""},
		{"a.html", "", "Köln", "utf-8"},
		{"a.html", "", "K\xF6ln", ""},
		{"a.pdf", "", "%PDF-1", ""},
	} {
		a := &message.Attachment{Filename: c.filename, ContentType: c.contentType, Content: []byte(c.content)}
		if _, parameters := mediaTypeOf(a); parameters["charset"] != c.want {
			t.Errorf("%q: got %q", c, parameters["charset"])
		}
	}
}

// Japanese mobile carriers have issued addresses with leading, trailing or consecutive dots, which
// SMTP allows only in a quoted local part.
func TestIrregularLocalPartsAreQuoted(t *testing.T) {
	r := newDelivery(1, "taro..yamada@docomo.example").Record
	r.Parts = &message.ChannelFields{
		ReplyTo: ".a@example.org", CC: []string{"hanako.@docomo.example", "sales/eu@example.org"},
	}
	m, got := sendAndRead(t, r)
	to, cc, replyTo := m.Header.Get("To"), m.Header.Get("Cc"), m.Header.Get("Reply-To")
	if to != `<"taro..yamada"@docomo.example>` || cc != `<"hanako."@docomo.example>, <sales/eu@example.org>` ||
		replyTo != `<".a"@example.org>` {
		t.Errorf("got To %s, Cc %s, Reply-To %s", to, cc, replyTo)
	}
	if got.To != "taro..yamada@docomo.example hanako.@docomo.example sales/eu@example.org" {
		t.Errorf("envelope: got %s", got.To)
	}
}

// If the relay rejects one recipient of an email without RecipientStates, no recipient gets the
// email. The retry then delivers the email exactly once to every recipient.
func TestRejectedRecipientAbortsWholeEmail(t *testing.T) {
	rules := fakes.NewFaultRules(t, 1)
	s := fakes.NewSMTPServer(t, fakes.SMTPOptions{}, rules, nil)
	c := newTestChannel(t, configFor(s))
	d := newDelivery(1, "a@example.org")
	d.Record.Parts = &message.ChannelFields{CC: []string{"b@example.org"}}
	rules.ForFirstRequestsTo("b@example.org", 1, "rcpt 450 4.2.1")
	if _, err := c.Send(t.Context(), d); sink.OutcomeOf(sink.AsDeliveryError(err)) != sink.OutcomeTemporaryFailure ||
		s.TotalAccepted() != 0 {
		t.Errorf("got %v and %d accepted emails, want a temporary failure and 0", err, s.TotalAccepted())
	}
	if _, err := c.Send(t.Context(), d); err != nil || s.TotalAccepted() != 1 {
		t.Errorf("got %v and %d accepted emails, want success and 1", err, s.TotalAccepted())
	}
}

func TestProvidersReplyToIsParsedLikeItsFrom(t *testing.T) {
	s := fakes.NewSMTPServer(t, fakes.SMTPOptions{}, nil, nil)
	config := configFor(s)
	config.ReplyTo = "Acme, Inc. <help@müller.example>"
	if _, err := newTestChannel(t, config).Send(t.Context(), newDelivery(1, "a@example.org")); err != nil {
		t.Fatal(err)
	}
	text := s.RecentEmails()[0].Text
	if !strings.Contains(text, `Reply-To: "Acme, Inc." <help@xn--mller-kva.example>`) {
		t.Errorf("got %s", text)
	}
}
