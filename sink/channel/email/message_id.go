package email

import (
	"slices"
	"strings"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	gomail "github.com/wneessen/go-mail"

	"forebay/wal/message"
)

// If a client or a provider replaces the Message-ID, reports identify the message by these names.
const (
	// generatedIDHeader holds the Message-ID that Forebay generates. Headers are written in
	// alphabetical order, so a truncated report that quotes the client's Message-ID also quotes
	// this header.
	generatedIDHeader = "Forebay-Message-Id"
	// Mailgun's events omit custom headers, but repeat the JSON object in mailgunVariablesHeader as
	// "user-variables". See "Attaching Metadata to Messages" in Mailgun's user manual.
	mailgunVariablesHeader = "X-Mailgun-Variables"
	mailgunIDVariable      = "forebay_message_id"
	// Postmark's events have no headers at all, only what X-PM-Metadata-KEY has set. See
	// https://postmarkapp.com/developer/user-guide/send-email-with-smtp.
	postmarkIDHeader = "X-PM-Metadata-forebay-id"
)

// setMessageID adds the generated Message-ID to m, which must already have the client's headers.
func setMessageID(m *gomail.Msg, id message.ID, domain string) {
	generated := "<" + id.String() + "@" + domain + ">"
	m.SetGenHeader(generatedIDHeader, generated)
	m.SetGenHeader(postmarkIDHeader, id.String())
	if m.GetMessageID() == "" {
		m.SetGenHeader(gomail.HeaderMessageID, generated)
		return
	}
	// The operator may allow clients to set Mailgun variables. Keep those that can be parsed.
	var variables map[string]jsontext.Value
	clientVariables := strings.Join(m.GetGenHeader(mailgunVariablesHeader), "")
	if json.Unmarshal([]byte(clientVariables), &variables) != nil || variables == nil {
		variables = map[string]jsontext.Value{}
	}
	variables[mailgunIDVariable] = jsontext.Value(`"` + generated + `"`)
	// Marshal cannot fail, because all values are valid JSON. The spaces allow folding.
	text, _ := json.Marshal(variables, json.Deterministic(true), jsontext.PreserveRawStrings(true),
		jsontext.SpaceAfterColon(true), jsontext.SpaceAfterComma(true))
	m.SetGenHeader(mailgunVariablesHeader, string(text))
}

// withoutCustomMessageID removes a client's own Message-ID from the relay's final reply. Some
// relays repeat the Message-ID there. If it became the provider ID, a client could choose the
// provider ID of another account's message, and receive that message's reports.
func withoutCustomMessageID(reply string, m *gomail.Msg) string {
	if slices.Contains(m.GetGenHeader(generatedIDHeader), m.GetMessageID()) {
		return reply
	}
	return strings.ReplaceAll(reply, strings.Trim(m.GetMessageID(), "<>"), "")
}
