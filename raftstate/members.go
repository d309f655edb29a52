package raftstate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"

	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
)

const (
	maxVoters   = 5  // further members have no vote
	closeBehind = 64 // how many entries a member may lack when it gets its vote

	transferPatient = 10 // how many heartbeats a new leader may take

	callMembers = "raft/members"
)

// Codes of a change of members that was refused.
const (
	CodeNoMember    = "not_found"   // the node is no member
	CodeBadMember   = "invalid"     // the change makes no sense
	CodeUnavailable = "unavailable" // nodes that it needs do not answer
	codeNotLeader   = "not_leader"  // the node that was asked does not lead
)

// change is a change of members, as nodes ask the leader for it.
type change struct {
	Op      string `json:"op"` // add, admit (a member that is empty), remove, or transfer (the leadership)
	Node    uint16 `json:"node,omitzero"`
	Address string `json:"address,omitzero"`
}

// Members are the nodes of the group, with their votes. Any node may ask for a change, and the
// leader makes it.
type Members struct {
	*replica
	peers     *peers
	state     *shared
	transfers atomic.Int32 // of the leadership, under way
}

// All lists the members, ascending by number.
func (m *Members) All() (list []roster.Member) {
	if !m.started.Load() {
		return nil
	}
	servers, leader, last := m.servers(), m.Leader(), m.raft.LastIndex()
	for _, node := range slices.Sorted(maps.Keys(servers)) {
		server := servers[node]
		seen, here := m.peers.get(node), node == m.cfg.NodeID
		if here {
			seen.Applied = m.raft.AppliedIndex()
		}
		if here && m.cfg.Note != nil {
			seen.Note = m.cfg.Note()
		}
		member := roster.Member{Node: node, Address: string(server.Address),
			Role:      strings.ToLower(server.Suffrage.String()),
			Reachable: here || m.peers.reaches(node), ClockAheadSeconds: seen.ahead.Seconds(), Summary: seen.Note}
		if member.Reachable {
			member.Lag = new(last - min(seen.Applied, last))
		}
		if node == leader {
			member.Role = "leader"
		}
		list = append(list, member)
	}
	return list
}

// AddMember makes a node a member. It gets a vote once it has caught up, unless there are five
// voters already. If the node is a member, only its address changes. The error is a *peernet.Error
// with one of the codes above, or one of a change of accounts.
func (m *Members) AddMember(ctx context.Context, node uint16, address string) error {
	if _, _, err := net.SplitHostPort(address); node == 0 || err != nil {
		return peernet.NewError(CodeBadMember, "write a node, 1 to 65535, and the address of its cluster port, host:port")
	}
	return m.change(ctx, change{Op: "add", Node: node, Address: address})
}

// RemoveMember removes a node from the group. The node stops serving until it is added again.
func (m *Members) RemoveMember(ctx context.Context, node uint16) error {
	return m.change(ctx, change{Op: "remove", Node: node})
}

// Transfer hands the leadership to another voter, or for 0 to the one that is most up to date. It
// returns when another node leads.
//
// It is for an operator who is about to stop the leader. After a transfer that fails, raft may
// refuse all changes until the process is restarted (hashicorp/raft issue 696). Group.lead notices
// that, and ends the process.
func (m *Members) Transfer(ctx context.Context, to uint16) error {
	before := m.Leader()
	if before != 0 && before == to {
		return nil
	}
	err := m.change(ctx, change{Op: "transfer", Node: to})
	if err != nil && peernet.CodeOf(err) != peernet.CodeInternal {
		return err
	}
	// Even if raft ran out of time for the transfer, the other node may still come to lead.
	ctx, cancel := context.WithTimeout(ctx, transferPatient*heartbeat)
	defer cancel()
	for {
		if l := m.Leader(); l != 0 && l != before {
			return nil
		}
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			err = cmp.Or(err, context.Cause(ctx))
			return fmt.Errorf("transfer leadership: %w: no other node leads yet: %w", ErrUnknownOutcome, err)
		}
	}
}

// change asks the leader for a change until it answers or time is up. Made twice, a change comes to
// the same as once.
func (m *Members) change(ctx context.Context, c change) error {
	if err := m.state.leaderless(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, err := json.Marshal(c)
	if err != nil {
		return fmt.Errorf("encode change of members: %w", err)
	}
	failed := ErrNotReady
	for {
		_, err := m.peers.askLeader(ctx, callMembers, body)
		if !errors.Is(err, errNoLead) {
			failed = ErrUnknownOutcome
		}
		switch code := peernet.CodeOf(err); {
		case err == nil:
			return nil
		case m.isClosed():
			return ErrClosed
		case !slices.Contains([]string{"", codeNotLeader, peernet.CodeUnknownRPC, peernet.CodeNoState}, code):
			return err
		}
		select {
		case <-time.After(retryPause):
		case <-ctx.Done():
			return fmt.Errorf("change members: %w: %w", failed, err)
		}
	}
}

// answer is the leader's side of change.
func (m *Members) answer(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
	var c change
	if err := json.Unmarshal(body, &c); err != nil {
		return nil, peernet.NewError(CodeBadMember, err.Error())
	}
	if !m.inOffice() || !m.state.ready.Load() { // the first leader writes the members down before it is ready
		return nil, peernet.NewError(codeNotLeader, "this node does not lead, or not yet")
	}
	var err error
	switch c.Op {
	case "add":
		err = m.add(ctx, c)
	case "admit":
		err = m.admit(ctx, c)
	case "remove":
		err = m.remove(ctx, c.Node)
	case "transfer":
		err = m.transfer(ctx, c.Node)
	default:
		err = peernet.NewError(CodeBadMember, "no such change: "+c.Op)
	}
	if errors.Is(err, raft.ErrNotLeader) {
		err = peernet.NewError(codeNotLeader, err.Error())
	}
	return nil, err
}

func (m *Members) add(ctx context.Context, c change) error {
	if m.cfg.Cluster.alone() {
		return peernet.NewError(CodeBadMember, "this appliance has no cluster port: set cluster.listen")
	}
	for other, s := range m.servers() {
		if other != c.Node && string(s.Address) == c.Address { // raft allows each address once
			return peernet.NewError(CodeBadMember, fmt.Sprintf("%s is node %d's address; if that node is gone for good, "+
				"run `forebay cluster remove %[2]d` first", c.Address, other))
		}
	}
	defer m.peers.pingNow()
	return m.await(ctx, func() error { // of a voter, this changes only the address
		return m.raft.AddNonvoter(serverID(c.Node), raft.ServerAddress(c.Address), 0, tryLimit).Error()
	})
}

func (m *Members) remove(ctx context.Context, node uint16) error {
	server, ok := m.servers()[node]
	if !ok {
		return peernet.NewError(CodeNoMember, fmt.Sprintf("node %d is not a member", node))
	}
	if server.Suffrage == raft.Voter {
		if voters, answer := m.votersWithout(ctx, node); 2*answer <= voters {
			return peernet.NewError(CodeUnavailable, fmt.Sprintf("without node %d, %d voters are left and %d of them answer: "+
				"no majority. First start the others, or remove those that are gone for good", node, voters, answer))
		}
	}
	return m.await(ctx, func() error { return m.raft.RemoveServer(server.ID, 0, tryLimit).Error() })
}

// votersWithout counts the voters other than node, and how many of them answer now. That a node has
// answered lately is not enough, as it may have died since: a change of members that no majority
// agrees to costs the group its leader.
func (m *Members) votersWithout(ctx context.Context, node uint16) (voters, answer int) {
	// Even if the caller has stopped waiting, the nodes get their time to answer: else they would
	// all seem to be away.
	m.peers.pingAll(context.WithoutCancel(ctx), m.peers.others(), pingTimeout)
	for _, n := range m.voters() {
		if n != node {
			voters++
		}
		if n != node && !m.peers.get(n).away() { // this node is never away
			answer++
		}
	}
	return voters, answer
}

// transfer hands the leadership only to a node that answers. With one that is away, raft would wait
// for a replication that deliver holds back, and a second transfer to it would wait for ever, while
// all changes are refused.
func (m *Members) transfer(ctx context.Context, to uint16) error {
	if len(m.voters()) < 2 {
		return peernet.NewError(CodeBadMember, "there is no other node that could lead")
	}
	if to == 0 {
		if to = m.furthest(); to == 0 {
			return peernet.NewError(CodeUnavailable, "no other node that could lead answers")
		}
	}
	server, ok := m.servers()[to]
	switch {
	case !ok || server.Suffrage != raft.Voter:
		return peernet.NewError(CodeNoMember, fmt.Sprintf("node %d is no member with a vote", to))
	case m.peers.isAway(to):
		return peernet.NewError(CodeUnavailable, fmt.Sprintf("node %d does not answer: it cannot lead", to))
	}
	m.transfers.Add(1)
	defer m.transfers.Add(-1)
	return m.await(ctx, func() error { return m.raft.LeadershipTransferToServer(server.ID, server.Address).Error() })
}

// furthest returns the other voter that has most of the log, of those that answer. 0 means that
// none does.
func (m *Members) furthest() (node uint16) {
	var last uint64
	for _, n := range m.voters() {
		if has := m.peers.get(n).Last; n != m.cfg.NodeID && !m.peers.isAway(n) && (node == 0 || has > last) {
			node, last = n, has
		}
	}
	return node
}

// handOver gives the leadership to another node. It must be the last thing that this one does: if
// the transfer fails, raft may refuse all commands for as long as the process lives (hashicorp/raft
// issue 696).
func (m *Members) handOver() {
	if !m.leads() || m.furthest() == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*heartbeat)
	defer cancel()
	if err := m.transfer(ctx, 0); err != nil {
		m.cfg.Logger.Info("raft: leadership was not handed over; the others will elect", "error", err)
	}
}

// tend has the leader make one change of members, if there is one to make: a node that has moved
// gets its new address, and one that has caught up its vote. more means that another change may
// soon be due.
func (m *Members) tend(ctx context.Context) (more bool) {
	ctx, cancel := context.WithTimeout(ctx, tryLimit)
	defer cancel()
	voters, last := len(m.voters()), m.raft.LastIndex()
	for node, s := range m.servers() {
		p := m.peers.get(node)
		if node == m.cfg.NodeID {
			p.address = m.cfg.Cluster.Advertise
		}
		address := cmp.Or(p.address, string(s.Address))
		comes := s.Suffrage != raft.Voter && voters < maxVoters && !p.away() && !p.at.IsZero()
		votes := comes && p.Leader == m.cfg.NodeID && p.Applied > 0 && p.Applied+closeBehind >= last
		more = more || comes
		if !votes && address == string(s.Address) {
			continue
		}
		add := m.raft.AddNonvoter
		if votes {
			add = m.raft.AddVoter
		}
		err := m.await(ctx, func() error { return add(serverID(node), raft.ServerAddress(address), 0, tryLimit).Error() })
		if err != nil {
			m.cfg.Logger.Warn("raft: a member could not be changed", "node", node, "address", address, "error", err)
			return false
		}
		m.cfg.Logger.Info("raft: a member has changed", "node", node, "address", address, "voter", votes)
		return true
	}
	return more
}

// answerJoin answers an empty node that asks to be let in. Any member passes that on to the leader.
func (m *Members) answerJoin(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var p ping
	if err := json.Unmarshal(body, &p); err != nil {
		return nil, peernet.NewError(CodeBadMember, err.Error())
	}
	switch {
	case m.Leader() != 0:
		if err := m.change(ctx, change{Op: "admit", Node: from, Address: p.Address}); err != nil {
			return nil, err
		}
	case !m.lastHolder():
		return nil, peernet.NewError(CodeUnavailable, "the group has no leader")
	}
	return []byte(m.disk.ClusterID), nil
}

// lastHolder reports whether all other members are empty and bring backups that are not newer than
// this node's state. This node needs one of their votes to lead, and without a leader nobody can
// let them in: so it lets them in itself.
func (m *Members) lastHolder() bool {
	return !slices.ContainsFunc(m.peers.others(), func(node uint16) bool {
		has, empty := m.peers.get(node).brings()
		return !empty || has.Index == 0 || has.Index > m.raft.LastIndex()
	})
}

// admit has the leader let in a member that is empty. The node does not remember its votes, so it
// has none until it has caught up. Raft makes the change only if the members are still those by
// which it was decided: a change that comes late must not take the vote from a node that has a
// state again.
func (m *Members) admit(ctx context.Context, c change) error {
	members := m.raft.GetConfiguration()
	if err := members.Error(); err != nil {
		return err
	}
	id, index := serverID(c.Node), members.Index()
	server, ok := m.servers()[c.Node]
	if !ok {
		return peernet.NewError(CodeNoMember, fmt.Sprintf("node %d is not a member of the group: "+
			"`forebay cluster add %[1]d %s`, on a node that is", c.Node, c.Address))
	}
	// What the node has said before it lost its state does not count any more.
	m.peers.note(c.Node, func(seen *peer) { *seen = peer{err: &peernet.Error{Code: peernet.CodeNoState}} })
	defer m.peers.pingNow()
	return m.await(ctx, func() error {
		if server.Suffrage == raft.Voter {
			return m.raft.DemoteVoter(id, index, tryLimit).Error()
		}
		// This changes nothing, but only a leader can have it agreed upon.
		return m.raft.AddNonvoter(id, raft.ServerAddress(c.Address), index, tryLimit).Error()
	})
}
