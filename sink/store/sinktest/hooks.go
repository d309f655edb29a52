package sinktest

import (
	"strings"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// Router is a sink.Router. With the zero value, no message has callbacks, and a message's
// destination is the name of its channel.
type Router struct {
	CallbackOf    func(*message.Record) *message.Record
	DestinationOf func(*message.Message) string
	IsDownFor     func(*message.Record) bool
}

// deletedAccountPrefix starts the IDs of the accounts that a Router reports as deleted.
const deletedAccountPrefix = "deleted-"

// IsAccountDeleted implements sink.Router.
func (Router) IsAccountDeleted(account string) bool {
	return strings.HasPrefix(account, deletedAccountPrefix)
}

// ProviderOptOut implements sink.Router. No provider has a fallback.
func (Router) ProviderOptOut(*message.Record) message.Suppression { return message.Suppression{} }

// IsProviderDown implements sink.Router.
func (rt Router) IsProviderDown(r *message.Record) bool {
	return rt.IsDownFor != nil && rt.IsDownFor(r)
}

// NewCallback implements sink.Router.
func (rt Router) NewCallback(r *message.Record) *message.Record {
	if rt.CallbackOf == nil {
		return nil
	}
	return rt.CallbackOf(r)
}

// Destination implements sink.Router.
func (rt Router) Destination(m *message.Message) string {
	if rt.DestinationOf == nil {
		return m.Channel.String()
	}
	return rt.DestinationOf(m)
}

// Listener is a sink.StoreListener that calls those of its functions that are set.
type Listener struct {
	Handoff      func() func([]*sink.Delivery)
	Due          func(time.Duration)
	Rescan       func()
	StatusChange func([]*message.Record)
	Final        func(*message.Record)
}

// BeginDeliveryHandoff implements sink.StoreListener.
func (l Listener) BeginDeliveryHandoff() func([]*sink.Delivery) {
	if l.Handoff == nil {
		return func([]*sink.Delivery) {}
	}
	return l.Handoff()
}

// OnDeliveriesDue implements sink.StoreListener.
func (l Listener) OnDeliveriesDue(delay time.Duration) {
	if l.Due != nil {
		l.Due(delay)
	}
}

// WakeQueueOwner implements sink.StoreListener.
func (l Listener) WakeQueueOwner(uint16) { l.OnDeliveriesDue(0) }

// RequestRescan implements sink.StoreListener.
func (l Listener) RequestRescan() {
	if l.Rescan != nil {
		l.Rescan()
	}
}

// OnStatusChange implements sink.StoreListener.
func (l Listener) OnStatusChange(records []*message.Record) {
	if l.StatusChange != nil {
		l.StatusChange(records)
	}
}

// OnMessageFinal implements sink.StoreListener.
func (l Listener) OnMessageFinal(r *message.Record) {
	if l.Final != nil {
		l.Final(r)
	}
}

// OnDeliveryOutcomes implements sink.StoreListener.
func (Listener) OnDeliveryOutcomes([]sink.OutcomeChange) {}

// OnArrivalChanges implements sink.StoreListener.
func (Listener) OnArrivalChanges([]sink.ArrivalChange) {}
