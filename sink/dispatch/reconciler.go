package dispatch

import (
	"maps"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/wal/message"
)

// reconciler reports an anomaly when the storeReader finds a delivery that the store never
// announced through sink.StoreHooks. Every 30 seconds, the storeReader looks for such deliveries by
// scanning the store and polling for due deliveries. It does so even when it expects to find
// nothing.
//
// An unannounced delivery may be harmless. The store calls the hooks only after the commit, so the
// announcement may still be on its way. The announcement may also be missing for a known reason,
// such as a lost response to the commit. The reconciler therefore waits for a grace period, and
// reports the delivery only if neither explanation has turned up by then. When in doubt, it reports
// nothing.
type reconciler struct {
	readyScanReporter, dueScanReporter *anomaly.Reporter
	suspectedAnomalies                 map[sink.Subqueue]suspectedAnomaly
	// expectsNoDueDeliveries means that no delivery is expected to become due. The store had no
	// deferred deliveries at the last poll, and has not notified the dispatcher of any since then.
	expectsNoDueDeliveries bool
}

// suspectedAnomaly is a possible anomaly: a delivery that was found in the store although the store
// never notified the dispatcher of it.
type suspectedAnomaly struct {
	reporter *anomaly.Reporter
	// id is the ID of the message that was found. A reconciliation scan returns only delivery
	// subqueues (see sink.Subqueue), without message IDs. After such a scan, id stays zero until
	// the subqueue's deliveries have been read from the store.
	id      message.ID
	foundAt time.Time
}

const (
	// suspectedAnomalyGracePeriod is how long the reconciler waits for the store to announce a
	// delivery that was found unannounced. After that period, the finding counts as an anomaly.
	suspectedAnomalyGracePeriod = 5 * time.Second
	// maxSuspectedAnomalies limits how many suspected anomalies are tracked at once. A few are
	// enough to reveal a bug, even one that loses thousands of deliveries.
	maxSuspectedAnomalies = 16
)

func newReconciler(cfg *Config) reconciler {
	return reconciler{
		readyScanReporter: anomaly.New(
			anomaly.MissedReadyDeliveryCheck, cfg.Logger, cfg.Registerer),
		dueScanReporter: anomaly.New(
			anomaly.MissedDueDeliveryCheck, cfg.Logger, cfg.Registerer),
		suspectedAnomalies: map[sink.Subqueue]suspectedAnomaly{},
	}
}

func (r *reconciler) addSuspectedAnomaly(key sink.Subqueue, a suspectedAnomaly) {
	if len(r.suspectedAnomalies) < maxSuspectedAnomalies {
		r.suspectedAnomalies[key] = a
	}
}

// recordUncachedSubqueue records a possible anomaly for the given delivery subqueue. It is called
// when a periodic scan finds ready deliveries of that subqueue in the store, although the cache was
// believed to hold all of them already.
func (r *reconciler) recordUncachedSubqueue(key sink.Subqueue) {
	r.addSuspectedAnomaly(key,
		suspectedAnomaly{reporter: r.readyScanReporter, foundAt: time.Now()})
}

// recordUnexpectedDueDelivery records a possible anomaly: the store returned a due delivery at a
// time when the dispatcher expected nothing to be due.
func (r *reconciler) recordUnexpectedDueDelivery(delivery *sink.Delivery) {
	r.addSuspectedAnomaly(delivery.Subqueue(),
		suspectedAnomaly{reporter: r.dueScanReporter, id: delivery.Record.ID, foundAt: time.Now()})
}

// clearSuspectedAnomaly drops the suspected anomaly, if any, for the given delivery subqueue. It is
// called when the store notifies the dispatcher of a delivery in that subqueue. Only a missing
// notification counts as an anomaly.
func (r *reconciler) clearSuspectedAnomaly(key sink.Subqueue) { delete(r.suspectedAnomalies, key) }

// clearSuspectedDueTimeAnomalies is called when the store notifies the dispatcher of a due time. It
// discards the suspected anomalies about deliveries that became due without such a notification.
// The missing notification may simply have been late, and may be the one that has just arrived.
func (r *reconciler) clearSuspectedDueTimeAnomalies() {
	maps.DeleteFunc(r.suspectedAnomalies, func(_ sink.Subqueue, a suspectedAnomaly) bool {
		return a.reporter == r.dueScanReporter
	})
}

// suppressAnomalyReportsLocked prevents false anomaly reports. Call it after an event that may
// have left deliveries in the store without the dispatcher's knowledge. It discards the
// reconciler's current findings. It also turns off anomaly reports for the next reconciliation scan
// and for the next poll for due deliveries.
func (d *Dispatcher) suppressAnomalyReportsLocked() {
	clear(d.reconciler.suspectedAnomalies)
	d.reconciler.expectsNoDueDeliveries = false
	d.resources.scan.tolerateUncachedSubqueues()
}

// isNewDeliveryLocked reports whether a delivery that the store has returned is new to the
// dispatcher. op is the store operation that returned the delivery. The delivery is new if both of
// the following hold:
//
//   - It is not in the dispatcher's cache.
//   - It did not change while op was in flight.
func (d *Dispatcher) isNewDeliveryLocked(op *inFlightStoreOp, delivery *sink.Delivery) bool {
	id := delivery.Record.ID
	return d.resources.entries[id] == nil && !op.changedDeliveryIDs[id]
}

// recheckSuspectedAnomalyLocked rechecks a suspected anomaly that a scan of the store recorded for
// the delivery subqueue identified by key. The argument deliveries holds what was read from that
// subqueue after the scan.
//
// The suspected anomaly is kept only if at least one of those deliveries is new to the dispatcher
// (see isNewDeliveryLocked). Otherwise it is dropped, because the scan may merely have seen
// deliveries that were being sent at the time.
func (d *Dispatcher) recheckSuspectedAnomalyLocked(
	op *inFlightStoreOp, key sink.Subqueue, deliveries []*sink.Delivery,
) {
	a, hasFinding := d.reconciler.suspectedAnomalies[key]
	if !hasFinding || !a.id.IsZero() {
		return
	}
	delete(d.reconciler.suspectedAnomalies, key)
	if !d.resources.scan.isReconciliation {
		return
	}
	for _, delivery := range deliveries {
		if d.isNewDeliveryLocked(op, delivery) {
			d.reconciler.addSuspectedAnomaly(key,
				suspectedAnomaly{reporter: a.reporter, id: delivery.Record.ID, foundAt: time.Now()})
			return
		}
	}
}

// reportMissedNotifications reports an anomaly for each delivery that the store failed to
// announce. The store is supposed to announce deliveries to the dispatcher by calling its hooks. A
// delivery is reported only if it is still unannounced gracePeriod after it was found in the store.
func (d *Dispatcher) reportMissedNotifications(gracePeriod time.Duration) {
	for key, a := range d.takeUnexplainedAnomalies(gracePeriod) {
		cause := "a delivery was ready in the store, but was never handed off to the dispatcher"
		if a.reporter == d.reconciler.dueScanReporter {
			cause = "a delivery was due in the store, but the dispatcher was not notified"
		}
		a.reporter.Report(cause, "id", a.id, "account", key.Account, "queue", key.Queue)
	}
}

func (d *Dispatcher) takeUnexplainedAnomalies(
	gracePeriod time.Duration,
) (unexplained map[sink.Subqueue]suspectedAnomaly) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for key, a := range d.reconciler.suspectedAnomalies {
		if a.id.IsZero() || time.Since(a.foundAt) < gracePeriod ||
			d.hasStoreOpOlderThanLocked(a.foundAt) {
			continue
		}
		if unexplained == nil {
			unexplained = map[sink.Subqueue]suspectedAnomaly{}
		}
		unexplained[key] = a
		delete(d.reconciler.suspectedAnomalies, key)
	}
	return unexplained
}

// hasStoreOpOlderThanLocked reports whether a store operation that began no later than cutoff is
// still in progress. Such an operation may yet pass its deliveries to the dispatcher; see
// BeginDeliveryHandoff.
func (d *Dispatcher) hasStoreOpOlderThanLocked(cutoff time.Time) bool {
	for op := range d.inFlightStoreOps {
		if !op.startedAt.After(cutoff) {
			return true
		}
	}
	return false
}
