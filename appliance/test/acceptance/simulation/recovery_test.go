package simulation

import (
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
)

const (
	// maxDelayInGracefulStop replaces failover.Target while a node is restarted gracefully.
	maxDelayInGracefulStop = 2 * time.Second
	// criticalSendDelay makes a critical message wait in its node's queue, as a retry would. Each
	// node always has such a message, so every failure of a node strands one.
	criticalSendDelay = 4 * time.Second
)

// recordPeriod adds the time until end is called to the list that field selects.
func (c *testCluster) recordPeriod(field func(*runHistory) *periods) (end func()) {
	start := time.Now()
	return func() {
		c.recorder.update(func(h *runHistory) { *field(h) = append(*field(h), period{start, time.Now()}) })
	}
}

// expectOutage records that messages need not flow until end is called, because the database is
// down or several things have failed at once.
func (c *testCluster) expectOutage() (end func()) {
	return c.recordPeriod(func(h *runHistory) *periods { return &h.outages })
}

// expectIsolation records that node n can pass on no message until end is called.
func (c *testCluster) expectIsolation(n uint16) (end func()) {
	return c.recordPeriod(func(h *runHistory) *periods { return &h.isolationsByNode[n] })
}

// checkRecovery checks that no single failure delays a critical message by more than
// failover.Target. The time counts from when the message is due, or from the end of an outage.
func (h *runHistory) checkRecovery() (v violations) {
	for _, r := range h.requests {
		arrivals := h.deliveryTimesByID[r.id]
		if !r.kind.isCritical() || len(arrivals) == 0 {
			continue // checkDelivery reports a message that never arrived
		}
		start, limit := r.dueAt(), failover.Target
		if h.gracefulStops.anyContains(start) {
			limit = maxDelayInGracefulStop
		}
		outages := h.outages
		if r.unreplicated {
			outages = slices.Concat(outages, h.isolationsByNode[r.node])
		}
		for _, outage := range outages {
			if outage.start.Before(arrivals[0]) && outage.end.After(start) {
				start, limit = outage.end, failover.Target
			}
		}
		if delay := arrivals[0].Sub(start); delay > limit {
			v.add("%v waited %v, longer than %v", r, delay, limit)
		}
	}
	return v
}

// checkDeliveryWithSlowCommits makes the database slow for a while, under the running workload.
func (c *testCluster) checkDeliveryWithSlowCommits() {
	const syncTime, duration = 3 * time.Second, 30 * time.Second
	// A message may wait for a drain worker, for a connection, and for its own commit. Each of the
	// three takes up to two syncs.
	const maxDelay = 3*2*syncTime + time.Second

	start, endSlowness := time.Now(), c.postgres.SlowDownCommits(syncTime)
	time.Sleep(duration)
	if endSlowness() == 0 {
		c.t.Error("no commit was slow")
	}

	c.recorder.update(func(h *runHistory) {
		count := 0
		for _, r := range h.requests {
			if r.kind != kindCritical || !r.accepted() || r.dueAt().Before(start) ||
				time.Since(r.dueAt()) < maxDelay {
				continue
			}
			count++
			arrivals := h.deliveryTimesByID[r.id]
			if len(arrivals) == 0 || arrivals[0].Sub(r.dueAt()) > maxDelay {
				c.t.Errorf("%v was due at %v and arrived at %v, want within %v",
					r, r.dueAt(), arrivals, maxDelay)
			}
		}
		if count == 0 {
			c.t.Error("no critical message was due while the commits were slow")
		}
	})
}

// TestShortStallsCauseNoTakeover stalls the database and each node in turn, at different points
// between two heartbeats. It then makes every commit slower than the leases, during which messages
// must keep arriving. The control is a longer stall, which must cause a takeover.
func TestShortStallsCauseNoTakeover(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := startCluster(t, 1, defaultReplicas(t))
		queueOwners := func() (owners string) {
			conn, err := pgtest.Connect(t.Context(), t, c.postgres.URL())
			c.must("connect to the database", err)
			defer conn.Close(t.Context())
			c.must("read the queues", conn.QueryRow(t.Context(),
				"SELECT string_agg(queue || ':' || node, ' ' ORDER BY queue) FROM queues").Scan(&owners))
			return owners
		}
		stallNode := func(n uint16, d time.Duration) {
			c.network.Isolate(appliancetest.HostName(n))
			time.Sleep(d)
			c.network.Heal()
		}
		before := queueOwners()
		stopWorkload := c.startWorkload()
		for _, n := range allNodes {
			c.sleepRandomDuration(2*time.Second, 3*time.Second)
			stallNode(n, failover.MaxStall)
			c.sleepRandomDuration(2*time.Second, 3*time.Second)
			c.postgres.Pause()
			time.Sleep(failover.MaxStall)
			c.postgres.Resume()
		}
		time.Sleep(failover.Target)
		c.checkDeliveryWithSlowCommits()
		time.Sleep(failover.Target)
		stopWorkload()
		if after := queueOwners(); after != before {
			t.Errorf("the queues and their nodes changed from %q to %q", before, after)
		}
		for id, arrivals := range c.recorder.finalHistory().deliveryTimesByID {
			if len(arrivals) > 1 {
				t.Errorf("%s arrived %d times", id, len(arrivals))
			}
		}

		stallNode(1, failover.Target)
		if after := queueOwners(); after == before {
			t.Error("control: a long stall caused no takeover")
		}
	})
}
