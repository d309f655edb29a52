package whatsapp

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/fakes"
	"forebay/sink"
)

func parseMessages(t *testing.T, messages ...string) Updates {
	t.Helper()
	updates, err := ParseUpdates(fmt.Appendf(nil, `{"object":"whatsapp_business_account","entry":[{"changes":[
		{"field":"messages","value":{"metadata":{"phone_number_id":"7"},"messages":[%s]}}]}]}`,
		strings.Join(messages, ",")), fakeSignMessageID)
	if err != nil {
		t.Fatal(err)
	}
	return updates
}

// The shapes are those of the pages below webhooks/reference/messages in
// https://developers.facebook.com/documentation/business-messaging/whatsapp.
func TestEveryKindOfMessageIsAReply(t *testing.T) {
	const quote = `"context":{"from":"15550783881","id":"wamid.0"},`
	for _, c := range []struct{ kind, fields, wantText, wantQuoted string }{
		{"text", `"text":{"body":"Hello"}`, "Hello", ""},
		{"text", `"context":{"forwarded":true},"text":{"body":"\ud83d"}`, "\uFFFD", ""},
		{"button", quote + `"button":{"payload":"yes-1","text":"Confirm"}`, "Confirm", "7 wamid.0"},
		{"interactive", quote + `"interactive":{"type":"button_reply","button_reply":{"id":"c","title":"Cancel"}}`,
			"Cancel", "7 wamid.0"},
		{"interactive", quote + `"interactive":{"type":"list_reply","list_reply":{"id":"m","title":"Monday"}}`,
			"Monday", "7 wamid.0"},
		{"reaction", `"reaction":{"message_id":"wamid.0","emoji":"👍"}`, "👍", "7 wamid.0"},
		{"image", `"image":{"caption":"My rash","id":"1"}`, "My rash", ""},
		{"location", `"location":{"latitude":52.5}`, "", ""},
		// A shape that Meta might introduce must not hide which account the reply belongs to.
		{"text", `"text":"Hello",` + quote + `"x":1`, "", "7 wamid.0"},
	} {
		original := fmt.Sprintf(`{"from":"16505551234","id":"wamid.1","timestamp":"1770000000","type":%q,%s}`,
			c.kind, c.fields)
		want := Updates{Replies: []Reply{{PhoneNumberID: "7", Reply: sink.Reply{ProviderID: "wamid.1",
			From: "+16505551234", Type: c.kind, Text: c.wantText, At: time.Unix(1770000000, 0),
			QuotedProviderID: c.wantQuoted, Original: []byte(original)}}}}
		if diff := cmp.Diff(want, parseMessages(t, original)); diff != "" {
			t.Errorf("%s (-want +got):\n%s", c.fields, diff)
		}
	}
}

func TestSenderWithoutPhoneNumberIsNamedByUserID(t *testing.T) {
	got := parseMessages(t, `{"id":"a","from_user_id":"US.1349"}`,
		`{"id":"b","from":"1650","from_user_id":"US.1349"}`).Replies
	if len(got) != 2 || got[0].From != "US.1349" || got[1].From != "+1650" {
		t.Errorf("got %+v", got)
	}
}

// The notice has the shape of user_id_change in tests/data/updates/system.json of
// https://github.com/david-lev/pywa.
func TestNoticeOfChangedUserIDIsAReplyFromTheNewID(t *testing.T) {
	const notice = `{"id":"a","type":"system",
		"system":{"type":"user_changed_user_id","user_id":"DE.2","previous_user_id":"DE.1"}}`
	got := parseMessages(t, notice)
	if len(got.Replies) != 1 || got.Replies[0].From != "DE.2" || string(got.Replies[0].Original) != notice {
		t.Errorf("got %+v", got)
	}
}

func TestMarketingPreferenceIsAReply(t *testing.T) {
	updates, err := ParseUpdates(fakes.WhatsAppMarketingPreferenceBody("16505551234", "stop"), fakeSignMessageID)
	if err != nil || len(updates.Replies) != 1 || len(updates.Reports) > 0 {
		t.Fatalf("got %+v, %v", updates, err)
	}
	if r := updates.Replies[0]; r.From != "+16505551234" || r.Type != "user_preferences" || r.At.Unix() != 1731705721 ||
		r.PhoneNumberID != fakes.WhatsAppNumberID || !strings.Contains(string(r.Original), `"value": "stop"`) {
		t.Errorf("got %+v", r)
	}
}

func TestMalformedReplyDoesNotAffectOthers(t *testing.T) {
	malformed := []string{`7`, `{"from":"1"}`, `{"id":"a"}`, `{"id":"a","from":"1\u0000"}`,
		`{"id":"a","from":"1","context":{"id":"\u0000"}}`,
		`{"id":"a","from":"1","text":{"body":"` + strings.Repeat("x", 200<<10) + `"}}`}
	got := parseMessages(t, append(malformed, `{"id":"valid","from":"1"}`)...)
	if len(got.ReplyErrs) != len(malformed) || len(got.Replies) != 1 || got.Replies[0].ProviderID != "valid" {
		t.Errorf("got %d replies and the errors %v", len(got.Replies), got.ReplyErrs)
	}
}
