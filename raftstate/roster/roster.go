// Package roster describes the nodes that share accounts, limits and breakers: as raftstate knows
// them, and as operators see them.
package roster

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// Status says how the group of nodes is doing, as one of them sees it.
type Status struct {
	Ready         bool      `json:"-"`    // this node serves
	Role          string    `json:"role"` // leader, follower, candidate, shutdown, or empty: it is in no group yet
	Term          uint64    `json:"term"`
	Leader        uint16    `json:"leader"` // 0 if this node knows of none
	AppliedIndex  uint64    `json:"-"`      // index of the last entry that this node has applied
	Members       []Member  `json:"members"`
	WaitingFor    string    `json:"waiting_for,omitzero"`            // for what this node waits: a group, or a leader that answers
	NotMember     bool      `json:"not_member,omitzero"`             // this node is not a member, or not yet, and refuses submissions
	CertExpiresAt time.Time `json:"certificate_expires_at,omitzero"` // when the first certificate of this node expires
	CAExpiresAt   time.Time `json:"ca_expires_at,omitzero"`          // when the authority expires that the nodes trust
}

// Member is a node of the group.
type Member struct {
	Node              uint16   `json:"node"`
	Address           string   `json:"address"`
	Role              string   `json:"role"`                         // leader, voter, or nonvoter: it has no vote, or not yet
	Reachable         bool     `json:"reachable"`                    // it has answered within the last heartbeats
	Lag               *uint64  `json:"lag,omitzero"`                 // entries of the log that it lacks, if it answers
	ClockAheadSeconds float64  `json:"clock_ahead_seconds,omitzero"` // at least so much; negative means behind
	Summary           *Summary `json:"summary,omitzero"`             // what it has said of itself last
	Queues            []Queue  `json:"queues,omitzero"`              // that it has in the common store and in which messages wait
}

// Summary is what each node tells the others of itself.
type Summary struct {
	Version       string  `json:"version"`
	UptimeSeconds float64 `json:"uptime_seconds"`
	Health        string  `json:"health"`                 // ready, degraded or unready
	AcceptRate    float64 `json:"rate"`                   // accepted messages a second, lately
	Backlog       uint64  `json:"backlog"`                // messages in its log
	ReplicaNode   uint16  `json:"replicated_to,omitzero"` // another node that has copies of these
	Unsent        uint64  `json:"unsent"`                 // messages that it still has to send, now or later
	Alerts        int     `json:"alerts"`                 // that are more than a notice
	StoreHealthy  bool    `json:"store_up"`               // it reaches the database, or has a store of its own that works
}

// Queue says how many of a node's messages wait, and which node sends them.
type Queue struct {
	Owner   uint16 `json:"owner"` // another node, if that has taken the queue over
	Waiting uint64 `json:"waiting"`
}

func (m *Member) DescribeQueues() string {
	var parts []string
	for _, q := range m.Queues {
		text := strconv.FormatUint(q.Waiting, 10)
		if q.Owner != m.Node {
			text += fmt.Sprintf(" taken over by node %d", q.Owner)
		}
		parts = append(parts, text)
	}
	return strings.Join(parts, ", ")
}

func (m *Member) DescribePendingMessages() string {
	var parts []string
	if len(m.Queues) > 0 {
		parts = append(parts, "Messages that it still had to send: "+m.DescribeQueues()+".")
	}
	if slices.ContainsFunc(m.Queues, func(q Queue) bool { return q.Owner == m.Node }) {
		parts = append(parts, "Another node takes them over within a minute.")
	}
	if s := m.Summary; s != nil && s.Backlog > 0 && s.ReplicaNode != 0 {
		parts = append(parts, fmt.Sprintf("Its log had %d more. Node %d has copies of them, and stores them within two minutes.",
			s.Backlog, s.ReplicaNode))
	} else if s != nil && s.Backlog > 0 {
		parts = append(parts, fmt.Sprintf("Its log had %d more, which may be only on its disk.", s.Backlog))
	}
	return strings.Join(parts, " ")
}

// RecoverySteps says what to do about a node that does not answer. led means that the cluster has a leader.
func (m *Member) RecoverySteps(hasLeader bool) []string {
	removeStep := fmt.Sprintf("If it is not to be replaced: `forebay cluster remove %d`. Nothing else is needed.", m.Node)
	if !hasLeader {
		removeStep = "It can be removed once the cluster has a leader again."
	}
	return []string{
		"If its machine is there, start it (`sudo systemctl start forebay`) or repair the network. It catches up by itself.",
		fmt.Sprintf("If the machine or its disk is lost, set up another one with `node: %d` and an empty data directory. "+
			"It joins by itself.", m.Node),
		removeStep,
	}
}
