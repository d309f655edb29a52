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
func (t *Tracker) findTitles(req *admin.Request, records ...message.Record) map[message.ID]string {
	ctx, cancel := context.WithTimeout(req.Context(), titlesTimeout)
	defer cancel()
	maySeeSubjects := req.Role() == admin.RoleAdmin
	titles := map[message.ID]string{}
	for i := range records {
		r := &records[i]
		mayHaveTitle := r.Channel == message.ChannelWhatsApp ||
			(r.Channel == message.ChannelEmail && maySeeSubjects)
		if !mayHaveTitle || ctx.Err() != nil || !t.cfg.Store.Health().Up {
			continue
		}
		switch whole, err := t.cfg.Store.Get(ctx, "", r.ID); {
		case err != nil: // the response is useful without the title
		case whole.Parts != nil && whole.Parts.Template != nil:
			titles[r.ID] = strings.Clone(whole.Parts.Template.Name)
		case maySeeSubjects:
			titles[r.ID] = strings.Clone(whole.Subject) // would keep the content in memory
		}
	}
	return titles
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
