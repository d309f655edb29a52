package gateway

import (
	"cmp"
	"errors"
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
	// Stop and Start are the operator's keywords; see sink.Keywords.AddTo.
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
	return errs
}

// ParseReplies reads the replies in the result of FieldsAsJSON, which has several if the pointer to
// the ID leads through an array. If some cannot be read, it returns the others and an error, which
// has no personal data.
func (s *Settings) ParseReplies(fields []byte) (replies []sink.Reply, _ error) {
	requests, err := splitBatch(fields, s.Replies.IDPointer)
	for _, request := range requests {
		reply, parseErr := s.parseReply(request)
		if parseErr == nil {
			replies = append(replies, reply)
		}
		err = cmp.Or(err, parseErr)
	}
	return replies, err
}

func (s *Settings) parseReply(fields []byte) (sink.Reply, error) {
	ids := jsonValuesAt(fields, s.Replies.IDPointer)
	r := sink.Reply{ProviderID: cmp.Or(ids...), Type: "text",
		From: strings.TrimSpace(jsonValueAt(fields, s.Replies.FromPointer)), Original: fields}
	// The text can be empty, as in an MMS. If it is missing, the request is probably a report.
	texts := jsonValuesAt(fields, s.Replies.TextPointer)
	if r.ProviderID == "" || len(texts) == 0 {
		return r, errors.New("the reply has nothing at replies.id_pointer or replies.text_pointer")
	}
	if len(ids) > 1 || len(texts) > 1 {
		return r, errors.New("the request has several replies, but replies.id_pointer does not " +
			"lead through an array of them")
	}
	r.Text = texts[0]
	// Twilio may deliver an SMS over RCS, and then marks the number from which the reply comes.
	if s.Kind != recipientKindID {
		r.From = strings.TrimPrefix(r.From, "rcs:")
	}
	if s.Kind != recipientKindID && checkPhoneNumber("+"+r.From) == "" {
		r.From = "+" + r.From // Vonage omits the plus sign
	}
	return r, r.Validate()
}

// optOutTypePointer locates the result of Twilio's Advanced Opt-Out, which also knows the keywords
// that its customer has added (https://support.twilio.com/hc/en-us/articles/31560110671259).
const optOutTypePointer = "/OptOutType"

// builtInKeywords starts with the seven stop words of the FCC, 47 CFR 64.1200(a)(10).
var builtInKeywords = sink.Keywords{
	Stop: []string{
		"STOP", "QUIT", "END", "REVOKE", "OPT OUT", "CANCEL", "UNSUBSCRIBE", "STOPALL", "OPTOUT", "OPT-OUT",
	},
	Start: []string{"START", "UNSTOP"},
}

// MatchKeyword returns the keyword of a reply from a phone number. If the provider has classified
// the reply, that decides.
func (s *Settings) MatchKeyword(r *sink.Reply) sink.Keyword {
	if checkPhoneNumber(r.From) != "" || isPartOfLongReply(r) {
		return sink.NoKeyword
	}
	switch jsonValueAt(r.Original, optOutTypePointer) {
	case "STOP":
		return sink.KeywordStop
	case "START":
		return sink.KeywordStart
	case "HELP":
		return sink.NoKeyword
	}
	return sink.Keywords{Stop: s.Replies.Stop, Start: s.Replies.Start}.AddTo(builtInKeywords).Match(r.Text)
}

// isPartOfLongReply recognizes what Vonage passes on in parts, of which the last can be any word
// (https://developer.vonage.com/en/messaging/sms/guides/inbound-sms).
func isPartOfLongReply(r *sink.Reply) bool {
	return jsonValueAt(r.Original, "/concat") == "true" && jsonValueAt(r.Original, "/concat-total") != "1"
}
