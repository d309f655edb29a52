package whatsapp

import (
	"cmp"

	"github.com/go-json-experiment/json"

	"forebay/wal/message"
)

type object = map[string]any

// render returns the body of the call for a message, POST /{version}/{phone number id}/messages.
func render(callback string, m *message.Message) ([]byte, error) {
	r := object{"messaging_product": "whatsapp", "recipient_type": "individual", "to": m.To,
		"biz_opaque_callback_data": callback} // which every update of the message has
	parts := cmp.Or(m.Parts, &message.Parts{})
	if parts.InReplyTo != "" {
		r["context"] = object{"message_id": parts.InReplyTo}
	}
	switch {
	case parts.Template != nil:
		r["type"], r["template"] = "template", renderTemplate(parts.Template)
	case parts.Media != nil:
		r["type"], r[parts.Media.Type] = parts.Media.Type, renderMedia(parts.Media)
	default:
		r["type"], r["text"] = "text", object{"body": m.Body}
	}
	return json.Marshal(r, json.Deterministic(true))
}

func renderTemplate(t *message.Template) object {
	template := object{"name": t.Name, "language": object{"code": t.Language}}
	if t.Components != nil {
		template["components"] = t.Components
		return template
	}
	var parameters []object
	for _, p := range t.Parameters {
		parameters = append(parameters, object{"type": "text", "text": p})
	}
	if len(parameters) > 0 {
		template["components"] = []object{{"type": "body", "parameters": parameters}}
	}
	return template
}

func renderMedia(m *message.Media) object {
	media := object{}
	for name, value := range map[string]string{"link": m.Link, "id": m.ID, "caption": m.Caption, "filename": m.Filename} {
		if value != "" {
			media[name] = value
		}
	}
	return media
}
