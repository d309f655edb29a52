// Package roster defines the types that describe a cluster and its members. Package raftstate fills
// them in, and the status API and the CLI show them to operators.
package roster

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/wal/compat"
)

// Status is one node's view of the cluster.
type Status struct {
	Ready bool `json:"-"` // whether this node is ready to serve requests
	// Role is leader, follower, candidate, shutdown, or "empty" if the node is in no cluster yet.
	Role         string   `json:"role"`
	Term         uint64   `json:"term"`
	Leader       uint16   `json:"leader"` // 0 if this node knows no leader
	AppliedIndex uint64   `json:"-"`      // the last Raft log entry that this node has applied
	Members      []Member `json:"members"`
	// WaitingFor explains what this node is waiting for, for example while it has not joined a
	// cluster or cannot reach a leader.
	WaitingFor string `json:"waiting_for,omitzero"`
	// IsNonMember means that this node was removed from the cluster or has not been added yet. Such
	// a node rejects submissions.
	IsNonMember bool `json:"not_member,omitzero"`
	// CertExpiresAt is when this node's cluster certificate expires.
	CertExpiresAt time.Time `json:"certificate_expires_at,omitzero"`
	// CAExpiresAt is when the CA that signed this node's cluster certificate expires.
	CAExpiresAt time.Time `json:"ca_expires_at,omitzero"`
	StateSize   StateSize `json:"state"`
	// FormatVersion is the cluster's format version. It is 0 on an empty or incompatible node.
	FormatVersion compat.Version `json:"format_version"`
	// FinalizableVersion is the format version to which an upgrade can be finalized now, or 0.
	FinalizableVersion compat.Version `json:"finalizable_format_version,omitzero"`
	// Incompatibility says why this node cannot run at the cluster's format version, and what to
	// do. Such a node rejects submissions.
	Incompatibility string `json:"incompatible,omitzero"`
}

// HasLeader reports whether this node has a leader that responds.
func (s *Status) HasLeader() bool { return s.Leader != 0 && s.WaitingFor == "" }

// UpgradeTarget returns the newest format version that a compatible member supports, or 0 if the
// cluster already has that version.
func (s *Status) UpgradeTarget() (target compat.Version) {
	for _, m := range s.Members {
		// After an interrupted finalization, a reachable member may support only the new version.
		r := m.FormatVersions
		if (m.Reachable || r.Contains(s.FormatVersion)) && r.Newest > s.FormatVersion {
			target = max(target, r.Newest)
		}
	}
	return target
}

// StateSize is the memory that is charged for the replicated state, and the cluster's limit.
type StateSize struct {
	Bytes      int64 `json:"bytes"`
	LimitBytes int64 `json:"limit_bytes"` // 0 means no limit
}

// Member is the status of one member of the cluster.
type Member struct {
	Node      uint16 `json:"node"`
	Address   string `json:"address"`
	Role      string `json:"role"`      // leader, voter or nonvoter
	Reachable bool   `json:"reachable"` // the member has responded to a recent ping
	// RaftLogLag is how many Raft log entries the member has yet to apply, not counting those of the
	// last second for another node. It is nil if the member is unreachable.
	RaftLogLag *uint64 `json:"lag,omitzero"`
	// ClockAheadSeconds is a lower bound on how far the member's clock is ahead of this node's
	// clock. A negative value means that the member's clock is behind.
	ClockAheadSeconds float64 `json:"clock_ahead_seconds,omitzero"`
	// Summary is the status that the member last reported.
	Summary *NodeSummary `json:"summary,omitzero"`
	// Queues are the member's non-empty delivery queues in the database.
	Queues []DeliveryQueue `json:"queues,omitzero"`
	// Release and FormatVersions describe the member's binary, as the member last reported it.
	Release        string       `json:"version,omitzero"`
	FormatVersions compat.Range `json:"format_versions,omitzero"`
	// Incompatibility says why the member cannot run at the cluster's format version, and what to
	// do. Such a member is running, but does not count as reachable.
	Incompatibility string `json:"incompatible,omitzero"`
	// LaggingSince is set if the member is reachable, but has failed for at least a minute to apply
	// the entries that this node had applied at that time. LagCause is the cause, if known.
	LaggingSince time.Time `json:"lagging_since,omitzero"`
	LagCause     string    `json:"lag_cause,omitzero"`
}

// Lister lists the cluster's members.
type Lister interface {
	List() []Member
}

// BlocksUpgradeTo reports whether the member is down, or too old for format version v.
func (m *Member) BlocksUpgradeTo(v compat.Version) bool {
	return (!m.Reachable && m.Incompatibility == "") || m.FormatVersions.Newest < v
}

// NodeSummary is the status that each node reports to its peers in ping responses.
type NodeSummary struct {
	ForebayVersion string  `json:"version"`
	UptimeSeconds  float64 `json:"uptime_seconds"`
	Health         string  `json:"health"`  // ready, degraded or unready
	AcceptRate     float64 `json:"rate"`    // recent rate of accepted messages, per second
	Backlog        uint64  `json:"backlog"` // messages in the WAL, not yet drained
	// The node that holds this node's WAL replica, or 0.
	ReplicaNode uint16 `json:"replicated_to,omitzero"`
	UnsentCount uint64 `json:"unsent"` // pending deliveries, due now or later
	AlertCount  int    `json:"alerts"` // firing alerts
	// Incidents lets the nodes agree on which of them notifies operators.
	Incidents []Incident `json:"incidents,omitempty"`
	HasLeader bool       `json:"has_leader,omitzero"` // see Status.HasLeader
	// StoreHealthy reports whether the node can use its store, which is PostgreSQL or the embedded
	// store.
	StoreHealthy bool `json:"store_up"`
	// Deliveries is exchanged between nodes. Operators see only the sum for the cluster.
	Deliveries DeliveryReport `json:"deliveries,omitzero"`
}

// Incident identifies an alert whose problem a node has, or has just had.
type Incident struct {
	Name    string `json:"name"`
	Subject string `json:"subject,omitzero"`
	// SentSeverity is the severity with which the node has notified operators, or "" if it has not.
	SentSeverity string `json:"sent,omitzero"`
	// HasEnded means that the node only waits for its peers before it resolves the alert.
	HasEnded bool `json:"ended,omitzero"`
}

// DeliveryQueue describes one of a member's delivery queues.
type DeliveryQueue struct {
	// Owner is the node that sends the queue's deliveries. After a takeover, it is not the node
	// that created the queue.
	Owner uint16 `json:"owner"`
	// PendingCount is the number of pending messages.
	PendingCount uint64 `json:"waiting"`
}

// DescribeQueues describes the member's delivery queues for operators. For each queue, the text
// gives the number of pending messages. If another node has taken over the queue, the text also
// names that node.
func (m *Member) DescribeQueues() string {
	var parts []string
	for _, q := range m.Queues {
		text := strconv.FormatUint(q.PendingCount, 10)
		if q.Owner != m.Node {
			text += fmt.Sprintf(" taken over by node %d", q.Owner)
		}
		parts = append(parts, text)
	}
	return strings.Join(parts, ", ")
}

// DescribePendingMessages explains to operators what happens to the unsent messages of an
// unreachable member. It returns "" if the member has none.
func (m *Member) DescribePendingMessages() string {
	var parts []string
	if len(m.Queues) > 0 {
		parts = append(parts, "Messages that it had not sent yet: "+m.DescribeQueues()+".")
	}
	if slices.ContainsFunc(m.Queues, func(q DeliveryQueue) bool { return q.Owner == m.Node }) {
		parts = append(parts, "Another node will take them over within a minute.")
	}
	if s := m.Summary; s != nil && s.Backlog > 0 && s.ReplicaNode != 0 {
		parts = append(parts, fmt.Sprintf("Its WAL held %d more messages. Node %d has replicas "+
			"of them and will store them within two minutes.",
			s.Backlog, s.ReplicaNode))
	} else if s != nil && s.Backlog > 0 {
		parts = append(parts, fmt.Sprintf("Its WAL held %d more messages, which may exist only "+
			"on its disk.", s.Backlog))
	}
	return strings.Join(parts, " ")
}

// DescribeRemoval says how many messages may be lost if the member is removed from the cluster. The
// result is "" if all of the member's pending messages are in the database or in a replica of the
// member's WAL.
func (m *Member) DescribeRemoval() string {
	s := m.Summary
	if s == nil {
		return fmt.Sprintf("Node %d has not reported its status to this node. Messages that "+
			"exist only on its disk cannot be counted, and are lost with that disk.", m.Node)
	}
	// An unreachable member may have accepted more messages since its last report.
	if s.ReplicaNode != 0 || (m.Reachable && s.Backlog == 0) {
		return ""
	}
	return fmt.Sprintf("At its last report, node %d had %d pending messages that exist only on "+
		"its disk. Those messages, and any that the node has accepted since, are lost unless "+
		"the node keeps running until it has none left.", m.Node, s.Backlog)
}

// RecoverySteps returns an operator's options for dealing with an unreachable member. hasLeader
// says whether the cluster currently has a leader.
func (m *Member) RecoverySteps(hasLeader bool) []string {
	removeStep := fmt.Sprintf("If you do not plan to replace it, run `forebay cluster remove "+
		"%d`. Nothing else is needed.", m.Node)
	if !hasLeader {
		removeStep = "It can be removed once the cluster has a leader again."
	}
	return []string{
		"If its machine still exists, start the node (`sudo systemctl start forebay`) or repair " +
			"the network. The node catches up automatically.",
		fmt.Sprintf("If the machine or its disk is lost, set up a new one with `node: %d` and an "+
			"empty data directory. It joins the cluster automatically.", m.Node),
		removeStep,
	}
}
