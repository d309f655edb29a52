package whatsapp

import (
	"cmp"

	"github.com/go-json-experiment/json"

	"forebay/wal/message"
)

type jsonObject = map[string]any

// renderRequestBody returns the JSON body of POST /{version}/{phone number ID}/messages for a
// message.
func renderRequestBody(callbackData string, m *message.Message) ([]byte, error) {
	body := jsonObject{"messaging_product": "whatsapp", "recipient_type": "individual",
		"biz_opaque_callback_data": callbackData} // Meta echoes this value in every status update
	if message.IsWhatsAppUserID(m.To) {
		body["recipient"] = m.To
	} else {
		body["to"] = m.To
	}
	parts := cmp.Or(m.Parts, &message.ChannelFields{})
	if parts.InReplyTo != "" {
		body["context"] = jsonObject{"message_id": parts.InReplyTo}
	}
	switch {
	case parts.Template != nil:
		body["type"], body["template"] = "template", renderTemplate(parts.Template)
	case parts.Media != nil:
		body["type"], body[parts.Media.Type] = parts.Media.Type, renderMedia(parts.Media)
	default:
		body["type"], body["text"] = "text", jsonObject{"body": m.Body}
	}
	return json.Marshal(body, json.Deterministic(true))
}

func renderTemplate(t *message.Template) jsonObject {
	template := jsonObject{"name": t.Name, "language": jsonObject{"code": t.Language}}
	if t.Components != nil {
		template["components"] = t.Components
		return template
	}
	var parameters []jsonObject
	for _, p := range t.Parameters {
		parameters = append(parameters, jsonObject{"type": "text", "text": p})
	}
	if len(parameters) > 0 {
		template["components"] = []jsonObject{{"type": "body", "parameters": parameters}}
	}
	return template
}

func renderMedia(m *message.WhatsAppMedia) jsonObject {
	media := jsonObject{}
	for name, value := range map[string]string{
		"link": m.Link, "id": m.ID, "caption": m.Caption, "filename": m.Filename,
	} {
		if value != "" {
			media[name] = value
		}
	}
	return media
}
