package tracking

import (
	"context"
	"errors"
	"regexp"

	"forebay/httpapi"
	"forebay/sink"
	"forebay/wal/message"
)

// addressPattern matches any email address, also in a URL. A bounce can name one that the message
// does not have, such as the target of a forwarding rule.
var addressPattern = regexp.MustCompile(`("[^"]*"|[^\s<>]+)(@|%40)[^\s<>]*`)

// explainBounces completes each message.CauseBounced in v with the attempt's redacted response, for
// the roles that may not read responses.
func (t *Tracker) explainBounces(ctx context.Context, v *httpapi.MessageView, r *message.Record) {
	for i, a := range r.Attempts {
		if a.Cause != message.CauseBounced || a.Response == "" {
			continue
		}
		whole, err := t.cfg.Store.Get(ctx, "", r.ID)
		if err != nil || !whole.HasContent() {
			return // the view is useful without the explanation
		}
		bounce := sink.DeliveryError{Source: sink.InReport,
			Cause: errors.New(addressPattern.ReplaceAllString(a.Response, "…"))}
		redacted := bounce.WithoutQuotedContent(&whole.Message).Cause
		v.Attempts[i].Cause += ": " + sink.SummarizeResponse(redacted.Error())
	}
}
