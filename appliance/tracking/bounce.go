package tracking

import (
	"context"
	"errors"

	"forebay/httpapi"
	"forebay/sink"
	"forebay/wal/message"
)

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
		addresses := append(whole.NormalizedRecipients(), whole.Recipients()...)
		bounce := sink.DeliveryError{Source: sink.InReport,
			Cause: errors.New(sink.SanitizedExcerpt(a.Response, addresses...))}
		redacted := bounce.WithoutQuotedContent(&whole.Message).Cause
		v.Attempts[i].Cause += ": " + sink.SummarizeResponse(redacted.Error())
	}
}
