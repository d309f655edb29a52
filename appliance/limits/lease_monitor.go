package limits

import (
	"time"

	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
)

// leaseCheckInterval is the time between two looks. The group remembers a lease for at least a minute
// after its end.
const leaseCheckInterval = 15 * time.Second

// leaseMonitor tells when the group has to take a lease back from this node although that was working
// all the time. Until then, the account has less than its plan allows.
//
// That a lease of a dead node runs out, or of one that was frozen or cut off, is no fault.
type leaseMonitor struct {
	anomalies *anomaly.Reporter
	// expiredLeases is raftstate.Limits.Lapsed for this node.
	expiredLeases func(after int64) (accounts []string, now int64)
	// clusterStatus returns whether the node asks its group for leases, and how often that has failed.
	clusterStatus func() (usesCluster bool, failed uint64)

	lastCheck      time.Time // when it last looked
	failedRequests uint64    // as of then
	healthy        bool      // nothing was wrong then
	ignoreUntil    int64     // leases that end until this cluster time are excused, or have been told of
}

func (m *leaseMonitor) check() {
	accounts, clusterTime := m.expiredLeases(m.ignoreUntil)
	usesCluster, failed := m.clusterStatus() // after that, so that the reason for a lapse is not missed
	frozen := time.Since(m.lastCheck) > 2*leaseCheckInterval
	wasHealthy := m.healthy
	m.healthy = usesCluster && failed == m.failedRequests && !frozen
	m.lastCheck = time.Now()
	m.failedRequests = failed

	switch {
	case !m.healthy || !wasHealthy: // in trouble, the node may not have known of the last leases yet
		m.ignoreUntil = clusterTime + limiter.LeaseDuration.Milliseconds()
	case len(accounts) > 0:
		m.ignoreUntil = clusterTime
		m.anomalies.Report("this node has neither renewed a lease nor given it back, and it has run out",
			"account", accounts[0], "accounts", len(accounts))
	}
}
