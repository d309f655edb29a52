package simulated

import (
	"cmp"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"

	"forebay/wal/message"
)

// Text returns what m's recipient would read, with each part on a line of its own: the subject, the
// body or else the HTML, a template, media and data. Only the provider knows a template's wording,
// so a template appears as its name and variables, as in "login_code(123456)". The result is empty
// if m's content has been deleted.
func Text(m *message.Message) string {
	lines := []string{m.Subject, cmp.Or(m.Body, m.HTML)}
	parts := cmp.Or(m.Parts, &message.ChannelFields{})
	if t := parts.Template; t != nil {
		lines = append(lines, t.Name+"("+strings.Join(templateVariables(t), ", ")+")")
	}
	if media := parts.Media; media != nil {
		lines = append(lines, "["+media.Type+" "+cmp.Or(media.Link, media.ID)+"]", media.Caption)
	}
	if parts.Data != nil {
		data, _ := json.Marshal(parts.Data, json.Deterministic(true)) // the API takes only UTF-8
		lines = append(lines, string(data))
	}
	return strings.Join(slices.DeleteFunc(lines, func(s string) bool { return s == "" }), "\n")
}

// templateVariables returns the template's variables that are texts.
func templateVariables(t *message.Template) []string {
	var components []struct {
		Parameters []struct {
			Text string `json:"text"`
		} `json:"parameters"`
	}
	if json.Unmarshal(t.Components, &components) != nil {
		return t.Parameters
	}
	var texts []string
	for _, component := range components {
		for _, parameter := range component.Parameters {
			if parameter.Text != "" {
				texts = append(texts, parameter.Text)
			}
		}
	}
	return texts
}
