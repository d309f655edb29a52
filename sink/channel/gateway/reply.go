package gateway

import (
	"cmp"
	"errors"
	"slices"
	"strings"
	"unicode"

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

// MatchKeyword reports whether a reply opts its sender out of SMS, or back in. If the provider has
// classified the reply, that decides. Otherwise the keyword must be the whole text, apart from
// white space and case. Only a stop word may have punctuation and symbols around it: "Yes?" is no
// consent.
func (s *Settings) MatchKeyword(r *sink.Reply) (isStop, isStart bool) {
	if checkPhoneNumber(r.From) != "" {
		return false, false
	}
	switch optOutType := jsonValueAt(r.Original, optOutTypePointer); optOutType {
	case "STOP", "START", "HELP":
		return optOutType == "STOP", optOutType == "START"
	}
	isDecoration := func(c rune) bool {
		return unicode.Is(unicode.Variation_Selector, c) || // a mark, but part of an emoji
			!unicode.In(c, unicode.Letter, unicode.Mark, unicode.Number)
	}
	isStop = hasKeyword(s.Replies.Stop, r.Text) ||
		hasKeyword(s.Replies.Stop, strings.TrimFunc(r.Text, isDecoration))
	return isStop, !isStop && hasKeyword(s.Replies.Start, r.Text)
}

func hasKeyword(keywords []string, text string) bool {
	words := strings.Fields(text)
	return len(words) > 0 && slices.ContainsFunc(keywords, func(keyword string) bool {
		return slices.EqualFunc(strings.Fields(keyword), words, strings.EqualFold)
	})
}
