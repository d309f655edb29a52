package limits

import (
	"time"

	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
)

// leaseCheckInterval is the time between checks for expired rate limit leases. The replicated state
// keeps each lease for at least a minute after the lease expires. The interval is shorter than
// that, so the checks cannot miss an expired lease.
const leaseCheckInterval = 15 * time.Second

// leaseMonitor reports an anomaly if one of this node's rate limit leases expires while the node
// has been continuously healthy. A healthy node renews or returns every lease, so an expiry
// indicates a bug. Such a bug also affects the account, which cannot use its full rate limit until
// the abandoned lease has expired.
//
// It is normal for the leases of a dead, paused or partitioned node to expire.
type leaseMonitor struct {
	anomalies *anomaly.Reporter
	// expiredLeases lists the accounts for which this node let a rate limit lease expire after
	// afterMillis. It also returns the current time. Both times are in milliseconds on the
	// cluster's clock.
	expiredLeases func(afterMillis int64) (accounts []string, now int64)
	// leaseRequestStatus reports whether the node obtains its rate limit leases from the cluster,
	// and how many lease requests have failed.
	leaseRequestStatus func() (usesCluster bool, failedRequests uint64)

	lastCheckAt         time.Time
	failedLeaseRequests uint64 // total number of failed lease requests as of lastCheckAt
	healthyAtLastCheck  bool   // whether the node was healthy at lastCheckAt
	// ignoreLeaseExpiriesUntil is a time on the cluster's clock. The monitor does not report leases
	// that expire at or before that time. Those expiries are either expected or already reported.
	ignoreLeaseExpiriesUntil int64
}

func (m *leaseMonitor) checkExpiredLeases() {
	expiredLeaseAccounts, clusterTime := m.expiredLeases(m.ignoreLeaseExpiriesUntil)
	// Call leaseRequestStatus after expiredLeases, because a failed lease request can explain an
	// expired lease. In the opposite order, a request that failed between the two calls would be
	// missed.
	usesCluster, failedRequests := m.leaseRequestStatus()
	processWasFrozen := time.Since(m.lastCheckAt) > 2*leaseCheckInterval
	wasHealthy := m.healthyAtLastCheck
	m.healthyAtLastCheck = usesCluster && failedRequests == m.failedLeaseRequests && !processWasFrozen
	m.lastCheckAt = time.Now()
	m.failedLeaseRequests = failedRequests

	switch {
	// While the node was unhealthy, it may have missed responses in which the cluster granted it
	// leases. The node cannot renew or return a lease that it does not know about, so such a lease
	// is expected to expire. Therefore ignore every lease that expires within the next
	// LeaseDuration.
	case !m.healthyAtLastCheck || !wasHealthy:
		m.ignoreLeaseExpiriesUntil = clusterTime + limiter.LeaseDuration.Milliseconds()
	case len(expiredLeaseAccounts) > 0:
		m.ignoreLeaseExpiriesUntil = clusterTime
		m.anomalies.Report("a lease expired because this node neither renewed nor returned it",
			"account", expiredLeaseAccounts[0], "accounts", len(expiredLeaseAccounts))
	}
}
