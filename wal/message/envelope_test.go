package message

import (
	"reflect"
	"strings"
	"testing"
)

func TestEnvelopeKeepsRoutingAndDropsContent(t *testing.T) {
	for _, size := range []int{1, 2 * maxCopiedEncodingBytes} {
		text := strings.Repeat("a", size)
		whole := Record{Message: Message{Account: "acme", Channel: ChannelEmail,
			To:      "a@example.com",
			Subject: text, Body: text, HTML: text, Metadata: []MetadataPair{{"k", "v"}},
			Parts: &ChannelFields{Provider: "relay", To: []string{}, CC: []string{"a@example.com"},
				BCC:         []string{"b@example.com"},
				Headers:     map[string]string{"list-unsubscribe": text},
				Template:    &Template{Name: text},
				Attachments: []Attachment{{Content: []byte(text)}}}}}
		want := Record{IsContentOmitted: true, Message: whole.WithoutContent()}
		want.Parts = &ChannelFields{Provider: "relay", To: []string{}, CC: whole.Parts.CC,
			BCC: whole.Parts.BCC, AddUnsubscribeLink: true}

		var decoded Record
		encoding := whole.Message.AppendEncoded(nil)
		if err := decoded.DecodeEnvelope(encoding); err != nil {
			t.Fatal(err)
		}
		clear(encoding)
		for _, got := range []Record{whole.Envelope(), whole.Envelope().Envelope(), decoded} {
			if !reflect.DeepEqual(got, want) {
				t.Errorf("got %+v with %+v, want %+v with %+v", got, got.Parts, want, want.Parts)
			}
		}
	}
}

func TestEnvelopeSaysWhetherContentExists(t *testing.T) {
	for _, c := range []struct {
		m    Message
		want bool
	}{
		{Message{}, false}, // retention has deleted the content
		{Message{Body: "a"}, true},
		{Message{HTML: "a"}, true},
		{Message{Parts: &ChannelFields{}}, true},
		{Message{EventID: ID{1}}, true},
	} {
		c.m.Channel = ChannelWebhook
		r := (Record{Message: c.m}).Envelope()
		if r.IsContentOmitted != c.want || r.HasContent() != c.want {
			t.Errorf("%+v: IsContentOmitted is %t, want %t", c.m, r.IsContentOmitted, c.want)
		}
	}
}
