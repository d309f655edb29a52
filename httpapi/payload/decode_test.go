package payload

import (
	"bytes"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/httpapi/problem"
	"forebay/wal/message"
)

func FuzzDecode(f *testing.F) {
	for _, s := range []string{`{"channel":"archive","body":"hello"}`, `{}`, `[]`,
		`{"channel":"email","to":"a@b.example","subject":"s","body":"b","metadata":{"b":"\u00e4","a":"1"},` +
			`"ttl_seconds":1}`,
		`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"n","language":"de","parameters":["1",""]},` +
			`"send_at":"2026-11-23T13:20:00.1239Z"}`,
		`{"channel":"whatsapp","to":"+4915112345678","template":{"name":"n","language":"de",` +
			`"components":[{"type":"button","sub_type":"url","index":"0","parameters":[{"type":"text","text":"1"}]}]}}`,
		`{"channel":"whatsapp","to":"+4915112345678","media":{"type":"image","link":"https://a.example/b.png"},` +
			`"in_reply_to":"wamid.1"}`,
		`{"channel":"email","to":"a@b.example","subject":"s","body":"b","cc":["c@b.example"],"headers":{"X-A":"b"},` +
			`"attachments":[{"filename":"a.txt","content":"YQ=="}]}`,
		`{"channel":"archive","body":"\ud83d\ude00\u0000"}`, `{"body":"\ud800"}`, `{"to":null}`, "\ufeff{}",
		`{"channel":"archive","body":"x","send_at":"0001-01-01T00:00:00Z"}`,
		`{"channel":"archive","body":"x","send_at":"0001-01-01T00:00:40Z"}`} {
		f.Add([]byte(s))
	}
	now := time.Date(2026, 11, 23, 13, 20, 0, 0, time.UTC)
	allChannels := NewChannelSet(message.Channels...)
	f.Fuzz(func(t *testing.T, body []byte) {
		originalBody := bytes.Clone(body)
		var m message.Message
		rejection := Decode(body, &m, ValidationRules{EnabledChannels: allChannels}, now)
		if !bytes.Equal(originalBody, body) {
			t.Fatal("Decode modified the body")
		}
		if rejection != nil {
			return
		}
		if !json.Valid(bytes.TrimPrefix(body, ByteOrderMark)) {
			t.Fatalf("accepted invalid JSON: %q", body)
		}
		for _, s := range stringFieldsOf(&m) {
			if strings.Contains(s, "\x00") || !utf8.ValidString(s) {
				t.Fatalf("accepted %q in %q", s, body)
			}
		}
		// The codec has no times before 1970. It never gets one, because httpapi clears a past send_at.
		if m.SendAt.UnixMilli() <= 0 {
			m.SendAt = time.Time{}
		}
		roundTripped, err := message.Decode(m.AppendEncoded(nil))
		if err != nil {
			t.Fatalf("accepted %q, but the codec cannot decode it: %v", body, err)
		}
		if m.PayloadFingerprint() != roundTripped.PayloadFingerprint() {
			t.Fatalf("a codec round trip changes the fingerprint of %q", body)
		}
		if p := m.Parts; p != nil && p.Template != nil && p.Template.Components != nil {
			// The codec stores the same JSON value, but compacts it and escapes <, > and &.
			p.Template.Components, err = json.Marshal(p.Template.Components)
			if err != nil {
				t.Fatal(err)
			}
		}
		if diff := cmp.Diff(m, roundTripped, cmpopts.EquateEmpty()); diff != "" {
			t.Fatalf("message after a codec round trip (-want +got):\n%s", diff)
		}
	})
}

func stringFieldsOf(m *message.Message) []string {
	fields := []string{m.To, m.Subject, m.Body, m.HTML, m.ClientRef, m.CallbackURL}
	for _, p := range m.Metadata {
		fields = append(fields, p.Key, p.Value)
	}
	if p := m.Parts; p != nil {
		fields = append(slices.Concat(fields, p.CC, p.BCC), p.InReplyTo, p.ReplyTo)
		if p.Template != nil {
			fields = append(append(fields, p.Template.Name, p.Template.Language, string(p.Template.Components)),
				p.Template.Parameters...)
		}
	}
	return fields
}

// Decode must return exactly the characters that the client sent, no matter how the JSON escapes
// them.
func TestDecodeKeepsEveryCharacter(t *testing.T) {
	text := rapid.StringOfN(rapid.Rune().Filter(func(r rune) bool { return r != 0 && utf8.ValidRune(r) }), 0, 40, -1)
	testenv.CheckProperty(t, func(t *rapid.T) {
		want := map[string]any{"channel": "archive", "body": text.Draw(t, "body"), "to": text.Draw(t, "to"),
			"client_ref": text.Draw(t, "ref"), "metadata": rapid.MapOfN(text, text, 0, 5).Draw(t, "metadata")}
		body, err := json.Marshal(want)
		if err != nil {
			t.Fatal(err)
		}
		if rapid.Bool().Draw(t, "escaped") {
			body = escapeNonASCIIAndLetterH(body)
		}
		var m message.Message
		if p := Decode(body, &m, ValidationRules{}, time.Now()); p != nil && p.Code == problem.Malformed {
			t.Fatalf("%s: %v", body, p)
		}
		if m.Body != want["body"] || m.To != message.TrimAddress(want["to"].(string)) ||
			m.ClientRef != want["client_ref"] {
			t.Fatalf("%s: got %+v", body, m)
		}
		if diff := cmp.Diff(message.MetadataFromMap(want["metadata"].(map[string]string)), m.Metadata); diff != "" {
			t.Fatalf("metadata (-want +got):\n%s", diff)
		}
	})
}

// escapeNonASCIIAndLetterH escapes every character above ASCII, and the letter h.
func escapeNonASCIIAndLetterH(body []byte) []byte {
	var b bytes.Buffer
	for _, r := range string(body) {
		switch {
		case r == 'h':
			b.WriteString(`\u0068`)
		case r < utf8.RuneSelf:
			b.WriteRune(r)
		case r > 0xffff:
			fmt.Fprintf(&b, `\u%04x\u%04x`, 0xd800+(r-0x10000)>>10, 0xdc00+(r-0x10000)&0x3ff)
		default:
			fmt.Fprintf(&b, `\u%04x`, r)
		}
	}
	return b.Bytes()
}

func TestRecipientValidation(t *testing.T) {
	tests := []struct {
		channel message.Channel
		to      string
		valid   bool
	}{
		{message.ChannelWhatsApp, "+4915112345678", true},
		{message.ChannelWhatsApp, "+0000000001", true}, // numbers that start with +000 are test numbers
		{message.ChannelWhatsApp, "+0001", true},
		{message.ChannelWhatsApp, "+000", false},
		{message.ChannelWhatsApp, "+1234567", true},
		{message.ChannelWhatsApp, "+123456", false},
		{message.ChannelWhatsApp, "+1234567890123456", false},
		{message.ChannelWhatsApp, "+0915112345678", false},
		{message.ChannelWhatsApp, "4915112345678", false},
		{message.ChannelWhatsApp, "+49 151 123", false},
		{message.ChannelEmail, "a@b", false},
		{message.ChannelEmail, "\u202aa@b.example\u202c ", true},
		{message.ChannelEmail, "first.last+tag@sub.example.com", true},
		{message.ChannelEmail, "ü@münchen.example", true},
		{message.ChannelEmail, "Name <a@b.example>", true},
		{message.ChannelEmail, "Name <a@b>", false},
		{message.ChannelEmail, "a@b.example,c@d.example", false},
		{message.ChannelEmail, "a\r\n@b.example", false},
		{message.ChannelEmail, "@b.example", false},
		{message.ChannelEmail, "a@", false},
		{message.ChannelEmail, "a..b@c.example", true},
		{message.ChannelEmail, strings.Repeat("a", 65) + "@b.example", false},
		{message.ChannelEmail, "a@b_c.example", false},
		{message.ChannelWebhook, "https://a.example/x?y=z", true},
		{message.ChannelWebhook, "https://[::1]:8443/", true},
		{message.ChannelWebhook, "http://a.example/", false},
		{message.ChannelWebhook, "https://user:pass@a.example/", false},
		{message.ChannelWebhook, "https:///x", false},
		{message.ChannelWebhook, "https://a.example/\n", true},
		{message.ChannelWebhook, "https://a.example/?a=b c", false},
		{message.ChannelArchive, "anything at all", true},
		{message.ChannelArchive, "a\tb", false},
		{message.ChannelArchive, strings.Repeat("x", message.MaxRecipientBytes+1), false},
	}
	for _, tt := range tests {
		var v validator
		m := message.Message{Channel: tt.channel, To: message.TrimAddress(tt.to)}
		v.checkRecipient(&m, &submission{})
		if valid := len(v.errors) == 0; valid != tt.valid {
			t.Errorf("%s %q: got valid = %v, want %v", tt.channel, tt.to, valid, tt.valid)
		}
	}
}

func TestMetadataIsDecodedOrRejectedWithJSONPointer(t *testing.T) {
	for text, want := range map[string]struct {
		pairs   []message.MetadataPair
		pointer string // JSON pointer of the expected error
	}{
		`null`:               {},
		`{}`:                 {},
		`{"a":null}`:         {},
		`{"b":"1","a":""}`:   {pairs: []message.MetadataPair{{Key: "a"}, {Key: "b", Value: "1"}}},
		`"x"`:                {pointer: "#/metadata"},
		`["a","b"]`:          {pointer: "#/metadata"},
		`{"a":"1","b/c":2}`:  {pointer: "#/metadata/b~1c"},
		`{"a":"1","a":"2"}`:  {pointer: "#/metadata/a"},
		`{"a":"\u0000"}`:     {pointer: "#/metadata/a"},
		`{"a":{"b":"c"}}`:    {pointer: "#/metadata/a"},
		`{"a":"1","":"any"}`: {pointer: "#/metadata/"},
	} {
		var m message.Message
		p := Decode([]byte(`{"channel":"archive","body":"x","metadata":`+text+`}`), &m,
			ValidationRules{EnabledChannels: NewChannelSet(message.ChannelArchive)}, time.Now())
		if p != nil {
			if len(p.Errors) != 1 || p.Errors[0].Pointer != want.pointer {
				t.Errorf("%s: got %v", text, p)
			}
		} else if want.pointer != "" || !cmp.Equal(m.Metadata, want.pairs) {
			t.Errorf("%s: got %v, want %v", text, m.Metadata, want)
		}
	}
}

func TestPeekPriority(t *testing.T) {
	for text, want := range map[string]message.Priority{
		`{"priority":"low","body":"b"}`: message.Low, `{"body":"b"}`: message.Normal,
		`{"priority":null}`:     message.Normal,
		`{"priority":"urgent"}`: message.Critical, `{"priority":1}`: message.Critical, `{`: message.Critical,
		"\ufeff" + `{"priority":"high"}`: message.High,
	} {
		if got := PeekPriority([]byte(text)); got != want {
			t.Errorf("%s: got %v, want %v", text, got, want)
		}
	}
}

// Each pair is what a common tool produces, and the same message in its plain form.
func TestWrappedBase64AndCutEmojisAreAccepted(t *testing.T) {
	const (
		attachment = `"channel":"email","to":"a@b.example","subject":"s","body":"b",` +
			`"attachments":[{"filename":"a","content":"TEXT"}]`
		email = `"channel":"email","to":"TEXT <a@b.example>","subject":"TEXT","html":"TEXT",` +
			`"client_ref":"TEXT","metadata":{"TEXT":"TEXT"},"headers":{"Comments":"TEXT"}`
		archive  = `"channel":"archive","body":"TEXT"`
		template = `"channel":"whatsapp","to":"+4915112345678","template":{"name":"n",` +
			`"language":"en","components":[{"type":"body","parameters":[{"type":"text","text":"TEXT"}]}]}`
	)
	decode := func(fields, text string) (m message.Message) {
		t.Helper()
		body := "{" + strings.ReplaceAll(fields, "TEXT", text) + "}"
		rules := ValidationRules{EnabledChannels: NewChannelSet(message.Channels...)}
		if p := Decode([]byte(body), &m, rules, time.Now()); p != nil {
			t.Errorf("%s: %v", body, p)
		}
		return m
	}
	for _, c := range []struct{ fields, text, plain string }{
		{attachment, `YWJj\nZA==\n`, "YWJjZA=="},
		{attachment, `YWJj\r\nZA=\r\n=`, "YWJjZA=="},
		{email, `Hi \ud83d`, "Hi \ufffd"},
		{archive, `\ude00 \ud83d\n\ud83d\ud83d\ude00\ud83d\u2026`, "\ufffd \ufffd\\n\ufffd😀\ufffd…"},
		{template, `Hi \ud83d`, "Hi \ufffd"},
	} {
		if diff := cmp.Diff(decode(c.fields, c.plain), decode(c.fields, c.text)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", c.text, diff)
		}
	}
}
