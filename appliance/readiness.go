package appliance

import (
	"cmp"

	"forebay/appliance/pressure"
	"forebay/httpapi/admin"
)

// The statuses of a readiness check. A check has the status "failed" only if its problem causes
// submissions to be rejected, or means that clients should use other nodes.
const (
	checkOK       = "ok"
	checkDegraded = "degraded"
	checkFailed   = "failed"
)

// readiness returns the node's readiness: unready while submissions are rejected or should go to
// other nodes, and degraded if anything else is wrong.
func (a *Appliance) readiness() admin.Readiness {
	breakers, anyOpen := a.delivery.BreakerChecks()
	r := admin.Readiness{Status: admin.StatusReady, Checks: map[string]admin.ComponentCheck{"breakers": {Breakers: breakers}}}
	if anyOpen {
		r.Status, r.Reason = admin.StatusDegraded, "a circuit breaker is open: a provider is "+
			"unreachable, or its breaker was forced open"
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
		{a.lifecycle.draining.Load(), "wal", checkFailed, "the node is shutting down"},
		{a.wal.Err() != nil, "wal", checkFailed, "the WAL has failed; the process must restart " +
			"and verify it"},
		{a.wal.IsStalled(), "wal", checkFailed, "the WAL's disk is unresponsive; no messages are " +
			"accepted until it recovers"},
		{a.hasBackpressure(), "wal", checkDegraded, "backpressure: the backlog is over buffer.backpressure_threshold"},
		{a.wal.IsFull(), "disk", checkFailed,
			"the disk limit is reached: see buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{max(a.pressure.SignalLevel(pressure.SignalWAL), a.pressure.SignalLevel(pressure.SignalDisk)) >= pressure.High, "disk", checkDegraded,
			"disk space is low, so lower-priority messages are rejected: see " +
				"buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{memory == pressure.Full, "memory", checkFailed, "the memory limit is reached: see memory.limit"},
		{memory >= pressure.High, "memory", checkDegraded,
			"memory is low, so lower-priority messages are rejected: see memory.limit"},
		{a.forwarder != nil && a.forwarder.IsWithdrawn(), "store", checkFailed,
			"only this node cannot reach the database; its clients should use the other nodes. " + store.Detail},
		// A store outage counts only as degraded, because the WAL still accepts messages.
		{!store.Up, "store", checkDegraded, store.Detail},
		{!drainStats.FailingSince.IsZero(), "store", checkDegraded, drainStats.DownReason},
		{raft.NotMember, "raft", checkFailed, "this node is not a member of the cluster: " +
			"`forebay status` says what to do"},
		{!raft.Ready, "raft", checkFailed, "the accounts are not loaded: " + cmp.Or(raft.WaitingFor, "loading is in progress")},
		{a.limits.IsRejecting(), "raft", checkFailed,
			"no leader is reachable, so messages are rejected: see rate_limiting.without_quorum"},
		{raft.Leader == 0, "raft", checkDegraded, "no leader: accounts cannot be changed"},
		{len(a.disabledComponents()) > 0, "config", checkDegraded,
			"a component is disabled: `forebay status` says which one and why"},
		{a.reloader.LastError() != "", "config", checkDegraded, "the configuration files cannot " +
			"be applied: see `forebay status`"},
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
