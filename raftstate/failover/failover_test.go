package failover

import (
	"testing"
	"time"
)

func TestTimeoutsKeepTheirRelations(t *testing.T) {
	// After a takeover, the new owner reads the queue and may wait for the backoff of one retry.
	const timeToSend = 2 * time.Second
	const loadBalancerCheckInterval = time.Second // in the manual's examples; two checks must fail
	for _, c := range []struct {
		relation        string
		shorter, longer time.Duration
	}{
		{"a stall does not end a queue's lease", HeartbeatInterval + MaxStall, QueueLease},
		{"a stall does not end the database's lease", HeartbeatInterval + MaxStall, DatabaseLease},
		{"a stall does not orphan replicas", HeartbeatInterval + MaxStall, ReplicaTakeover},
		{"a stall fails no commit", MaxStall, DiskTimeout},
		{"a stall fails no health check", MaxStall, DatabaseTimeout},
		{"a check that times out does not end a queue's lease", HeartbeatInterval + DatabaseTimeout, QueueLease},
		{"the owner of a queue stops before the takeover", QueueLease, QueueTakeover},
		{"the owner of a WAL expects the takeover", ReplicaLease + HeartbeatInterval, ReplicaTakeover},
		// One check sees the last heartbeat, and another one sees that the time is up.
		{"a queue is taken over in time", QueueTakeover + 2*HeartbeatInterval + timeToSend, Target},
		// The last heartbeat can precede the failure by an interval.
		{"forwarded messages keep their place", HeartbeatInterval + DatabaseTimeout + time.Second + MaxBackoff,
			QueueTakeover - HeartbeatInterval + OrderedDelay},
		{"replicas keep their place", ReplicaTakeover + HeartbeatInterval,
			QueueTakeover - HeartbeatInterval + OrderedDelay},
		{"ordered endpoints resume in time", QueueTakeover + 2*HeartbeatInterval + OrderedDelay, Target},
		{"replicas are stored in time", ReplicaTakeover + HeartbeatInterval + timeToSend, Target},
		{"a silent server is given up in time",
			HeartbeatInterval + DatabaseTimeout + time.Second + MaxBackoff + timeToSend, Target},
		{"clients leave a hung disk in time", DiskTimeout + 2*loadBalancerCheckInterval + timeToSend, Target},
		{"a standby is used in time", DatabaseLease + 2*HeartbeatInterval + MaxBackoff + timeToSend, Target},
	} {
		if c.shorter >= c.longer {
			t.Errorf("%s: needs %v < %v", c.relation, c.shorter, c.longer)
		}
	}
}
