package tracking

import (
	"context"
	"strings"
	"time"

	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/sink/channel/simulated"
	"forebay/wal/message"
)

// titlesTimeout limits how long findTitles delays a response.
const titlesTimeout = 2 * time.Second

// findTitles returns httpapi.MessageView.Title for the stored messages among records. An envelope
// has no title, so it reads the whole messages, one at a time.
func (t *Tracker) findTitles(ctx context.Context, records ...message.Record) map[message.ID]string {
	ctx, cancel := context.WithTimeout(ctx, titlesTimeout)
	defer cancel()
	titles := map[message.ID]string{}
	for i := range records {
		r := &records[i]
		mayHaveTitle := r.Channel == message.ChannelEmail || r.Channel == message.ChannelWhatsApp
		if !mayHaveTitle || ctx.Err() != nil || !t.cfg.Store.Health().Up || t.mayHoldCode(ctx, r) {
			continue
		}
		switch whole, err := t.cfg.Store.Get(ctx, "", r.ID); {
		case err != nil: // the response is useful without the title
		case whole.Parts != nil && whole.Parts.Template != nil:
			titles[r.ID] = strings.Clone(whole.Parts.Template.Name)
		default:
			titles[r.ID] = strings.Clone(whole.Subject) // would keep the content in memory
		}
	}
	return titles
}

// mayHoldCode reports whether a message was submitted as critical or with a TTL. A message does not
// record who chose its TTL, so every TTL but the current default counts. So does a fallback,
// whose first message has a TTL.
func (t *Tracker) mayHoldCode(ctx context.Context, r *message.Record) bool {
	defaultTTL := t.cfg.Settings.RunningConfig().Delivery.DefaultTTL
	if r.Priority == message.Critical || r.IsFallback || r.TTL != defaultTTL.Truncate(time.Second) {
		return true
	}
	if r.ResendOf.IsZero() {
		return false
	}
	// An operator can resend a critical message with a lower priority.
	original, err := t.cfg.Store.GetEnvelope(ctx, "", r.ResendOf)
	return err != nil || original.Priority == message.Critical || original.IsFallback
}

// addTexts sets httpapi.MessageView.Text for v and for its fallback message.
func (t *Tracker) addTexts(req *admin.Request, v *httpapi.MessageView) {
	if !t.cfg.IsDevMode || req.Role() != admin.RoleAdmin {
		return
	}
	for ; v != nil; v = v.FallbackMessage {
		if channel, _ := message.ParseChannel(v.Channel); !channel.HasProviders() {
			continue
		}
		if whole, err := t.cfg.Store.Get(req.Context(), "", v.ID); err == nil {
			v.Text = simulated.Text(&whole.Message)
		}
	}
}
