package email

import (
	"io"
	"mime"
	"mime/multipart"
	"mime/quotedprintable"
	"net/mail"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/wal/message"
)

// sendAndRead sends a message to a fake SMTP server and returns the email that arrived, both parsed
// and raw.
func sendAndRead(t *testing.T, r message.Record) (*mail.Message, fakes.Email) {
	t.Helper()
	s := fakes.NewSMTPServer(t, fakes.SMTPOptions{}, nil, nil)
	d := newDelivery(1, r.To)
	d.Record = r
	if _, err := newTestChannel(t, configFor(s)).Send(t.Context(), d); err != nil {
		t.Fatalf("%v; %q", err, s.Violations())
	}
	got := s.RecentEmails()[0]
	m, err := mail.ReadMessage(strings.NewReader(got.Text))
	if err != nil {
		t.Fatal(err)
	}
	return m, got
}

func TestEmailHasExpectedEnvelopeHeadersAndBodies(t *testing.T) {
	r := newDelivery(1, "ännchen@müller.example").Record
	r.Subject, r.Body, r.HTML = "Grüße 😀", "Guten Tag\n.\nvon uns", "<p>Guten <b>Täg</b></p>"
	r.Parts = &message.ChannelFields{
		Headers: map[string]string{
			"List-Unsubscribe": "<https://u.example.org/u?t=1>", "List-Unsubscribe-Post": "List-Unsubscribe=One-Click",
		},
	}
	r.SendAt, r.TraceParent = r.AcceptedAt().Add(time.Hour), "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
	m, got := sendAndRead(t, r)
	if got.To != "ännchen@xn--mller-kva.example" || got.From != "noreply@mail.example.org" || !got.UsesSMTPUTF8 {
		t.Errorf("envelope: got %+v", got)
	}
	want := map[string]string{
		"Message-Id": "<" + r.ID.String() + "@mail.example.org>", "Date": r.SendAt.Format(time.RFC1123Z),
		"Auto-Submitted":   "auto-generated",
		"List-Unsubscribe": "<https://u.example.org/u?t=1>", "List-Unsubscribe-Post": "List-Unsubscribe=One-Click",
		"Subject": r.Subject,
		"From":    "\"Größe & Co\" <noreply@mail.example.org>", "User-Agent": "", "X-Mailer": "",
		"Traceparent": r.TraceParent,
	}
	headers := map[string]string{}
	for name := range want {
		text, err := new(mime.WordDecoder).DecodeHeader(m.Header.Get(name))
		if err != nil {
			t.Error(err)
		}
		headers[name] = text
	}
	if from, err := m.Header.AddressList("From"); err != nil || from[0].Name != "Größe & Co" {
		t.Errorf("From: %v, %v", from, err)
	}
	delete(want, "From")
	delete(headers, "From")
	if diff := cmp.Diff(want, headers); diff != "" {
		t.Errorf("headers (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff([]string{"Guten Tag\r\n.\r\nvon uns", "<p>Guten <b>Täg</b></p>"},
		alternativeBodies(t, m)); diff != "" {
		t.Errorf("parts (-want +got):\n%s", diff)
	}
}

// alternativeBodies returns the bodies of a multipart/alternative email, plain text first.
func alternativeBodies(t *testing.T, m *mail.Message) (bodies []string) {
	t.Helper()
	mediaType, parameters, err := mime.ParseMediaType(m.Header.Get("Content-Type"))
	if err != nil || mediaType != "multipart/alternative" {
		t.Fatalf("%s, %v", mediaType, err)
	}
	for r := multipart.NewReader(m.Body, parameters["boundary"]); ; {
		p, err := r.NextPart() // NextPart decodes quoted-printable
		if err == io.EOF {
			return bodies
		}
		if err != nil {
			t.Fatal(err)
		}
		text, err := io.ReadAll(p)
		if err != nil {
			t.Fatal(err)
		}
		bodies = append(bodies, string(text))
	}
}

func TestTextOrHTMLOnlyEmailHasSinglePart(t *testing.T) {
	r := newDelivery(1, "a@example.org").Record
	r.Body = "From here on: ä = é\n" + strings.Repeat("long ", 400)
	m, got := sendAndRead(t, r)
	text, err := io.ReadAll(quotedprintable.NewReader(m.Body))
	if err != nil || strings.ReplaceAll(strings.TrimSuffix(string(text), "\r\n"), "\r\n", "\n") != r.Body ||
		got.UsesSMTPUTF8 {
		t.Errorf("got %q, %v, SMTPUTF8 %v", text, err, got.UsesSMTPUTF8)
	}
	r.Body, r.HTML = "", "<p>x</p>"
	if m, _ := sendAndRead(t, r); !strings.HasPrefix(m.Header.Get("Content-Type"), "text/html") ||
		m.Header.Get("List-Unsubscribe") != "" {
		t.Errorf("HTML only: got %v", m.Header)
	}
}

func TestRelayWithoutSMTPUTF8GetsEmailForOtherRecipients(t *testing.T) {
	s := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoUTF8: true}, nil, nil)
	d := newDelivery(1, "ä@example.org")
	d.Record.Parts = &message.ChannelFields{CC: []string{"ö@example.org", "bob@example.org"}}
	d.Record.TrackRecipients()
	result, err := newTestChannel(t, configFor(s)).Send(t.Context(), d)
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []message.Status{message.Failed, message.Failed, message.Sent} {
		got := result.RecipientStates[i]
		if got.Status != want || suppressesRecipient(got.Status, got.Error) {
			t.Errorf("got %+v, want %s and no suppression", got, want)
		}
	}
	got := s.RecentEmails()[0]
	if got.To != "bob@example.org" || !isASCII(got.Text) || strings.Count(got.Text, "\nTo:") != 1 {
		t.Errorf("want an ASCII email for Bob with one To header, got %+v", got)
	}
}

func TestRelayWithoutSMTPUTF8FailsOnlyNonASCIILocalParts(t *testing.T) {
	s := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoUTF8: true}, nil, nil)
	c := newTestChannel(t, configFor(s))
	_, err := c.Send(t.Context(), newDelivery(1, "ä@example.org"))
	if got, deliveryErr := outcomeOf(t, err); got != "permanent_failure" || deliveryErr.ChannelCode != "5.6.7" ||
		suppressesRecipient(message.Failed, deliveryErr.Failure()) {
		t.Errorf("got %s, %v", got, err)
	}
	if _, err := c.Send(t.Context(), newDelivery(2, "a@müller.example")); err != nil {
		t.Errorf("an internationalized domain is sent as punycode and must not need SMTPUTF8: %v", err)
	}
	if s.ConnectionCount() != 1 {
		t.Errorf("%d connections", s.ConnectionCount())
	}
}

// Whatever a client puts in a message, the email has only the headers that Forebay sets, and
// exactly one recipient.
func TestHeaderInjectionIsImpossible(t *testing.T) {
	from, err := mail.ParseAddress(fromAddress)
	if err != nil {
		t.Fatal(err)
	}
	expectedHeaders := map[string]bool{"Message-Id": true, "Date": true, "From": true, "To": true, "Subject": true,
		"Mime-Version": true, "Content-Type": true,
		"Content-Transfer-Encoding": true, "Auto-Submitted": true, "List-Unsubscribe": true,
		"List-Unsubscribe-Post": true,
		"Forebay-Message-Id":    true, "X-Pm-Metadata-Forebay-Id": true}
	hostileText := rapid.StringOf(rapid.OneOf(rapid.Rune(), rapid.SampledFrom([]rune("\r\n:<>,;\" \t\x00=?@ab"))))
	testenv.CheckProperty(t, func(t *rapid.T) {
		r := newDelivery(1, "").Record
		r.To = rapid.OneOf(hostileText, rapid.Just("a@example.org")).Draw(t, "to")
		r.Subject, r.Body, r.HTML = hostileText.Draw(t, "subject"), hostileText.Draw(t, "body"),
			hostileText.Draw(t, "html")
		to, _, problem := message.ParseEmail(r.To)
		if problem != "" {
			to = "a@example.org"
		}
		// The message is deliberately not validated: renderMail must be safe on its own.
		m := renderMail(&r, from, []string{to})
		var b strings.Builder
		if _, err := m.WriteTo(&b); err != nil {
			t.Fatal(err)
		}
		got, err := mail.ReadMessage(strings.NewReader(b.String()))
		if err != nil {
			t.Fatalf("%v:\n%s", err, b.String())
		}
		for name, values := range got.Header {
			if !expectedHeaders[name] || len(values) != 1 {
				t.Errorf("header %s: %q", name, values)
			}
		}
		if list, err := got.Header.AddressList("To"); err != nil || len(list) != 1 {
			t.Errorf("recipients: %v, %v", list, err)
		}
	})
}

// For any subject, no header line is longer than 998 bytes (RFC 5322 §2.1.1), and the subject
// decodes to the original text.
func TestHeaderLinesAreShort(t *testing.T) {
	t.Parallel()
	from, err := mail.ParseAddress(fromAddress)
	if err != nil {
		t.Fatal(err)
	}
	checkSubject := func(t interface{ Fatalf(string, ...any) }, subject string) {
		r := newDelivery(1, strings.Repeat("a", 64)+"@"+strings.Repeat("example.", 23)+"org").Record
		r.Subject = subject
		r.Parts = &message.ChannelFields{
			Headers: map[string]string{
				"List-Unsubscribe":      "<https://h/" + strings.Repeat("a", 500) + ">",
				"List-Unsubscribe-Post": "List-Unsubscribe=One-Click",
			},
		}
		m := renderMail(&r, from, []string{r.To})
		var text strings.Builder
		if _, err := m.WriteTo(&text); err != nil {
			t.Fatalf("%v", err)
		}
		header, _, _ := strings.Cut(text.String(), "\r\n\r\n")
		for line := range strings.SplitSeq(header, "\r\n") {
			if strings.TrimSpace(line) == "" || len(line) > 998 ||
				len(line) > 78 && !strings.Contains(line, "h/a") && !strings.Contains(line, "example") {
				t.Fatalf("a line of %d bytes: %q", len(line), line)
			}
		}
		parsedEmail, err := mail.ReadMessage(strings.NewReader(text.String()))
		if err != nil {
			t.Fatalf("%v", err)
		}
		if got, err := new(mime.WordDecoder).DecodeHeader(parsedEmail.Header.Get("Subject")); err != nil ||
			got != subject {
			t.Fatalf("subject: got %q, %v, want %q", got, err, subject)
		}
	}
	for _, subject := range []string{"Your order", "https://shop.example/?q=" + strings.Repeat("x", 1176),
		strings.Repeat("ä", 1000), strings.Repeat("word ", 300) + "end",
		"=?utf-8?q?not_encoded?=", "a" + strings.Repeat(" ", 900) + "b", " padded ", "100 %\tdone"} {
		checkSubject(t, subject)
	}
	testenv.CheckProperty(t, func(t *rapid.T) {
		checkSubject(t,
			rapid.StringOfN(rapid.OneOf(rapid.Rune().Filter(func(r rune) bool { return r != '\r' && r != '\n' }),
				rapid.Just(' '), rapid.Just('a')), 1, 500, 2000).Draw(t, "subject"))
	})
}

// HTML of the kind that email editors generate, including markup for legacy mail clients, arrives
// unchanged except for line endings.
func TestHTMLArrivesUnchanged(t *testing.T) {
	for name, html := range map[string]string{
		"conditional comments": "<!DOCTYPE html PUBLIC \"-//W3C//DTD XHTML 1.0 Transitional//EN\">\n" +
			"<!--[if mso | IE]><table><tr><td width=\"600\"><![endif]-->\n<v:rect xmlns:v=\"urn:x\" fill=\"t\">\n" +
			"<!--[if !mso]><!-- --><p>a = b</p><!--<![endif]-->\n",
		"dots and From":   "<style>\n.a{color:#fff!important}\n..b{}\n.\n</style>\nFrom here on\n.\r\n.end",
		"mixed line ends": "<p>one\r\ntwo\nthree</p>\r\n\r\n\n<pre>\ttab \n trailing  \n</pre>",
		"UTF-8":           "<p>Größe ½ – „Zitat“ 😀 \u00a0 العربية 日本語 e\u0301 \u200b</p>",
		"one line, 100 KB": "<table>" +
			strings.Repeat(`<tr><td style="font-family:'Open Sans',Arial;mso-line-height-rule:exactly">=3D `+
				`&#847;&zwnj; ü</td></tr>`, 1000) + "</table>",
		"long words": "<img src=\"data:image/png;base64," + strings.Repeat("iVBORw0KGgo", 500) + "=\">\n" +
			strings.Repeat("=", 200),
	} {
		checkHTMLRendering(t, name, html)
	}
}

func checkHTMLRendering(t *testing.T, name, html string) {
	t.Helper()
	r := newDelivery(1, "a@example.org").Record
	r.Body, r.HTML = "text", html
	m, got := sendAndRead(t, r)
	normalizeNewlines := func(text string) string { return strings.ReplaceAll(text, "\r\n", "\n") }
	if receivedHTML := alternativeBodies(t, m)[1]; normalizeNewlines(receivedHTML) != normalizeNewlines(html) {
		t.Errorf("%s (-sent +arrived):\n%s", name, cmp.Diff(normalizeNewlines(html), normalizeNewlines(receivedHTML)))
	}
	for line := range strings.Lines(got.Text) {
		if len(line) > 998+2 {
			t.Errorf("%s: a line of %d bytes", name, len(line))
		}
	}
}

// Mail clients decode an encoded word in a plain parameter, although RFC 2047 §5 forbids it there.
func TestFileNameIsNotTakenForAnEncodedWord(t *testing.T) {
	const name = "=?UTF-8?B?YS5leGU=?= 100%+'.txt"
	r := newDelivery(1, "a@example.org").Record
	r.Parts = &message.ChannelFields{Attachments: []message.Attachment{{Filename: name, Content: []byte("a")}}}
	m, _ := sendAndRead(t, r)
	_, parameters, _ := mime.ParseMediaType(m.Header.Get("Content-Type"))
	parts := multipart.NewReader(m.Body, parameters["boundary"])
	_, _ = parts.NextPart() // the body
	file, err := parts.NextPart()
	if err != nil {
		t.Fatal(err)
	}

	for header, parameter := range map[string]string{"Content-Type": "name", "Content-Disposition": "filename"} {
		text := file.Header.Get(header)
		_, parameters, err := mime.ParseMediaType(text)
		if err != nil || parameters[parameter] != name || strings.Contains(text, "=?") {
			t.Errorf("%s: got %s, %v", header, text, err)
		}
	}
}
