package payload

import (
	"os"
	"strings"
	"testing"
	"time"

	"forebay/wal/message"
)

// dangerousHeaders lists email headers that SMTP relays treat as instructions, according to the
// relays' documentation. A client could abuse them to add recipients, to change the sender's
// address or account, or to change the time of sending.
var dangerousHeaders = strings.Fields(`X-SMTPAPI X-MSYS-API X-MC-BccAddress X-MC-Template X-MC-SendAt X-MC-Subaccount
	X-Mailgun-Variables X-Mailgun-Recipient-Variables X-Mailgun-Deliver-By X-Mailgun-Drop-Message X-PM-Message-Stream
	X-SES-CONFIGURATION-SET X-SES-SOURCE-ARN X-SES-LIST-MANAGEMENT-OPTIONS X-MJ-TemplateID X-MJ-Vars X-Sib-Sandbox
	X-Mailin-Tag X-Envelope-To X-Original-To X-Anything IsTransactional Apparently-To Resent-To Return-Receipt-To
	Disposition-Notification-To To Cc Bcc From Sender Reply-To Subject Forebay-Message-Id Return-Path Content-Type`)

// A client can set an email header only if the header is known to be safe or the operator has
// allowed it. Header names are case-insensitive. If a header is rejected, the error must name the
// header and the setting that would allow it.
func TestOnlyAllowedEmailHeadersCanBeSet(t *testing.T) {
	decodeWithHeader := func(name string, allowed ...string) string {
		var m message.Message
		body := `{"channel":"email","to":"a@b.example","subject":"s","body":"b","headers":{"` + name + `":"<x@y>"}}`
		rules := ValidationRules{EnabledChannels: NewChannelSet(message.Channels...), ExtraEmailHeaders: allowed}
		if p := Decode([]byte(body), &m, rules, time.Now()); p != nil {
			return p.Errors[0].Pointer + " " + p.Errors[0].Detail
		}
		return ""
	}
	for _, name := range dangerousHeaders {
		for _, spelling := range []string{name, strings.ToLower(name), strings.ToUpper(name)} {
			violation := decodeWithHeader(spelling, "X-Campaign")
			if !strings.HasPrefix(violation, "#/headers/"+spelling+" ") ||
				!strings.Contains(violation, `"`+spelling+`"`) ||
				!strings.Contains(violation, "channels.email_headers") {
				t.Errorf("%s: %q", spelling, violation)
			}
		}
	}
	for _, name := range append(allowedEmailHeaders, "X-Campaign") {
		for _, spelling := range []string{name, strings.ToLower(name)} {
			if violation := decodeWithHeader(spelling, "X-Campaign"); violation != "" {
				t.Errorf("%s: %s", spelling, violation)
			}
		}
	}
}

// In a long email thread, the References header holds one message ID per email and may be folded
// across lines. Such values are unfolded and accepted. Header injection and oversized values are
// rejected.
func TestLongHeaderValuesAreUnfoldedAndLimited(t *testing.T) {
	ids := strings.Fields(strings.Repeat("<0123456789.0123456789.0123456789@mail.helpdesk.example.org> ", 200))
	for name, test := range map[string]struct{ value, want, problem string }{
		"in one line":           {strings.Join(ids, " "), strings.Join(ids, " "), ""},
		"folded":                {strings.Join(ids, "\r\n "), strings.Join(ids, " "), ""},
		"folded with tabs":      {strings.Join(ids, "\n\t"), strings.Join(ids, " "), ""},
		"header injection":      {"<a@b>\r\nBcc: eve@example.org", "", "one line"},
		"an empty line":         {"<a@b>\r\n\r\n text", "", "one line"},
		"word too long to fold": {"<a@b> " + strings.Repeat("x", 901), "", "900 bytes"},
		"value too long":        {strings.Repeat("a ", 9000), "", "16384 bytes"},
	} {
		m := message.Message{
			Channel: message.ChannelEmail,
			Parts:   &message.ChannelFields{Headers: map[string]string{"References": test.value}},
		}
		var v validator
		v.checkEmail(m.Parts)
		if test.problem == "" && (len(v.errors) > 0 || m.Parts.Headers["References"] != test.want) {
			t.Errorf("%s: got %v, %q", name, v.errors, m.Parts.Headers["References"])
		}
		if test.problem != "" && (len(v.errors) != 1 || !strings.Contains(v.errors[0].Detail, test.problem)) {
			t.Errorf("%s: got %v, want %q", name, v.errors, test.problem)
		}
	}
}

// openapi.yaml must list every header in allowedEmailHeaders.
func TestSafeHeadersAreDocumented(t *testing.T) {
	text, err := os.ReadFile("../openapi.yaml")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range allowedEmailHeaders {
		if !strings.Contains(string(text), "`"+name+"`") {
			t.Errorf("openapi.yaml does not name %s", name)
		}
	}
}
