package payload

import (
	"strings"
	"testing"
	"time"

	"forebay/wal/message"
)

// decodeEmail returns the email with the given JSON fields, and the pointers of its invalid fields.
func decodeEmail(fields string) (m message.Message, pointers string) {
	body := `{"channel":"email","subject":"s","body":"b",` + fields + `}`
	rules := ValidationRules{EnabledChannels: NewChannelSet(message.ChannelEmail)}
	if p := Decode([]byte(body), &m, rules, time.Now()); p != nil {
		for _, e := range p.Errors {
			pointers += " " + e.Pointer
		}
	}
	return m, strings.TrimSpace(pointers)
}

func TestEmailAddressAndMessageIDValidation(t *testing.T) {
	const to = `"to":"a@b.example",`
	list := func(n int) string { return `["a@b.example"` + strings.Repeat(`,"a@b.example"`, n-1) + `]` }
	messageID := func(id string) string { return to + `"headers":{"Message-ID":"` + id + `"}` }
	id := message.RandomID(time.Now(), 1, message.Normal).String()
	for want, cases := range map[string][]string{
		"": {`"to":` + list(50), `"bcc":` + list(50), `"to":[],"cc":` + list(1),
			`"unsubscribe":true,"bcc":` + list(1), to + `"from":"Größe, Ann <a@bücher.example>"`,
			messageID("<1.2+x@localhost>"), messageID("<a@[10.0.0.1]>"), messageID("<t-" + id + "@b>")},
		"#/to":          {`"to":[]`, `"to":null,"bcc":[]`, `"to":` + list(51), `"to":7`},
		"#/to/0":        {`"to":[""]`, `"to":[null]`, `"to":[7]`, `"to":["\u0000"]`},
		"#/to/1":        {`"to":["a@b.example","c@b.example\r\nBcc: e@b.example"]`},
		"#/bcc":         {`"to":` + list(2) + `,"bcc":` + list(49)},
		"#/unsubscribe": {`"unsubscribe":true,"to":` + list(2)},
		"#/from":        {to + `"from":"Shop"`, to + `"from":"A\r\nBcc: e <a@b.example>"`},
		"#/headers/Message-ID": {messageID("a@b"), messageID("<a@b> <c@d>"), messageID("<ä@b>"),
			messageID("<=?utf-8?q?a?=@b>"), messageID("<" + id + "@b>"),
			messageID("<" + strings.ToUpper(id) + "@b>"), messageID("<<" + id + "@b>")},
		"#/headers/message-id":      {to + `"headers":{"Message-ID":"<a@b>","message-id":"<c@d>"}`},
		"#/headers/Me%C5%BFsage-ID": {to + `"headers":{"Meſsage-ID":"<a@b>"}`},
	} {
		for _, fields := range cases {
			if _, got := decodeEmail(fields); got != want {
				t.Errorf("%s: got errors at %q, want %q", fields, got, want)
			}
		}
	}
}

func TestOnlyEmailHasFromAndRecipientList(t *testing.T) {
	rules := ValidationRules{EnabledChannels: NewChannelSet(message.Channels...)}
	// If the array were ignored, the webhook would become an event for all endpoints.
	for _, field := range []string{`"to":[]`, `"to":["https://a.example"]`, `"from":"a@b.example"`} {
		body := `{"channel":"webhook","type":"a.b","body":"b",` + field + `}`
		if Decode([]byte(body), new(message.Message), rules, time.Now()) == nil {
			t.Errorf("%s was accepted", body)
		}
	}
}

// The submissions in each group describe the same email, and those in different groups do not.
func TestFingerprintIdentifiesEmailAfterEncoding(t *testing.T) {
	groupByFingerprint := map[message.Fingerprint]int{}
	for i, group := range []struct {
		recipientCount int64
		submissions    []string
	}{
		{1, []string{`"to":"a@b.example"`, `"to":["a@b.example"]`}},
		{1, []string{`"to":"a@b.example","from":"c@b.example"`}},
		{1, []string{`"bcc":["a@b.example"]`, `"to":[],"bcc":["a@b.example"]`}},
		{2, []string{`"to":"a@b.example","bcc":["a@b.example"]`}},
		{2, []string{`"to":["a@b.example","c@b.example"]`}},
		{2, []string{`"to":["a@b.example","d@b.example"]`}},
	} {
		for _, fields := range group.submissions {
			submitted, _ := decodeEmail(fields)
			m, err := message.Decode(submitted.AppendEncoded(nil))
			if err != nil || m.To != "a@b.example" || m.RecipientCount() != group.recipientCount {
				t.Errorf("%s: got %q, %d recipients, %v", fields, m.To, m.RecipientCount(), err)
			}
			groupByFingerprint[m.PayloadFingerprint()] = i
			if len(groupByFingerprint) != i+1 {
				t.Fatalf("%s: got %d fingerprints, want %d", fields, len(groupByFingerprint), i+1)
			}
		}
	}
}
