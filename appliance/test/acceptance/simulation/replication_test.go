package simulation

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// defaultReplicas returns the default of the setting buffer.replicas.
func defaultReplicas(t *testing.T) int {
	return appliancetest.DefaultConfig(t.TempDir()).Buffer.Replicas
}

// checkReplication checks that the database has every message that a node acknowledged before the
// node lost its disk. A response that reports a single replica excuses the loss (see
// mustNotBeLost), so checkReplication also checks that a healthy cluster sends no such response.
func (h *runHistory) checkReplication() (v violations) {
	for _, r := range h.requests {
		_, stored := h.rows[r.id]
		switch {
		case r.unreplicated && h.faultFreePeriods.anyContains(r.sentAt):
			v.add("%v had no replica although the cluster was healthy", r)
		case h.mustNotBeLost(r) && !stored && r.sentAt.Before(h.diskLostAt[r.node]):
			v.add("%v was lost with the node's disk", r)
		}
	}
	return v
}

// TestLostDiskLosesNoAcknowledgedMessage erases a node's disk during a database outage. With the
// default settings, no message may be lost. The run with a single replica is the control, in which
// the checker must report the loss.
func TestLostDiskLosesNoAcknowledgedMessage(t *testing.T) {
	testenv.SkipIfShort(t)
	for replicas, wantLoss := range map[int]bool{defaultReplicas(t): false, 1: true} {
		t.Run(fmt.Sprint("replicas=", replicas), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				c := startCluster(t, 1, replicas)
				stopWorkload := c.startWorkload()
				c.runWithoutFaults()
				c.postgres.Kill()
				time.Sleep(5 * time.Second)
				c.killAndEraseDisk(1)
				stopWorkload()
				c.postgres.Start()
				c.StartWithoutWaiting(1)
				c.awaitHealthy()
				if !wantLoss {
					c.awaitStored()
				}
				h := c.finishHistory()
				for _, r := range h.requests {
					if r.unreplicated {
						t.Errorf("%v had no replica although a follower was reachable", r)
					}
				}
				violations := strings.Join(h.checkReplication(), "\n")
				if strings.Contains(violations, "lost with the node's disk") != wantLoss {
					t.Errorf("got violations %q, want a loss: %v", violations, wantLoss)
				}
			})
		})
	}
}
