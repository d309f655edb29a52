package appliance

import (
	"cmp"

	"forebay/appliance/pressure"
	"forebay/httpapi/admin"
)

// The statuses of a check. A part has failed only if submissions are refused because of it, or are
// better sent to others.
const (
	checkOK       = "ok"
	checkDegraded = "degraded"
	checkFailed   = "failed"
)

// readiness says how the appliance is: unready while messages are refused or others should get
// them, degraded if anything else is wrong.
func (a *Appliance) readiness() admin.Readiness {
	breakers, anyOpen := a.delivery.BreakerChecks()
	r := admin.Readiness{Status: admin.StatusReady, Checks: map[string]admin.ComponentCheck{"breakers": {Breakers: breakers}}}
	if anyOpen {
		r.Status, r.Reason = admin.StatusDegraded, "a service cannot be reached, or is held: see its breaker"
	}
	for _, name := range []string{"wal", "disk", "memory", "store", "raft", "config"} {
		r.Checks[name] = admin.ComponentCheck{Status: checkOK}
	}
	raft, store, memory := a.cluster.Status(), a.store.Health(), a.pressure.SignalLevel(pressure.SignalMemory)
	drainStats := a.drain.Stats()
	for _, condition := range []struct {
		active                bool
		check, status, detail string
	}{
		{a.lifecycle.draining.Load(), "wal", checkFailed, "the appliance is stopping"},
		{a.wal.Err() != nil, "wal", checkFailed, "the log has failed; the process must restart and verify it"},
		{a.wal.IsStalled(), "wal", checkFailed, "the log's disk does not answer; nothing is accepted until it does"},
		{a.hasBackpressure(), "wal", checkDegraded, "backpressure: the backlog is over buffer.backpressure_threshold"},
		{a.wal.IsFull(), "disk", checkFailed,
			"the disk limit is reached: see buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{max(a.pressure.SignalLevel(pressure.SignalWAL), a.pressure.SignalLevel(pressure.SignalDisk)) >= pressure.High, "disk", checkDegraded,
			"disk space is short, and what is less important is refused: " +
				"see buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{memory == pressure.Full, "memory", checkFailed, "the memory limit is reached: see memory.limit"},
		{memory >= pressure.High, "memory", checkDegraded,
			"memory is short, and what is less important is refused: see memory.limit"},
		{a.forwarder != nil && a.forwarder.IsWithdrawn(), "store", checkFailed,
			"only this node can't reach the database: its clients should go to the others. " + store.Detail},
		{!store.Up, "store", checkDegraded, store.Detail}, // what is accepted meanwhile waits in the log
		{!drainStats.FailingSince.IsZero(), "store", checkDegraded, drainStats.DownReason},
		{raft.NotMember, "raft", checkFailed, "this node is not a member of the group: `forebay status` says what to do"},
		{!raft.Ready, "raft", checkFailed, "the accounts are not loaded: " + cmp.Or(raft.WaitingFor, "they are being read")},
		{a.limits.IsRejecting(), "raft", checkFailed,
			"no leader answers, and messages are refused without one: see rate_limiting.without_quorum"},
		{raft.Leader == 0, "raft", checkDegraded, "no leader: accounts can't be changed"},
		{len(a.disabledComponents()) > 0, "config", checkDegraded,
			"a part is missing: `forebay status` says which, and why"},
		{a.reloader.LastError() != "", "config", checkDegraded, "the configuration's files can't be used: see `forebay status`"},
	} {
		if !condition.active || r.Checks[condition.check].Status != checkOK {
			continue
		}
		r.Checks[condition.check] = admin.ComponentCheck{Status: condition.status, Detail: condition.detail}
		if condition.status == checkFailed && r.Status != admin.StatusUnready {
			r.Status, r.Reason = admin.StatusUnready, condition.detail
		} else if r.Status == admin.StatusReady {
			r.Status, r.Reason = admin.StatusDegraded, condition.detail
		}
	}
	if topAlert := a.monitor.TopAlert.Load(); topAlert != nil && r.Status != admin.StatusUnready {
		r.Status, r.Reason = admin.StatusDegraded, topAlert.Summary
	}
	return r
}
