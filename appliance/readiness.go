package appliance

import (
	"cmp"
	"errors"

	"forebay/appliance/internal/pressure"
	"forebay/httpapi/admin"
	"forebay/wal"
	"forebay/wal/badgerfile"
	"forebay/wal/message"
)

// These are the statuses of a readiness check. The status "failed" is reserved for two kinds of
// problem: those that make the node reject submissions, and those that mean clients should use
// other nodes.
const (
	componentStatusOK       = "ok"
	componentStatusDegraded = "degraded"
	componentStatusFailed   = "failed"
)

// readiness returns the node's readiness. The node is unready if it rejects submissions, or if
// clients should submit to other nodes instead. The node is degraded if it has any other problem,
// which includes rejecting only messages of low priority.
//
// Each condition that rejects submissions is read from the component that does the rejecting: the
// API with its WAL, the cluster state that authenticates API keys, the limiter and the listener.
func (a *Appliance) readiness() admin.Readiness {
	breakers, anyBreakerOpen := a.delivery.BreakerReadinessByName()
	r := admin.Readiness{
		Status: admin.StatusReady, Checks: map[string]admin.ComponentCheck{"breakers": {Breakers: breakers}},
	}
	if anyBreakerOpen {
		r.Status, r.Reason = admin.StatusDegraded, "a circuit breaker is open: a provider is "+
			"unreachable, or its breaker was forced open"
	}

	for _, name := range []string{"api", "wal", "disk", "memory", "store", "raft", "config"} {
		r.Checks[name] = admin.ComponentCheck{Status: componentStatusOK}
	}

	raftStatus, storeHealth, memoryPressure := a.cluster.Status(), a.store.Health(),
		a.pressure.SignalLevel(pressure.SignalMemory)
	drainStats := a.drain.Stats()
	rejection := a.api.CheckAccepting()
	rejectionCheck, rejectionDetail := a.explainRejection(rejection)

	for _, condition := range []struct {
		applies               bool
		check, status, detail string
	}{
		{a.lifecycle.draining.Load(), "wal", componentStatusFailed, "the node is shutting down"},
		{raftStatus.Incompatibility != "", "raft", componentStatusFailed,
			raftStatus.Incompatibility},
		{rejection != nil, rejectionCheck, componentStatusFailed, rejectionDetail},
		{a.isBacklogOverThreshold(), "wal", componentStatusDegraded,
			"backpressure: the backlog is over buffer.backpressure_threshold"},
		{max(a.pressure.SignalLevel(pressure.SignalWALSize),
			a.pressure.SignalLevel(pressure.SignalFreeDisk)) >= pressure.LevelHigh,
			"disk", componentStatusDegraded,
			"disk space is low, so lower-priority messages are rejected: see " +
				"buffer.max_disk_bytes and buffer.min_free_disk_bytes"},
		{memoryPressure >= pressure.LevelHigh, "memory", componentStatusDegraded,
			"memory is low, so lower-priority messages are rejected: see memory.limit"},
		{a.forwarder != nil && a.forwarder.ShouldLeaveLoadBalancer(), "store", componentStatusFailed,
			"only this node cannot reach the database; its clients should use the other nodes. " + storeHealth.Detail},
		// A store outage counts only as degraded, because the WAL still accepts messages.
		{!storeHealth.Up, "store", componentStatusDegraded, storeHealth.Detail},
		{!drainStats.FailingSince.IsZero(), "store", componentStatusDegraded, drainStats.StoreDownReason},
		{raftStatus.IsNonMember, "raft", componentStatusFailed, "this node is not a member of the cluster: " +
			"`forebay status` says what to do"},
		{!raftStatus.Ready, "raft", componentStatusFailed,
			"the accounts are not loaded: " +
				cmp.Or(raftStatus.WaitingFor, "loading is in progress")},
		{a.limiter.IsRejectingForMissingLeases(), "raft", componentStatusFailed,
			"no leader is reachable, so messages are rejected: see rate_limiting.without_quorum"},
		{!a.listeners.isServingAPI.Load(), "api", componentStatusFailed,
			"the public API's port is not open yet, because the node is starting"},
		{raftStatus.Leader == 0, "raft", componentStatusDegraded, "no leader: accounts cannot be changed"},
		{len(a.disabledComponents()) > 0, "config", componentStatusDegraded,
			"a component is disabled: `forebay status` says which one and why"},
		{a.reloader.LastError() != "", "config", componentStatusDegraded, "the configuration files cannot " +
			"be applied: see `forebay status`"},
	} {
		if !condition.applies || r.Checks[condition.check].Status != componentStatusOK {
			continue
		}

		r.Checks[condition.check] = admin.ComponentCheck{Status: condition.status, Detail: condition.detail}
		if condition.status == componentStatusFailed && r.Status != admin.StatusUnready {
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

// explainRejection maps an error from httpapi.API.CheckAccepting to the name of the readiness check
// that fails, and to a description for operators. An unrecognized error fails the check "api".
func (a *Appliance) explainRejection(err error) (check, detail string) {
	const diskSettings = "see buffer.max_disk_bytes and buffer.min_free_disk_bytes"
	memoryLevel := a.pressure.SignalLevel(pressure.SignalMemory)
	switch {
	case err == nil:
		return "", ""
	case errors.Is(err, wal.ErrFailed):
		return "wal", "the WAL has failed; the process must restart and verify it"
	case errors.Is(err, message.ErrDiskStalled):
		return "wal", "the WAL's disk is unresponsive; no messages are accepted until it recovers"
	case errors.Is(err, message.ErrWALFull) && a.wal.IsOutOfInodes():
		return "disk", badgerfile.OutOfInodesText
	case errors.Is(err, message.ErrWALFull):
		return "disk", "the disk limit is reached: " + diskSettings
	case memoryLevel == pressure.LevelFull:
		return "memory", "the memory limit is reached: see memory.limit"
	case memoryLevel == pressure.LevelCritical:
		return "memory", "memory is low, so only critical messages are accepted: see memory.limit"
	case a.pressure.Level() == pressure.LevelCritical:
		return "disk", "disk space is low, so only critical messages are accepted: " + diskSettings
	}
	return "api", "submissions are rejected: " + err.Error()
}
