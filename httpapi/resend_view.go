package httpapi

import "forebay/wal/message"

// ResendView names the resend that matters most: one that has arrived, or else one that is pending,
// or else the latest.
type ResendView struct {
	ID      message.ID `json:"id"`
	Outcome string     `json:"outcome"` // arrived, pending or failed
}

// newResendView returns nil if the history has no resend to tell of besides r.
func newResendView(r *message.Record, h message.ResendHistory) *ResendView {
	isOther := func(id message.ID) bool { return !id.IsZero() && id != r.ID }
	switch {
	case isOther(h.ArrivedResendID):
		return &ResendView{h.ArrivedResendID, "arrived"}
	case isOther(h.PendingResendID):
		return &ResendView{h.PendingResendID, "pending"}
	case isOther(h.LastResendID):
		return &ResendView{h.LastResendID, "failed"}
	}
	return nil
}

// AddResends completes the view of r with the result of MessageService.FindResends.
func (v *MessageView) AddResends(r *message.Record, resends message.Resends) {
	for i := range v.Deliveries {
		if delivery := &r.Deliveries[i]; !delivery.Status.IsPending() {
			v.Deliveries[i].Resend = newResendView(delivery, resends[delivery.ResendGroup()])
		}
	}
	if r.Status.IsPending() {
		return
	}

	history := resends[r.ResendGroup()]
	v.Resend = newResendView(r, history)
	v.OriginalArrived = !r.ResendOf.IsZero() && !r.Status.IsSuccessful() && history.OriginalArrived

	for _, i := range r.MissedRecipients() {
		address := r.RecipientStates[i].Address
		for j := range v.LeftOut {
			if address != "" && v.LeftOut[j].Address == address {
				v.LeftOut[j].Resend = newResendView(r, resends.OfRecipient(r, i))
			}
		}
	}
}
