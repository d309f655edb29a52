// Package simulation runs whole nodes through random workloads and faults on virtual time, records
// everything in a history, and checks that history against the documentation's promises.
//
// A cluster has three nodes, a real PostgreSQL server and the default production timings. One
// infrastructure fault at a time is injected (faults_test.go), each followed by recovery. There are
// two workloads.
//
// The fixed workload (workload_test.go) checks the four guarantees: durability, rate limits,
// delivery, tenant isolation (checker_test.go). Several accounts submit messages continuously, one
// account exceeds its plan, another account's receiver keeps failing, and the WhatsApp provider has
// outages.
//
// A swarm mixes the features, on a cluster or on one node with the embedded store:
//
//	swarm_plan_test.go        the limits, each account's features, and the messages
//	swarm_operations_test.go  what applications, people and operators do
//	swarm_vendors_test.go     the stand-ins for providers and receivers; the relay is in swarm_relay_test.go
//	swarm_history_test.go     what all of them have observed
//	swarm_rules_test.go       each promise with its check and its control, and the known exceptions
//	swarm_checker_test.go     what the checks in swarm_*_checks_test.go have in common
//	swarm_waits_test.go       when messages have waited, and the reasons that the manual accepts
//
// A swarm ends with healing: the faults end, the stand-ins accept everything, and whatever is
// pending must arrive. Half of the messages have a TTL that outlasts the run.
//
// The seed determines the workload, and the faults with their order, targets and durations. The Go
// scheduler and Raft's election timers are not seeded, so reproducing a failure that depends on a
// race may take several runs with its seed.
//
// Faults that need a real kernel, such as packet loss, a frozen process or a stalled disk, are in
// the system tests of the parent package.
package simulation

import (
	"fmt"
	"maps"
	"runtime/debug"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/failover"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(300) // trades memory for CPU time, also in the tiers that do not set GOGC
	m.Run()
}

// TestClusterSimulation runs the simulation with a few fixed seeds. Together, these runs inject
// each of the common faults once. The build tag "system" adds the rare faults, and the build tag
// "soak" runs all faults with random seeds.
func TestClusterSimulation(t *testing.T) {
	const seedCount = 3
	for seed := range uint64(seedCount) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			t.Parallel()
			var faults []fault
			for i := int(seed); i < len(commonFaults); i += seedCount {
				faults = append(faults, commonFaults[i])
			}
			simulate(t, seed, faults)
		})
	}
}

// simulate injects the faults in random order, and fails the test if a guarantee was violated.
func simulate(t *testing.T, seed uint64, faults []fault) {
	sim.Run(t, func(t *testing.T) {
		c := startCluster(t, seed, defaultReplicas(t))
		h := c.run(faults)
		t.Logf("seed %d: %s; %s", seed, h.summary(), h.cancellationSummary())
		for _, violation := range h.findViolations() {
			t.Errorf("seed %d: %s", seed, violation)
		}
		c.checkNodesAgree()
		if !t.Failed() {
			checkViolationsAreDetected(t, h)
		}
	})
}

// checkViolationsAreDetected tests the checker itself. It takes the history of a run without
// violations and falsifies that history in one way at a time. The checker must report a violation
// for each falsified history.
func checkViolationsAreDetected(t *testing.T, validHistory *runHistory) {
	t.Helper()
	// firstAcceptedRequest returns the first message of that kind that was accepted in a fault-free
	// period.
	firstAcceptedRequest := func(h *runHistory, kind messageKind) *submissionRecord {
		for i, r := range h.requests {
			if r.kind == kind && r.accepted() && h.faultFreePeriods.anyContains(r.sentAt) {
				return &h.requests[i]
			}
		}
		t.Fatalf("no %s was accepted in a fault-free period", kind)
		return nil
	}
	for want, falsifyHistory := range map[string]func(h *runHistory){
		"is not in the database": func(h *runHistory) { delete(h.rows, firstAcceptedRequest(h, kindWebhook).id) },
		"has another client_ref": func(h *runHistory) { firstAcceptedRequest(h, kindWebhook).clientRef = "other" },
		"was rejected but stored": func(h *runHistory) {
			r := firstAcceptedRequest(h, kindWebhook)
			r.status, r.id = 503, ""
		},
		"had no replica": func(h *runHistory) { firstAcceptedRequest(h, kindWebhook).unreplicated = true },
		"verification":   func(h *runHistory) { h.reportedMissingSeqCount = 1 },
		"exceeded its plan": func(h *runHistory) {
			h.requests = append(h.requests,
				slices.Repeat([]submissionRecord{*firstAcceptedRequest(h, kindFromOverLimitAccount)},
					overLimitAccountBurst)...)
		},
		"never arrived": func(h *runHistory) {
			delete(h.deliveryTimesByID, firstAcceptedRequest(h, kindWebhookToFailingReceiver).id)
		},
		"arrived 2 times": func(h *runHistory) {
			id := firstAcceptedRequest(h, kindWhatsApp).id
			h.deliveryTimesByID[id] = []time.Time{sim.StartTime, sim.StartTime}
			h.failovers = nil
		},
		"was canceled": func(h *runHistory) {
			firstAcceptedRequest(h, kindWebhook).canceled = true
		},
		"canceled without maybe_sent at":       falsifyCancellation,
		"is in the database after its erasure": falsifyErasedRows,
		"was sent after its erasure":           falsifyErasedRequests,
		"was rate limited":                     func(h *runHistory) { firstAcceptedRequest(h, kindEvent).status = 429 },
		"longer than 10s": func(h *runHistory) {
			r := firstAcceptedRequest(h, kindCritical)
			h.deliveryTimesByID[r.id] = []time.Time{r.dueAt().Add(failover.Target + time.Millisecond)}
			h.outages = nil
		},
		"longer than 2s": func(h *runHistory) {
			r := firstAcceptedRequest(h, kindCritical)
			h.deliveryTimesByID[r.id] = []time.Time{r.dueAt().Add(maxDelayInGracefulStop + time.Millisecond)}
			h.outages, h.gracefulStops = nil, periods{{start: r.sentAt}}
		},
		"arrived late": func(h *runHistory) {
			r := firstAcceptedRequest(h, kindWebhook)
			h.deliveryTimesByID[r.id] = []time.Time{r.sentAt.Add(2 * maxDelayWithoutFaults)}
		},
	} {
		h := *validHistory
		h.requests, h.rows, h.deliveryTimesByID = slices.Clone(h.requests), maps.Clone(h.rows),
			maps.Clone(h.deliveryTimesByID)
		falsifyHistory(&h)
		if got := strings.Join(h.findViolations(), "\n"); !strings.Contains(got, want) {
			t.Errorf("control: the checker did not report %q, but %q", want, got)
		}
	}
}
