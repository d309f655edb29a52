package dispatch

import (
	"maps"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/wal/message"
)

// reconciler tells what the reader finds although nobody has announced it. It scans the store, and asks
// it for what is due, every 30 seconds, even if there is no reason to.
//
// What it finds then is no catch yet. An announcement may be on its way, since the store makes it
// after the commit. Or there may be a known reason why none came, such as an answer that was lost.
// So a finding waits for an explanation, and is a catch if none comes. In doubt it is none.
type reconciler struct {
	scanReporter, dueReporter *anomaly.Reporter
	findings                  map[sink.Flow]finding
	nothingDue                bool // the store has said that nothing is due later, and nobody otherwise since
}

// finding is a delivery that was not announced.
type finding struct {
	reporter *anomaly.Reporter
	id       message.ID // zero until the flow has been read, as a scan finds only flows
	foundAt  time.Time
}

const (
	findingGracePeriod = 5 * time.Second // how long a finding waits for an explanation at least
	maxFindings        = 16              // at a time: a fault that loses thousands is one fault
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

// recordUnknownFlow notes that a scan without a reason has found a flow that memory did not know.
func (r *reconciler) recordUnknownFlow(key sink.Flow) {
	r.addFinding(key, finding{reporter: r.scanReporter, foundAt: time.Now()})
}

// recordUnexpectedDue notes that a delivery was due although none should have been.
func (r *reconciler) recordUnexpectedDue(delivery *sink.Delivery) {
	r.addFinding(delivery.Flow(), finding{reporter: r.dueReporter, id: delivery.Record.ID, foundAt: time.Now()})
}

// clearFinding notes that a delivery of a flow has come the ordinary way.
func (r *reconciler) clearFinding(key sink.Flow) { delete(r.findings, key) }

// clearDueFindings notes that the store has announced a time. It may be what has been woken already.
func (r *reconciler) clearDueFindings() {
	maps.DeleteFunc(r.findings, func(_ sink.Flow, f finding) bool { return f.reporter == r.dueReporter })
}

// expectUnannouncedLocked notes that the store may have deliveries which nobody has announced, for a known
// reason. So what the reader has just found, or finds next, is no catch.
func (d *Dispatcher) expectUnannouncedLocked() {
	clear(d.reconciler.findings)
	d.reconciler.nothingDue = false
	for _, c := range d.channels {
		c.cache.scan.expectMissingFlows()
	}
}

// isUnknownDeliveryLocked reports whether a delivery that the store had in a view is unknown here.
func (d *Dispatcher) isUnknownDeliveryLocked(v *storeView, delivery *sink.Delivery) bool {
	return d.entries[delivery.Record.ID] == nil && !v.changedIDs[delivery.Record.ID]
}

// confirmFindingLocked looks whether a flow that a scan has found really has an unknown delivery. It may
// just have had some that were being sent.
func (d *Dispatcher) confirmFindingLocked(v *storeView, key sink.Flow, deliveries []*sink.Delivery) {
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
			d.reconciler.addFinding(key, finding{reporter: f.reporter, id: delivery.Record.ID, foundAt: time.Now()})
			return
		}
	}
}

// reportAnomalies tells of the findings that nothing has explained for the given time.
func (d *Dispatcher) reportAnomalies(gracePeriod time.Duration) {
	for key, f := range d.takeUnexplainedFindings(gracePeriod) {
		cause := "a delivery was ready in the store, and nobody had announced it"
		if f.reporter == d.reconciler.dueReporter {
			cause = "a delivery was due in the store, and nobody had announced its time"
		}
		f.reporter.Report(cause, "id", f.id, "account", key.Account, "queue", key.Queue)
	}
}

func (d *Dispatcher) takeUnexplainedFindings(gracePeriod time.Duration) (unexplained map[sink.Flow]finding) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for key, f := range d.reconciler.findings {
		if f.id.IsZero() || time.Since(f.foundAt) < gracePeriod || d.hasPendingOfferLocked(f.foundAt) {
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

// hasPendingOfferLocked reports whether a write that had begun by then has not been announced yet.
func (d *Dispatcher) hasPendingOfferLocked(startedBy time.Time) bool {
	for v := range d.openViews {
		if !v.openedAt.After(startedBy) {
			return true
		}
	}
	return false
}
