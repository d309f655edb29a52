package gateway

import (
	"errors"
	"slices"
	"strings"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/sink"
)

// ReplySettings say how to read a reply that the provider passes on. The pointers are JSON pointers
// (RFC 6901) into the result of FieldsAsJSON. They are all empty if the provider has no replies.
type ReplySettings struct {
	IDPointer   string `yaml:"id_pointer" change:"live"`
	FromPointer string `yaml:"from_pointer" change:"live"`
	TextPointer string `yaml:"text_pointer" change:"live"`
	// Stop and Start list the texts with which a person opts out of SMS, and back in.
	Stop  []string `yaml:"stop" change:"live"`
	Start []string `yaml:"start" change:"live"`
}

// HasReplies reports whether the settings say how to read a reply.
func (s *Settings) HasReplies() bool { return s.Replies.FromPointer != "" }

func (s *Settings) validateReplies() (errs []ConfigError) {
	r := &s.Replies
	if r.IDPointer+r.FromPointer+r.TextPointer+s.ReplyAccount == "" && len(r.Stop)+len(r.Start) == 0 {
		return nil
	}
	for _, p := range [][2]string{
		{"id_pointer", r.IDPointer}, {"from_pointer", r.FromPointer}, {"text_pointer", r.TextPointer},
	} {
		if p[1] == "" || !jsontext.Pointer(p[1]).IsValid() {
			errs = append(errs, ConfigError{Key: "replies." + p[0], Text: "must be a JSON pointer to a " +
				"field of the provider's request, such as /From; replies cannot be read without it"})
		}
	}
	if len(r.Stop) > 0 && len(r.Start) == 0 {
		errs = append(errs, ConfigError{Key: "replies.start",
			Text: "is empty, so nobody could take back an opt-out; for example, write [START]"})
	}
	return errs
}

// ParseReply reads a reply from the result of FieldsAsJSON. The error has no personal data.
func (s *Settings) ParseReply(fields []byte) (sink.Reply, error) {
	r := sink.Reply{ProviderID: jsonValueAt(fields, s.Replies.IDPointer), Type: "text",
		From: strings.TrimSpace(jsonValueAt(fields, s.Replies.FromPointer)), Original: fields}
	// The text can be empty, as in an MMS. If it is missing, the request is probably a report.
	texts := jsonValuesAt(fields, s.Replies.TextPointer)
	if r.ProviderID == "" || len(texts) == 0 {
		return r, errors.New("the reply has nothing at replies.id_pointer or replies.text_pointer")
	}
	r.Text = texts[0]
	if s.Kind != recipientKindID && checkPhoneNumber("+"+r.From) == "" {
		r.From = "+" + r.From // Vonage omits the plus sign
	}
	return r, r.Validate()
}

// MatchKeyword reports whether a reply opts its sender out of SMS, or back in. The keyword must be
// the whole text, apart from white space and case.
func (s *Settings) MatchKeyword(r *sink.Reply) (isStop, isStart bool) {
	if checkPhoneNumber(r.From) != "" {
		return false, false
	}
	text := strings.TrimSpace(r.Text)
	isText := func(keyword string) bool { return text != "" && strings.EqualFold(keyword, text) }
	isStop = slices.ContainsFunc(s.Replies.Stop, isText)
	return isStop, !isStop && slices.ContainsFunc(s.Replies.Start, isText)
}
