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
	maxVoters       = 5  // further members have no vote
	maxPromotionLag = 64 // how many entries a member may lack when it gets its vote

	transferTimeoutHeartbeats = 10 // how many heartbeats a new leader may take

	rpcMembershipChange = "raft/members"
)

// Codes of a change of members that was refused.
const (
	CodeNotMember     = "not_found"   // the node is no member
	CodeInvalidChange = "invalid"     // the change makes no sense
	CodeUnavailable   = "unavailable" // nodes that it needs do not answer
	codeNotLeader     = "not_leader"  // the node that was asked does not lead
)

// membershipChange is a change of members, as nodes ask the leader for it.
type membershipChange struct {
	Op      string `json:"op"` // add, admit (a member that is empty), remove, or transfer (the leadership)
	Node    uint16 `json:"node,omitzero"`
	Address string `json:"address,omitzero"`
}

// Members are the nodes of the group, with their votes. Any node may ask for a change, and the
// leader makes it.
type Members struct {
	*raftServer
	peers             *peerSet
	state             *replicatedState
	transfersInFlight atomic.Int32 // of the leadership, under way
}

// List lists the members, ascending by number.
func (m *Members) List() (list []roster.Member) {
	if !m.started.Load() {
		return nil
	}
	servers, leader, last := m.servers(), m.Leader(), m.raft.LastIndex()
	for _, node := range slices.Sorted(maps.Keys(servers)) {
		server := servers[node]
		info, isSelf := m.peers.get(node), node == m.cfg.NodeID
		if isSelf {
			info.AppliedIndex = m.raft.AppliedIndex()
		}
		if isSelf && m.cfg.Summary != nil {
			info.Summary = m.cfg.Summary()
		}
		member := roster.Member{Node: node, Address: string(server.Address),
			Role:      strings.ToLower(server.Suffrage.String()),
			Reachable: isSelf || m.peers.respondedRecently(node), ClockAheadSeconds: info.clockOffset.Seconds(), Summary: info.Summary}
		if member.Reachable {
			member.Lag = new(last - min(info.AppliedIndex, last))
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
		return peernet.NewError(CodeInvalidChange, "write a node, 1 to 65535, and the address of its cluster port, host:port")
	}
	return m.requestChange(ctx, membershipChange{Op: "add", Node: node, Address: address})
}

// RemoveMember removes a node from the group. The node stops serving until it is added again.
func (m *Members) RemoveMember(ctx context.Context, node uint16) error {
	return m.requestChange(ctx, membershipChange{Op: "remove", Node: node})
}

// TransferLeadership hands the leadership to another voter, or for 0 to the one that is most up to date. It
// returns when another node leads.
//
// It is for an operator who is about to stop the leader. After a transfer that fails, raft may
// refuse all changes until the process is restarted (hashicorp/raft issue 696). Group.lead notices
// that, and ends the process.
func (m *Members) TransferLeadership(ctx context.Context, to uint16) error {
	oldLeader := m.Leader()
	if oldLeader != 0 && oldLeader == to {
		return nil
	}
	err := m.requestChange(ctx, membershipChange{Op: "transfer", Node: to})
	if err != nil && peernet.CodeOf(err) != peernet.CodeInternal {
		return err
	}
	// Even if raft ran out of time for the transfer, the other node may still come to lead.
	ctx, cancel := context.WithTimeout(ctx, transferTimeoutHeartbeats*heartbeatTimeout)
	defer cancel()
	for {
		if leader := m.Leader(); leader != 0 && leader != oldLeader {
			return nil
		}
		select {
		case <-time.After(retryInterval):
		case <-ctx.Done():
			err = cmp.Or(err, context.Cause(ctx))
			return fmt.Errorf("transfer leadership: %w: no other node leads yet: %w", ErrUnknownOutcome, err)
		}
	}
}

// requestChange asks the leader for a change until it answers or time is up. Made twice, a change comes to
// the same as once.
func (m *Members) requestChange(ctx context.Context, c membershipChange) error {
	if err := m.state.checkHasLeader(); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, err := json.Marshal(c)
	if err != nil {
		return fmt.Errorf("encode change of members: %w", err)
	}
	failure := ErrNotReady
	for {
		_, err := m.peers.callLeader(ctx, rpcMembershipChange, body)
		if !errors.Is(err, errNoLeader) {
			failure = ErrUnknownOutcome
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
		case <-time.After(retryInterval):
		case <-ctx.Done():
			return fmt.Errorf("change members: %w: %w", failure, err)
		}
	}
}

// handleChange is the leader's side of change.
func (m *Members) handleChange(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
	var c membershipChange
	if err := json.Unmarshal(body, &c); err != nil {
		return nil, peernet.NewError(CodeInvalidChange, err.Error())
	}
	if !m.isActiveLeader() || !m.state.ready.Load() { // the first leader writes the members down before it is ready
		return nil, peernet.NewError(codeNotLeader, "this node does not lead, or not yet")
	}
	var err error
	switch c.Op {
	case "add":
		err = m.addServer(ctx, c)
	case "admit":
		err = m.admitEmptyNode(ctx, c)
	case "remove":
		err = m.removeServer(ctx, c.Node)
	case "transfer":
		err = m.transferTo(ctx, c.Node)
	default:
		err = peernet.NewError(CodeInvalidChange, "no such change: "+c.Op)
	}
	if errors.Is(err, raft.ErrNotLeader) {
		err = peernet.NewError(codeNotLeader, err.Error())
	}
	return nil, err
}

func (m *Members) addServer(ctx context.Context, c membershipChange) error {
	if m.cfg.Cluster.isStandalone() {
		return peernet.NewError(CodeInvalidChange, "this appliance has no cluster port: set cluster.listen")
	}
	for other, s := range m.servers() {
		if other != c.Node && string(s.Address) == c.Address { // raft allows each address once
			return peernet.NewError(CodeInvalidChange, fmt.Sprintf("%s is node %d's address; if that node is gone for good, "+
				"run `forebay cluster remove %[2]d` first", c.Address, other))
		}
	}
	defer m.peers.pingNow()
	return m.awaitFuture(ctx, func() error { // of a voter, this changes only the address
		return m.raft.AddNonvoter(serverID(c.Node), raft.ServerAddress(c.Address), 0, attemptTimeout).Error()
	})
}

func (m *Members) removeServer(ctx context.Context, node uint16) error {
	server, ok := m.servers()[node]
	if !ok {
		return peernet.NewError(CodeNotMember, fmt.Sprintf("node %d is not a member", node))
	}
	if server.Suffrage == raft.Voter {
		if voters, reachable := m.countOtherVoters(ctx, node); 2*reachable <= voters {
			return peernet.NewError(CodeUnavailable, fmt.Sprintf("without node %d, %d voters are left and %d of them answer: "+
				"no majority. First start the others, or remove those that are gone for good", node, voters, reachable))
		}
	}
	return m.awaitFuture(ctx, func() error { return m.raft.RemoveServer(server.ID, 0, attemptTimeout).Error() })
}

// countOtherVoters counts the voters other than node, and how many of them answer now. That a node has
// answered lately is not enough, as it may have died since: a change of members that no majority
// agrees to costs the group its leader.
func (m *Members) countOtherVoters(ctx context.Context, node uint16) (voters, reachable int) {
	// Even if the caller has stopped waiting, the nodes get their time to answer: else they would
	// all seem to be away.
	m.peers.pingAll(context.WithoutCancel(ctx), m.peers.otherNodes(), pingTimeout)
	for _, n := range m.voters() {
		if n != node {
			voters++
		}
		if n != node && !m.peers.get(n).pingFailed() { // this node is never away
			reachable++
		}
	}
	return voters, reachable
}

// transferTo hands the leadership only to a node that answers. With one that is away, raft would wait
// for a replication that deliver holds back, and a second transfer to it would wait for ever, while
// all changes are refused.
func (m *Members) transferTo(ctx context.Context, to uint16) error {
	if len(m.voters()) < 2 {
		return peernet.NewError(CodeInvalidChange, "there is no other node that could lead")
	}
	if to == 0 {
		if to = m.mostUpToDateVoter(); to == 0 {
			return peernet.NewError(CodeUnavailable, "no other node that could lead answers")
		}
	}
	server, ok := m.servers()[to]
	switch {
	case !ok || server.Suffrage != raft.Voter:
		return peernet.NewError(CodeNotMember, fmt.Sprintf("node %d is no member with a vote", to))
	case m.peers.isUnreachable(to):
		return peernet.NewError(CodeUnavailable, fmt.Sprintf("node %d does not answer: it cannot lead", to))
	}
	m.transfersInFlight.Add(1)
	defer m.transfersInFlight.Add(-1)
	return m.awaitFuture(ctx, func() error { return m.raft.LeadershipTransferToServer(server.ID, server.Address).Error() })
}

// mostUpToDateVoter returns the other voter that has most of the log, of those that answer. 0 means that
// none does.
func (m *Members) mostUpToDateVoter() (node uint16) {
	var highest uint64
	for _, n := range m.voters() {
		if lastIndex := m.peers.get(n).LastIndex; n != m.cfg.NodeID && !m.peers.isUnreachable(n) && (node == 0 || lastIndex > highest) {
			node, highest = n, lastIndex
		}
	}
	return node
}

// transferOnShutdown gives the leadership to another node. It must be the last thing that this one does: if
// the transfer fails, raft may refuse all commands for as long as the process lives (hashicorp/raft
// issue 696).
func (m *Members) transferOnShutdown() {
	if !m.isLeader() || m.mostUpToDateVoter() == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*heartbeatTimeout)
	defer cancel()
	if err := m.transferTo(ctx, 0); err != nil {
		m.cfg.Logger.Info("raft: leadership was not handed over; the others will elect", "error", err)
	}
}

// reconcile has the leader make one change of members, if there is one to make: a node that has moved
// gets its new address, and one that has caught up its vote. more means that another change may
// soon be due.
func (m *Members) reconcile(ctx context.Context) (pending bool) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	voters, last := len(m.voters()), m.raft.LastIndex()
	for node, s := range m.servers() {
		p := m.peers.get(node)
		if node == m.cfg.NodeID {
			p.address = m.cfg.Cluster.Advertise
		}
		address := cmp.Or(p.address, string(s.Address))
		promotable := s.Suffrage != raft.Voter && voters < maxVoters && !p.pingFailed() && !p.lastResponse.IsZero()
		promote := promotable && p.Leader == m.cfg.NodeID && p.AppliedIndex > 0 && p.AppliedIndex+maxPromotionLag >= last
		pending = pending || promotable
		if !promote && address == string(s.Address) {
			continue
		}
		add := m.raft.AddNonvoter
		if promote {
			add = m.raft.AddVoter
		}
		err := m.awaitFuture(ctx, func() error { return add(serverID(node), raft.ServerAddress(address), 0, attemptTimeout).Error() })
		if err != nil {
			m.cfg.Logger.Warn("raft: a member could not be changed", "node", node, "address", address, "error", err)
			return false
		}
		m.cfg.Logger.Info("raft: a member has changed", "node", node, "address", address, "voter", promote)
		return true
	}
	return pending
}

// handleJoin answers an empty node that asks to be let in. Any member passes that on to the leader.
func (m *Members) handleJoin(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var p ping
	if err := json.Unmarshal(body, &p); err != nil {
		return nil, peernet.NewError(CodeInvalidChange, err.Error())
	}
	switch {
	case m.Leader() != 0:
		if err := m.requestChange(ctx, membershipChange{Op: "admit", Node: from, Address: p.Address}); err != nil {
			return nil, err
		}
	case !m.isOnlyNodeWithState():
		return nil, peernet.NewError(CodeUnavailable, "the group has no leader")
	}
	return []byte(m.disk.IncarnationID), nil
}

// isOnlyNodeWithState reports whether all other members are empty and bring backups that are not newer than
// this node's state. This node needs one of their votes to lead, and without a leader nobody can
// let them in: so it lets them in itself.
func (m *Members) isOnlyNodeWithState() bool {
	return !slices.ContainsFunc(m.peers.otherNodes(), func(node uint16) bool {
		backup, empty := m.peers.get(node).backupInfo()
		return !empty || backup.Index == 0 || backup.Index > m.raft.LastIndex()
	})
}

// admitEmptyNode has the leader let in a member that is empty. The node does not remember its votes, so it
// has none until it has caught up. Raft makes the change only if the members are still those by
// which it was decided: a change that comes late must not take the vote from a node that has a
// state again.
func (m *Members) admitEmptyNode(ctx context.Context, c membershipChange) error {
	configuration := m.raft.GetConfiguration()
	if err := configuration.Error(); err != nil {
		return err
	}
	id, index := serverID(c.Node), configuration.Index()
	server, ok := m.servers()[c.Node]
	if !ok {
		return peernet.NewError(CodeNotMember, fmt.Sprintf("node %d is not a member of the group: "+
			"`forebay cluster add %[1]d %s`, on a node that is", c.Node, c.Address))
	}
	// What the node has said before it lost its state does not count any more.
	m.peers.update(c.Node, func(info *peerInfo) { *info = peerInfo{pingErr: &peernet.Error{Code: peernet.CodeNoState}} })
	defer m.peers.pingNow()
	return m.awaitFuture(ctx, func() error {
		if server.Suffrage == raft.Voter {
			return m.raft.DemoteVoter(id, index, attemptTimeout).Error()
		}
		// This changes nothing, but only a leader can have it agreed upon.
		return m.raft.AddNonvoter(id, raft.ServerAddress(c.Address), index, attemptTimeout).Error()
	})
}
