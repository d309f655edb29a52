package limits

import (
	"time"

	"forebay/raftstate/limiter"
	"forebay/sink/anomaly"
)

// leasesEvery is the time between two looks. The group remembers a lease for at least a minute
// after its end.
const leasesEvery = 15 * time.Second

// leaseNet tells when the group has to take a lease back from this node although that was working
// all the time. Until then, the account has less than its plan allows.
//
// That a lease of a dead node runs out, or of one that was frozen or cut off, is no fault.
type leaseNet struct {
	net *anomaly.Reporter
	// lapsed is raftstate.Limits.Lapsed for this node.
	lapsed func(after int64) (accounts []string, now int64)
	// contact returns whether the node asks its group for leases, and how often that has failed.
	contact func() (together bool, failed uint64)

	looked time.Time // when it last looked
	failed uint64    // as of then
	calm   bool      // nothing was wrong then
	known  int64     // leases that end until this cluster time are excused, or have been told of
}

func (n *leaseNet) look() {
	accounts, clusterTime := n.lapsed(n.known)
	together, failed := n.contact() // after that, so that the reason for a lapse is not missed
	frozen := time.Since(n.looked) > 2*leasesEvery
	wasCalm := n.calm
	n.calm = together && failed == n.failed && !frozen
	n.looked = time.Now()
	n.failed = failed

	switch {
	case !n.calm || !wasCalm: // in trouble, the node may not have known of the last leases yet
		n.known = clusterTime + limiter.LeaseDuration.Milliseconds()
	case len(accounts) > 0:
		n.known = clusterTime
		n.net.Report("this node has neither renewed a lease nor given it back, and it has run out",
			"account", accounts[0], "accounts", len(accounts))
	}
}
