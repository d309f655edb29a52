package dispatch

import (
	"maps"
	"time"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/wal/message"
)

// nets tells what the reader finds although nobody has announced it. It scans the store, and asks
// it for what is due, every 30 seconds, even if there is no reason to.
//
// What it finds then is no catch yet. An announcement may be on its way, since the store makes it
// after the commit. Or there may be a known reason why none came, such as an answer that was lost.
// So a finding waits for an explanation, and is a catch if none comes. In doubt it is none.
type nets struct {
	scan, wake *anomaly.Reporter
	findings   map[sink.Flow]finding
	nothingDue bool // the store has said that nothing is due later, and nobody otherwise since
}

// finding is a delivery that was not announced.
type finding struct {
	net *anomaly.Reporter
	id  message.ID // zero until the flow has been read, as a scan finds only flows
	at  time.Time
}

const (
	findingPatience = 5 * time.Second // how long a finding waits for an explanation at least
	mostFindings    = 16              // at a time: a fault that loses thousands is one fault
)

func newNets(cfg *Config) nets {
	return nets{
		scan:     anomaly.New(anomaly.CheckScan, cfg.Logger, cfg.Registerer),
		wake:     anomaly.New(anomaly.CheckDue, cfg.Logger, cfg.Registerer),
		findings: map[sink.Flow]finding{},
	}
}

func (n *nets) add(key sink.Flow, f finding) {
	if len(n.findings) < mostFindings {
		n.findings[key] = f
	}
}

// scanned notes that a scan without a reason has found a flow that memory did not know.
func (n *nets) scanned(key sink.Flow) { n.add(key, finding{net: n.scan, at: time.Now()}) }

// woken notes that a delivery was due although none should have been.
func (n *nets) woken(x *sink.Delivery) {
	n.add(x.Flow(), finding{net: n.wake, id: x.Record.ID, at: time.Now()})
}

// announced notes that a delivery of a flow has come the ordinary way.
func (n *nets) announced(key sink.Flow) { delete(n.findings, key) }

// announcedDue notes that the store has announced a time. It may be what has been woken already.
func (n *nets) announcedDue() {
	maps.DeleteFunc(n.findings, func(_ sink.Flow, f finding) bool { return f.net == n.wake })
}

// excuseLocked notes that the store may have deliveries which nobody has announced, for a known
// reason. So what the reader has just found, or finds next, is no catch.
func (d *Dispatcher) excuseLocked() {
	clear(d.nets.findings)
	d.nets.nothingDue = false
	for _, c := range d.channels {
		c.memory.scan.expect()
	}
}

// newsLocked reports whether a delivery that the store had in a view is unknown here.
func (d *Dispatcher) newsLocked(v *view, x *sink.Delivery) bool {
	return d.items[x.Record.ID] == nil && !v.recorded[x.Record.ID]
}

// noteReadLocked looks whether a flow that a scan has found really has an unknown delivery. It may
// just have had some that were being sent.
func (d *Dispatcher) noteReadLocked(v *view, key sink.Flow, read []*sink.Delivery) {
	f, found := d.nets.findings[key]
	if !found || !f.id.IsZero() {
		return
	}
	delete(d.nets.findings, key)
	if !d.channelLocked(key.Destination).memory.scan.net {
		return
	}
	for _, x := range read {
		if d.newsLocked(v, x) {
			d.nets.add(key, finding{net: f.net, id: x.Record.ID, at: time.Now()})
			return
		}
	}
}

// tellFindings tells of the findings that nothing has explained for the given time.
func (d *Dispatcher) tellFindings(patience time.Duration) {
	for key, f := range d.removeCatches(patience) {
		cause := "a delivery was ready in the store, and nobody had announced it"
		if f.net == d.nets.wake {
			cause = "a delivery was due in the store, and nobody had announced its time"
		}
		f.net.Report(cause, "id", f.id, "account", key.Account, "queue", key.Queue)
	}
}

func (d *Dispatcher) removeCatches(patience time.Duration) (catches map[sink.Flow]finding) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for key, f := range d.nets.findings {
		if f.id.IsZero() || time.Since(f.at) < patience || d.offerPendingLocked(f.at) {
			continue
		}
		if catches == nil {
			catches = map[sink.Flow]finding{}
		}
		catches[key] = f
		delete(d.nets.findings, key)
	}
	return catches
}

// offerPendingLocked reports whether a write that had begun by then has not been announced yet.
func (d *Dispatcher) offerPendingLocked(then time.Time) bool {
	for v := range d.views {
		if !v.began.After(then) {
			return true
		}
	}
	return false
}
