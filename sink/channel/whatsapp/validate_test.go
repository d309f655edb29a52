package whatsapp

import (
	"encoding/json"
	"testing"

	"forebay/wal/message"
)

func TestValidateRejectsInvalidRecipientsAndContent(t *testing.T) {
	for name, test := range map[string]struct {
		m    message.Message
		want string
	}{
		"text":                              {message.Message{To: testRecipient, Body: "x"}, ""},
		"space":                             {message.Message{To: testRecipient, Body: " \n"}, "invalid_content"},
		"no plus":                           {message.Message{To: "4915112345678", Body: "x"}, "invalid_recipient"},
		"no such country":                   {message.Message{To: "+999123456789", Body: "x"}, "invalid_recipient"},
		"too short":                         {message.Message{To: "+49151", Body: "x"}, "invalid_recipient"},
		"yemen":                             {message.Message{To: "+967771234567", Body: "x"}, ""},
		"mexico, as WhatsApp has it":        {message.Message{To: "+5215512345678", Body: "x"}, ""},
		"argentina, as WhatsApp has it":     {message.Message{To: "+5491123456789", Body: "x"}, ""},
		"brazil, no ninth digit":            {message.Message{To: "+551187654321", Body: "x"}, ""},
		"ivory coast, before 2021":          {message.Message{To: "+22501020304", Body: "x"}, ""},
		"national prefix":                   {message.Message{To: "+49015112345678", Body: "x"}, "invalid_recipient"},
		"leading zero that is not a prefix": {message.Message{To: "+390236618300", Body: "x"}, ""},
		"mexico, too long":                  {message.Message{To: "+52155123456789", Body: "x"}, "invalid_recipient"},
		"user ID":                           {message.Message{To: "BR.1234567890123456789", Body: "x"}, ""},
		"user ID, space": {message.Message{To: "BR.1234567890123456789", Body: " "},
			"invalid_content"},
		"user ID in lowercase": {message.Message{To: "br.1234567890123456789", Body: "x"},
			"invalid_recipient"},
		"words": {message.Message{To: "+49call", Body: "x"}, "invalid_recipient"},
		"template": {message.Message{
			To: testRecipient, Parts: &message.ChannelFields{Template: &message.Template{Name: "a", Language: "en"}},
		}, ""},
		"test recipient, live message": {message.Message{To: "+00000000001", Body: "x"}, "invalid_recipient"},
	} {
		got := ""
		if f := new(Channel).Validate(&test.m); f != nil {
			got = f.Code
		}
		if got != test.want {
			t.Errorf("%s: got %q, want %q", name, got, test.want)
		}
	}
}

// WhatsApp blocks countries, however their users are addressed.
func TestUserIDSharesDestinationWithItsCountrysNumbers(t *testing.T) {
	for _, to := range []string{"+551187654321", "BR.1234567890123456789", "BR.ENT.1"} {
		if got := Destination("wa", &message.Message{To: to}); got != "wa/+55" {
			t.Errorf("%s: got %s, want wa/+55", to, got)
		}
	}
}

// Meta omits recipient_id if the message went to a user ID ("Business-scoped user IDs").
func TestExplanationOfReportedFailureOmitsUserIDs(t *testing.T) {
	var u statusUpdate
	err := json.Unmarshal([]byte(`{"recipient_user_id": "US.1349", "recipient_parent_user_id": "US.ENT.1181",
		"errors": [{"code": 131062, "message": "Not for US.1349 or US.ENT.1181"}]}`), &u)
	if got := u.toError().ResponseExcerpt; err != nil || got != "Not for … or …" {
		t.Errorf("got %q, %v", got, err)
	}
}
