package simulated

import (
	"testing"

	"forebay/wal/message"
)

func TestTextHasWhatTheRecipientWouldRead(t *testing.T) {
	const components = `[{"type": "header", "parameters": [{"type": "image", "image": {"id": "1"}}]},
		{"type": "body", "parameters": [{"type": "text", "text": "123456"}]}]`
	for want, m := range map[string]message.Message{
		"":                  {},
		"Hi\nA\nB":          {Subject: "Hi", Body: "A\nB", HTML: "<p>A</p>"},
		"Hi\n<p>A</p>":      {Subject: "Hi", HTML: "<p>A</p>"},
		`{"a":"1","b":"2"}`: {Parts: &message.ChannelFields{Data: map[string]string{"b": "2", "a": "1"}}},
		"due(Ann, 42)": {Parts: &message.ChannelFields{
			Template: &message.Template{Name: "due", Parameters: []string{"Ann", "42"}}}},
		"code(123456)": {Parts: &message.ChannelFields{
			Template: &message.Template{Name: "code", Components: []byte(components)}}},
		"[image https://example.org/a.png]\nLook": {Parts: &message.ChannelFields{
			Media: &message.WhatsAppMedia{Type: "image", Link: "https://example.org/a.png", Caption: "Look"}}},
	} {
		if got := Text(&m); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
