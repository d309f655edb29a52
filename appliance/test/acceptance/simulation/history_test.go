package simulation

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
)

// runHistory records three things about a simulation run: what clients and receivers observed, the
// periods during which an injected fault weakened Forebay's guarantees, and the final contents of
// the database.
type runHistory struct {
	requests             []submissionRecord
	deliveryTimesByID    map[string][]time.Time // times at which a receiver accepted each message, by message ID
	injectedFailureCount int                    // requests that a receiver failed on purpose

	cancellations []cancellationRecord // see cancellation_test.go
	// See erasure_test.go for these three fields.
	erasures            []erasureRecord
	requestsAboutErased []receivedRequest
	rowsAboutErased     []string

	swarm swarmHistory // empty under the fixed workload

	faults           periods     // from the injection of each fault until the cluster was healthy again
	healedAt         []time.Time // when each network partition ended
	faultFreePeriods periods     // when the cluster was healthy and had no backlog
	// requiredUptimeByNode holds the periods in which each node was required to accept messages
	// despite a fault elsewhere.
	requiredUptimeByNode  map[uint16]periods
	noQuorumPeriodsByNode map[uint16]periods // when each node may have been cut off from the majority
	// diskLostAt maps a node ID to the last time that the node lost its disk without first draining
	// its WAL.
	diskLostAt map[uint16]time.Time
	nodeLostAt time.Time // when a node failed that never returned; zero if none did
	// Periods during which the database committed data that a failover or a restore then lost.
	failovers periods
	// databasePartitions are the periods in which one node could reach the others, but not the database.
	databasePartitions periods
	// peerPartitions are the periods in which one node could reach the database, but not the others.
	peerPartitions periods
	// memberRemovals are the periods in which a running node was not a member of the cluster.
	memberRemovals periods
	// databaseCrashes are the periods in which the database was down, and nothing else had failed.
	databaseCrashes periods
	// See recovery_test.go for these three fields.
	outages, gracefulStops periods
	isolationsByNode       [4]periods

	rows                    map[string]appliancetest.Row // keyed by message ID
	reportedMissingSeqCount uint64                       // number of missing sequence numbers that the nodes reported
}

// submissionRecord is a submitted message and the response to it.
type submissionRecord struct {
	kind                messageKind
	account, clientRef  string
	node                uint16
	sentAt, respondedAt time.Time
	sendAt              time.Time // zero unless the message is scheduled

	status       int    // 0 if there was no response
	code         string // problem code of a rejection
	id           string // ID of an accepted message
	unreplicated bool   // according to the response, only one node has the message
	canceled     bool   // a later cancellation request succeeded
}

func (r submissionRecord) accepted() bool { return r.status == http.StatusAccepted }

// dueAt returns when the message could first be sent.
func (r submissionRecord) dueAt() time.Time {
	if r.sendAt.After(r.respondedAt) {
		return r.sendAt
	}
	return r.respondedAt
}

func (r submissionRecord) String() string {
	return fmt.Sprintf("%q %s (node %d, %s, status %d %s)",
		r.clientRef, r.id, r.node, r.sentAt.UTC().Format("15:04:05.000"), r.status, r.code)
}

// mustNotBeLost reports whether losing the submitted message would be a bug. Every accepted message
// must survive, with one documented exception. A message may be lost if the response marked it as
// unreplicated and the accepting node later lost its disk.
func (h *runHistory) mustNotBeLost(r submissionRecord) bool {
	return r.accepted() && !(r.unreplicated && r.sentAt.Before(h.diskLostAt[r.node]))
}

func (h *runHistory) summary() string {
	countsByResponse, duplicates := map[string]int{}, 0
	for _, r := range h.requests {
		countsByResponse[fmt.Sprint(r.status, r.code)]++
	}
	for _, arrivalTimes := range h.deliveryTimesByID {
		duplicates += len(arrivalTimes) - 1
	}
	return fmt.Sprintf("%v of virtual time; responses %v; %d arrived, %d duplicates, %d failed attempts",
		time.Since(sim.StartTime).Round(time.Second), countsByResponse, len(h.deliveryTimesByID), duplicates,
		h.injectedFailureCount)
}

// period is a span of time. end is zero while the period is ongoing.
type period struct{ start, end time.Time }

// since returns the period from start until now.
func since(start time.Time) period { return period{start, time.Now()} }

func (p period) overlaps(other period) bool {
	return !p.start.After(other.end) && !other.start.After(p.end)
}

func (p period) duration() time.Duration { return p.end.Sub(p.start) }

func (p period) extendedBy(d time.Duration) period { return period{p.start, p.end.Add(d)} }

type periods []period

func (ps periods) sorted() periods {
	return slices.SortedFunc(slices.Values(ps), func(a, b period) int { return a.start.Compare(b.start) })
}

// merged returns periods that cover the same time, are in order, and do not overlap.
func (ps periods) merged() (result periods) {
	for _, p := range ps.sorted() {
		if last := len(result) - 1; last >= 0 && result[last].overlaps(p) {
			result[last].end = latest(result[last].end, p.end)
		} else {
			result = append(result, p)
		}
	}
	return result
}

// longestGapIn returns the longest part of whole that none of the periods covers.
func (ps periods) longestGapIn(whole period) (longest period) {
	covered := append(periods(filter(ps, whole.overlaps)), period{whole.end, whole.end})

	start := whole.start
	for _, p := range covered.merged() {
		if gap := (period{start, p.start}); gap.duration() > longest.duration() {
			longest = gap
		}
		start = p.end
	}
	return longest
}

func (ps periods) anyContains(t time.Time) bool { return ps.anyOverlaps(t, t) }

func (ps periods) anyOverlaps(start, end time.Time) bool {
	return slices.ContainsFunc(ps, func(p period) bool {
		return !end.Before(p.start) && (p.end.IsZero() || start.Before(p.end))
	})
}

// historyRecorder protects a history with a mutex while the test is adding to the history.
type historyRecorder struct {
	mu      sync.Mutex
	history runHistory
}

func newHistoryRecorder() *historyRecorder {
	return &historyRecorder{history: runHistory{
		deliveryTimesByID:     map[string][]time.Time{},
		requiredUptimeByNode:  map[uint16]periods{},
		noQuorumPeriodsByNode: map[uint16]periods{},
		diskLostAt:            map[uint16]time.Time{},
		swarm:                 newSwarmHistory(),
	}}
}

func (r *historyRecorder) update(change func(h *runHistory)) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change(&r.history)
}

// recordQuorumLost records that a fault has cut the given nodes off from the majority. They count
// as cut off until recordQuorumRestored is called.
func (r *historyRecorder) recordQuorumLost(nodes ...uint16) {
	r.update(func(h *runHistory) {
		for _, n := range nodes {
			h.noQuorumPeriodsByNode[n] = append(h.noQuorumPeriodsByNode[n], period{start: time.Now()})
		}
	})
}

func (r *historyRecorder) recordQuorumRestored() {
	r.update(func(h *runHistory) {
		for _, ps := range h.noQuorumPeriodsByNode {
			for i := range ps {
				if ps[i].end.IsZero() {
					ps[i].end = time.Now()
				}
			}
		}
	})
}

// finalHistory returns a copy of the history. Messages that arrive later do not change the copy.
// Call finalHistory after stopping the workload.
func (r *historyRecorder) finalHistory() *runHistory {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.history
	h.deliveryTimesByID = maps.Clone(h.deliveryTimesByID)
	h.cancellations = slices.Clone(h.cancellations)
	return &h
}
