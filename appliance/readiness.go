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
	breakers, open := a.delivery.BreakerChecks()
	r := admin.Readiness{Status: admin.StatusReady, Checks: map[string]admin.ComponentCheck{"breakers": {Breakers: breakers}}}
	if open {
		r.Status, r.Reason = admin.StatusDegraded, "a service cannot be reached, or is held: see its breaker"
	}
	for _, name := range []string{"wal", "disk", "memory", "store", "raft", "config"} {
		r.Checks[name] = admin.ComponentCheck{Status: checkOK}
	}
	group, store, memory := a.group.Status(), a.store.Health(), a.pressure.SignalLevel(pressure.SignalMemory)
	drain := a.drain.Stats()
	for _, fault := range []struct {
		is                    bool
		check, status, detail string
	}{
		{a.lifecycle.draining.Load(), "wal", checkFailed, "the appliance is stopping"},
		{a.log.Err() != nil, "wal", checkFailed, "the log has failed; the process must restart and verify it"},
		{a.log.IsStalled(), "wal", checkFailed, "the log's disk does not answer; nothing is accepted until it does"},
		{a.backpressure(), "wal", checkDegraded, "backpressure: the backlog is over buffer.backpressure_threshold"},
		{a.log.IsFull(), "disk", checkFailed,
			"the disk limit is reached: see buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{max(a.pressure.SignalLevel(pressure.SignalWAL), a.pressure.SignalLevel(pressure.SignalDisk)) >= pressure.High, "disk", checkDegraded,
			"disk space is short, and what is less important is refused: " +
				"see buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{memory == pressure.Full, "memory", checkFailed, "the memory limit is reached: see memory.limit"},
		{memory >= pressure.High, "memory", checkDegraded,
			"memory is short, and what is less important is refused: see memory.limit"},
		{a.detour != nil && a.detour.IsWithdrawn(), "store", checkFailed,
			"only this node can't reach the database: its clients should go to the others. " + store.Detail},
		{!store.Up, "store", checkDegraded, store.Detail}, // what is accepted meanwhile waits in the log
		{!drain.FailingSince.IsZero(), "store", checkDegraded, drain.DownReason},
		{group.NotMember, "raft", checkFailed, "this node is not a member of the group: `forebay status` says what to do"},
		{!group.Ready, "raft", checkFailed, "the accounts are not loaded: " + cmp.Or(group.WaitingFor, "they are being read")},
		{a.limits.IsRejecting(), "raft", checkFailed,
			"no leader answers, and messages are refused without one: see rate_limiting.without_quorum"},
		{group.Leader == 0, "raft", checkDegraded, "no leader: accounts can't be changed"},
		{len(a.missing()) > 0, "config", checkDegraded,
			"a part is missing: `forebay status` says which, and why"},
		{a.reloads.LastError() != "", "config", checkDegraded, "the configuration's files can't be used: see `forebay status`"},
	} {
		if !fault.is || r.Checks[fault.check].Status != checkOK {
			continue
		}
		r.Checks[fault.check] = admin.ComponentCheck{Status: fault.status, Detail: fault.detail}
		if fault.status == checkFailed && r.Status != admin.StatusUnready {
			r.Status, r.Reason = admin.StatusUnready, fault.detail
		} else if r.Status == admin.StatusReady {
			r.Status, r.Reason = admin.StatusDegraded, fault.detail
		}
	}
	if head := a.watch.TopAlert.Load(); head != nil && r.Status != admin.StatusUnready {
		r.Status, r.Reason = admin.StatusDegraded, head.Summary
	}
	return r
}
