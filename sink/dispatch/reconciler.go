package dispatch

import (
	"maps"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/wal/message"
)

// reconciler reports deliveries that the storeReader finds although the store never announced them
// through sink.Hooks. The reader scans the store and polls for due deliveries every 30 seconds,
// even when it expects to find nothing.
//
// A finding is not yet an anomaly. The announcement may still be on its way, because the store
// calls the hooks after the commit. Or the announcement may be missing for a known reason, such as
// a lost commit response. A finding is therefore reported only if no explanation arrives within a
// grace period. Ambiguous cases are not reported.
type reconciler struct {
	scanReporter, dueReporter *anomaly.Reporter
	findings                  map[sink.Flow]finding
	// nothingDue means that no delivery is expected to become due: the store had no deferred
	// deliveries at the last poll, and has announced none since.
	nothingDue bool
}

// finding is a possible anomaly: a delivery that was found in the store although the store never
// notified the dispatcher of it.
type finding struct {
	reporter *anomaly.Reporter
	id       message.ID // zero until the flow is read, because a scan returns only flows
	foundAt  time.Time
}

const (
	findingGracePeriod = 5 * time.Second // how long to wait for a late notification
	// maxFindings limits the findings that are tracked at once. A few are enough, because a bug
	// that loses thousands of deliveries is still one bug.
	maxFindings = 16
)

func newReconciler(cfg *Config) reconciler {
	return reconciler{
		scanReporter: anomaly.New(anomaly.CheckScan, cfg.Logger, cfg.Registerer),
		dueReporter:  anomaly.New(anomaly.CheckDue, cfg.Logger, cfg.Registerer),
		findings:     map[sink.Flow]finding{},
	}
}

func (r *reconciler) addFinding(key sink.Flow, f finding) {
	if len(r.findings) < maxFindings {
		r.findings[key] = f
	}
}

// recordUnknownFlow records a possible anomaly: a periodic scan found ready deliveries for key,
// although the cache was believed to know all of them.
func (r *reconciler) recordUnknownFlow(key sink.Flow) {
	r.addFinding(key, finding{reporter: r.scanReporter, foundAt: time.Now()})
}

// recordUnexpectedDue records that a delivery was due when none was expected to be.
func (r *reconciler) recordUnexpectedDue(delivery *sink.Delivery) {
	r.addFinding(delivery.Flow(),
		finding{reporter: r.dueReporter, id: delivery.Record.ID, foundAt: time.Now()})
}

// clearFinding drops the possible anomaly for key, because the store has since notified the
// dispatcher of one of its deliveries in the normal way.
func (r *reconciler) clearFinding(key sink.Flow) { delete(r.findings, key) }

// clearDueFindings drops the possible anomalies about unexpectedly due deliveries. It is called
// when the store announces a due time, because that announcement may be a late one for a delivery
// that has already been found.
func (r *reconciler) clearDueFindings() {
	maps.DeleteFunc(r.findings, func(_ sink.Flow, f finding) bool {
		return f.reporter == r.dueReporter
	})
}

// expectUnannouncedLocked suppresses false anomaly reports. Call it when, for a known reason, the
// store may have deliveries that the dispatcher was not notified of. It discards the current
// findings, and the next scan and poll report nothing.
func (d *Dispatcher) expectUnannouncedLocked() {
	clear(d.reconciler.findings)
	d.reconciler.nothingDue = false
	for _, c := range d.channels {
		c.cache.scan.expectMissingFlows()
	}
}

// isUnknownDeliveryLocked reports whether a delivery that the store operation v returned is new to
// the dispatcher: it is not cached, and did not change during the operation.
func (d *Dispatcher) isUnknownDeliveryLocked(v *storeView, delivery *sink.Delivery) bool {
	return d.entries[delivery.Record.ID] == nil && !v.changedIDs[delivery.Record.ID]
}

// confirmFindingLocked checks a possible anomaly from a scan against the deliveries that were then
// read for key. The finding is kept only if one of them is new to the dispatcher, because the scan
// may merely have seen deliveries that were being sent at the time.
func (d *Dispatcher) confirmFindingLocked(
	v *storeView, key sink.Flow, deliveries []*sink.Delivery,
) {
	f, found := d.reconciler.findings[key]
	if !found || !f.id.IsZero() {
		return
	}
	delete(d.reconciler.findings, key)
	if !d.channelForLocked(key.Destination).cache.scan.isReconciliation {
		return
	}
	for _, delivery := range deliveries {
		if d.isUnknownDeliveryLocked(v, delivery) {
			d.reconciler.addFinding(key,
				finding{reporter: f.reporter, id: delivery.Record.ID, foundAt: time.Now()})
			return
		}
	}
}

// reportAnomalies reports the deliveries that were found in the store at least gracePeriod ago and
// that the store has still not announced.
func (d *Dispatcher) reportAnomalies(gracePeriod time.Duration) {
	for key, f := range d.takeUnexplainedFindings(gracePeriod) {
		cause := "a delivery was ready in the store, but was never offered to the dispatcher"
		if f.reporter == d.reconciler.dueReporter {
			cause = "a delivery was due in the store, but the dispatcher was not notified"
		}
		f.reporter.Report(cause, "id", f.id, "account", key.Account, "queue", key.Queue)
	}
}

func (d *Dispatcher) takeUnexplainedFindings(
	gracePeriod time.Duration,
) (unexplained map[sink.Flow]finding) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for key, f := range d.reconciler.findings {
		if f.id.IsZero() || time.Since(f.foundAt) < gracePeriod ||
			d.hasPendingOfferLocked(f.foundAt) {
			continue
		}
		if unexplained == nil {
			unexplained = map[sink.Flow]finding{}
		}
		unexplained[key] = f
		delete(d.reconciler.findings, key)
	}
	return unexplained
}

// hasPendingOfferLocked reports whether a store operation that began at or before startedBy is
// still in progress. Such an operation may yet hand its deliveries to the dispatcher.
func (d *Dispatcher) hasPendingOfferLocked(startedBy time.Time) bool {
	for v := range d.openViews {
		if !v.openedAt.After(startedBy) {
			return true
		}
	}
	return false
}
