package limits

import (
	"time"

	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
)

// leaseCheckInterval is the time between checks for expired rate limit leases. No expiry is missed,
// because the replicated state retains a lease for at least a minute after it has expired.
const leaseCheckInterval = 15 * time.Second

// leaseMonitor reports an anomaly when one of this node's rate limit leases expires although the
// node was healthy the whole time. A healthy node renews or returns every lease, so an expiry
// indicates a bug. An abandoned lease also keeps the account from getting its full plan until it
// expires.
//
// It is normal for the leases of a dead, paused or partitioned node to expire.
type leaseMonitor struct {
	anomalies *anomaly.Reporter
	// expiredLeases is raftstate.Limits.ExpiredLeases for this node.
	expiredLeases func(after int64) (accounts []string, now int64)
	// clusterStatus returns whether the node obtains its leases from the cluster, and how many
	// lease requests have failed.
	clusterStatus func() (usesCluster bool, failed uint64)

	lastCheck      time.Time
	failedRequests uint64 // the number of failed lease requests at lastCheck
	healthy        bool   // whether the node was healthy at lastCheck
	// Leases that expire up to the cluster time ignoreUntil are not reported, because their expiry
	// is expected or has been reported already.
	ignoreUntil int64
}

func (m *leaseMonitor) check() {
	accounts, clusterTime := m.expiredLeases(m.ignoreUntil)
	// Read the status after the leases, so that a failure that explains an expired lease is not
	// missed.
	usesCluster, failed := m.clusterStatus()
	frozen := time.Since(m.lastCheck) > 2*leaseCheckInterval
	wasHealthy := m.healthy
	m.healthy = usesCluster && failed == m.failedRequests && !frozen
	m.lastCheck = time.Now()
	m.failedRequests = failed

	switch {
	// While the node was unhealthy, it may have been granted leases without receiving the response.
	// Those leases will expire, so ignore expiries for one LeaseDuration.
	case !m.healthy || !wasHealthy:
		m.ignoreUntil = clusterTime + limiter.LeaseDuration.Milliseconds()
	case len(accounts) > 0:
		m.ignoreUntil = clusterTime
		m.anomalies.Report("a lease expired because this node neither renewed nor returned it",
			"account", accounts[0], "accounts", len(accounts))
	}
}
