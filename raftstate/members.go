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
	// maxVoters is the maximum number of voters. Any further members stay non-voters.
	maxVoters             = 5
	maxLogLagForPromotion = 64 // how many entries a non-voter may lag and still be promoted

	leaderTransferTimeoutHeartbeats = 10 // how long to wait for a new leader, in heartbeat timeouts

	rpcMembershipChange = "raft/members"
	rpcNotifyRemoval    = "raft/removed" // the leader notifies a node that it was removed
)

// Error codes of a rejected membership change.
const (
	CodeNotMember               = "not_found"   // the node is not a member
	CodeInvalidMembershipChange = "invalid"     // the requested membership change is invalid
	CodeUnavailable             = "unavailable" // nodes that the change needs are unreachable
	codeNotLeader               = "not_leader"  // the receiving node is not the leader
)

// membershipChange is the request in which a node asks the leader to change the membership.
type membershipChange struct {
	// Op is "add", "remove", "transfer" or "admit". "transfer" transfers leadership. "admit" lets a
	// member that has no Raft state back into the cluster.
	Op      string `json:"op"`
	Node    uint16 `json:"node,omitzero"`
	Address string `json:"address,omitzero"`
}

// Members manages the cluster's membership. Any node may request a change, and the leader executes
// it.
type Members struct {
	*raftServer
	peers                       *peerSet
	state                       *replicatedState
	leadershipTransfersInFlight atomic.Int32 // leadership transfers in progress
}

// List returns the members in node ID order, or nil while this node has no Raft state.
func (m *Members) List() (list []roster.Member) {
	if !m.started.Load() {
		return nil
	}
	servers, leaderID, lastIndex := m.servers(), m.Leader(), m.raft.LastIndex()
	for _, node := range slices.Sorted(maps.Keys(servers)) {
		server := servers[node]
		info, isSelf := m.peers.infoFor(node), node == m.cfg.NodeID
		if isSelf {
			info.AppliedIndex, info.Versions = m.raft.AppliedIndex(), m.peers.net.Versions()
			info.dueIndex = lastIndex
		}
		if isSelf && m.cfg.StatusSummary != nil {
			info.Summary = m.cfg.StatusSummary()
		}
		member := roster.Member{Node: node, Address: string(server.Address),
			Role:      strings.ToLower(server.Suffrage.String()),
			Reachable: isSelf || m.peers.respondedRecently(node), ClockAheadSeconds: info.clockOffset.Seconds(),
			Summary: info.Summary}
		member.Release, member.FormatVersions = info.Versions.Release, info.Versions.Supported
		if err := m.peers.checkPeerCompatible(node); err != nil {
			member.Reachable, member.Incompatibility = false, err.Error()
		}
		if member.Reachable {
			member.LaggingSince, member.LagCause = info.lag()
			member.RaftLogLag = new(info.dueIndex - min(info.AppliedIndex, info.dueIndex))
		}
		if node == leaderID {
			member.Role = "leader"
		}
		list = append(list, member)
	}
	return list
}

// AddMember adds a node to the cluster as a non-voter. Once the node has caught up, it is promoted
// to a voter, unless the cluster already has five voters. If the node is already a member, only its
// address is updated.
//
// An error is either a *peernet.Error with the code CodeInvalidMembershipChange or CodeUnavailable,
// or an error that wraps ErrStateNotReady, ErrUnknownOutcome or ErrClosed.
func (m *Members) AddMember(ctx context.Context, node uint16, address string) error {
	if _, _, err := net.SplitHostPort(address); node == 0 || err != nil {
		return peernet.NewError(CodeInvalidMembershipChange, "specify a node ID from 1 to 65535 and the "+
			"address of the node's cluster port as host:port")
	}
	return m.requestMembershipChange(ctx, membershipChange{Op: "add", Node: node, Address: address})
}

// RemoveMember removes a node from the cluster. The removed node stops serving requests until it is
// added again.
func (m *Members) RemoveMember(ctx context.Context, node uint16) error {
	return m.requestMembershipChange(ctx, membershipChange{Op: "remove", Node: node})
}

// TransferLeadership transfers leadership to the voter with the ID to. If that ID is 0, the most
// up-to-date voter is chosen. TransferLeadership returns once another node is the leader.
//
// The method is meant for an operator who is about to stop the leader. After a failed transfer,
// Raft may reject all changes until the process is restarted (hashicorp/raft issue 696).
// Node.prepareAsLeader detects that condition and terminates the process.
func (m *Members) TransferLeadership(ctx context.Context, to uint16) error {
	oldLeader := m.Leader()
	if oldLeader != 0 && oldLeader == to {
		return nil
	}
	err := m.requestMembershipChange(ctx, membershipChange{Op: "transfer", Node: to})
	if err != nil && peernet.CodeOf(err) != peernet.CodeInternal {
		return err
	}
	// Even if Raft reported that the transfer timed out, the target node may still win the
	// election.
	ctx, cancel := context.WithTimeout(ctx, leaderTransferTimeoutHeartbeats*heartbeatTimeout)
	defer cancel()
	for {
		if leader := m.Leader(); leader != 0 && leader != oldLeader {
			return nil
		}
		select {
		case <-time.After(leaderRetryInterval):
		case <-ctx.Done():
			err = cmp.Or(err, context.Cause(ctx))
			return fmt.Errorf("transfer leadership: %w: no other node has become leader yet: %w",
				ErrUnknownOutcome, err)
		}
	}
}

// requestMembershipChange sends a membership change to the leader, and retries until the leader
// responds or commandTimeout expires. Retrying is safe because the changes are idempotent.
func (m *Members) requestMembershipChange(ctx context.Context, c membershipChange) error {
	if err := m.state.checkHasLeader(); err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()

	body, err := json.Marshal(c)
	if err != nil {
		return fmt.Errorf("encode membership change: %w", err)
	}

	failureErr := ErrStateNotReady
	for {
		_, err := m.peers.callLeader(ctx, rpcMembershipChange, body)
		if !errors.Is(err, errNoLeader) {
			failureErr = ErrUnknownOutcome
		}
		switch code := peernet.CodeOf(err); {
		case err == nil:
			return nil
		case m.isClosed():
			return ErrClosed
		case !slices.Contains([]string{"", codeNotLeader, peernet.CodeUnknownRPC, peernet.CodeNoRaftState}, code):
			return err
		}

		select {
		case <-time.After(leaderRetryInterval):
		case <-ctx.Done():
			return fmt.Errorf("change membership: %w: %w", failureErr, err)
		}
	}
}

// handleMembershipChange runs on the leader. It handles a membership change that a node has sent
// with requestMembershipChange.
func (m *Members) handleMembershipChange(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
	var c membershipChange
	if err := json.Unmarshal(body, &c); err != nil {
		return nil, peernet.NewError(CodeInvalidMembershipChange, err.Error())
	}
	// A new leader accepts membership changes only after prepareAsLeader has made it ready.
	if !m.isActiveLeader() || !m.state.ready.Load() {
		return nil, peernet.NewError(codeNotLeader, "this node is not the active leader")
	}
	var err error
	switch c.Op {
	case "add":
		err = m.addServer(ctx, c)
	case "admit":
		err = m.admitNodeWithoutState(ctx, c)
	case "remove":
		err = m.removeServer(ctx, c.Node)
	case "transfer":
		err = m.transferLeadershipTo(ctx, c.Node)
	default:
		err = peernet.NewError(CodeInvalidMembershipChange, "unknown membership operation: "+c.Op)
	}
	if errors.Is(err, raft.ErrNotLeader) {
		err = peernet.NewError(codeNotLeader, err.Error())
	}
	return nil, err
}

func (m *Members) addServer(ctx context.Context, c membershipChange) error {
	if m.cfg.Cluster.isStandalone() {
		return peernet.NewError(CodeInvalidMembershipChange, "this node has no cluster port: set "+
			"cluster.listen")
	}
	if err := m.peers.infoFor(c.Node).recentRequestErr(); err != nil {
		return peernet.NewError(CodeInvalidMembershipChange, err.Error())
	}
	for otherNode, s := range m.servers() {
		if otherNode != c.Node && string(s.Address) == c.Address { // Raft requires unique addresses
			return peernet.NewError(CodeInvalidMembershipChange, fmt.Sprintf("%s is the address of node "+
				"%d; if that node is permanently lost, run `forebay cluster remove %[2]d` first",
				c.Address, otherNode))
		}
	}
	defer m.peers.pingNow()
	// If the node is already a voter, this call only updates the node's address.
	return m.awaitFuture(ctx, func() error {
		return m.raft.AddNonvoter(serverID(c.Node), raft.ServerAddress(c.Address), 0, leaderRequestTimeout).Error()
	})
}

func (m *Members) removeServer(ctx context.Context, node uint16) error {
	server, ok := m.servers()[node]
	if !ok {
		return peernet.NewError(CodeNotMember, fmt.Sprintf("node %d is not a member", node))
	}
	if server.Suffrage == raft.Voter {
		if voters, reachableVoters := m.countOtherVoters(ctx, node); 2*reachableVoters <= voters {
			return peernet.NewError(CodeUnavailable, fmt.Sprintf("removing node %d would leave "+
				"%d voters, of which %d are reachable: that is not a quorum. First start the "+
				"unreachable nodes, or remove the nodes that are permanently lost",
				node, voters, reachableVoters))
		}
	}
	err := m.awaitFuture(ctx, func() error {
		return m.raft.RemoveServer(server.ID, 0, leaderRequestTimeout).Error()
	})
	if err == nil {
		m.notifyRemoval(ctx, node)
	}
	return err
}

// notifyRemoval makes a removed node stop serving before the removal is reported as complete.
// Otherwise the node would accept messages for a few more seconds, which no member would replicate
// and no erasure would find. An unreachable node learns of its removal from its next ping.
func (m *Members) notifyRemoval(ctx context.Context, node uint16) {
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	if _, err := m.peers.net.Call(ctx, node, rpcNotifyRemoval, nil); err != nil {
		m.cfg.Logger.Info("raft: the removed node could not be notified; if it is still running, "+
			"stop it", "node", node, "error", err)
	}
}

// countOtherVoters returns the number of voters, excluding the given node, and how many of them are
// reachable. It sends fresh pings, because a voter may have died since its last response. Counting
// a dead voter as reachable could allow a membership change that cannot be committed. Such a change
// would leave the cluster without a leader.
func (m *Members) countOtherVoters(ctx context.Context, node uint16) (voters, reachable int) {
	// Give the peers the full ping timeout even if ctx is canceled. Otherwise a cancellation would
	// mark all peers as unreachable.
	m.peers.pingAll(context.WithoutCancel(ctx), m.peers.otherNodes(), pingTimeout)
	for _, n := range m.voters() {
		if n != node {
			voters++
		}
		// pingFailed is always false for the local node, so the local node counts as reachable.
		if n != node && !m.peers.infoFor(n).pingFailed() {
			reachable++
		}
	}
	return voters, reachable
}

// transferLeadershipTo transfers leadership to another voter.
//
// It rejects an unreachable target, because such a transfer could block all changes to the cluster.
// Before a transfer, Raft waits for the Raft log to be replicated to the target. sendWhenReachable
// blocks that replication while the target is unreachable. A second transfer to the same target
// would then wait forever, and Raft rejects all changes while a transfer is in progress.
func (m *Members) transferLeadershipTo(ctx context.Context, to uint16) error {
	if len(m.voters()) < 2 {
		return peernet.NewError(CodeInvalidMembershipChange, "there is no other voter to transfer "+
			"leadership to")
	}
	if to == 0 {
		if to = m.mostUpToDateVoter(); to == 0 {
			return peernet.NewError(CodeUnavailable, "no other voter is reachable")
		}
	}
	server, ok := m.servers()[to]
	switch {
	case !ok || server.Suffrage != raft.Voter:
		return peernet.NewError(CodeNotMember, fmt.Sprintf("node %d is not a voting member", to))
	case m.peers.isUnreachable(to):
		return peernet.NewError(CodeUnavailable, fmt.Sprintf("node %d is unreachable and cannot "+
			"become the leader", to))
	}
	m.leadershipTransfersInFlight.Add(1)
	defer m.leadershipTransfersInFlight.Add(-1)
	return m.awaitFuture(ctx, func() error {
		return m.raft.LeadershipTransferToServer(server.ID, server.Address).Error()
	})
}

// mostUpToDateVoter returns the reachable voter, other than this node, with the highest last Raft
// log index. It returns 0 if no other voter is reachable.
func (m *Members) mostUpToDateVoter() (node uint16) {
	var highestIndex uint64
	for _, n := range m.voters() {
		lastIndex := m.peers.infoFor(n).LastIndex
		if n != m.cfg.NodeID && !m.peers.isUnreachable(n) &&
			(node == 0 || lastIndex > highestIndex) {
			node, highestIndex = n, lastIndex
		}
	}
	return node
}

// transferLeadershipOnShutdown transfers leadership to another node. This node must not propose any
// commands afterward. If the transfer fails, Raft may reject all commands until the process exits
// (hashicorp/raft issue 696).
func (m *Members) transferLeadershipOnShutdown() {
	if !m.isLeader() || m.mostUpToDateVoter() == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), 2*heartbeatTimeout)
	defer cancel()
	if err := m.transferLeadershipTo(ctx, 0); err != nil {
		m.cfg.Logger.Info("raft: leadership transfer failed; the other nodes will hold an "+
			"election", "error", err)
	}
}

// reconcileMembership runs on the leader and makes at most one membership change. It either updates
// a node's changed address, or promotes a non-voter that has caught up. It returns true if another
// change may be needed soon.
func (m *Members) reconcileMembership(ctx context.Context) (hasPendingChanges bool) {
	ctx, cancel := context.WithTimeout(ctx, leaderRequestTimeout)
	defer cancel()
	voterCount, lastIndex := len(m.voters()), m.raft.LastIndex()
	for node, s := range m.servers() {
		p := m.peers.infoFor(node)
		if node == m.cfg.NodeID {
			p.address = m.cfg.Cluster.AdvertiseAddress
		}
		address := cmp.Or(p.address, string(s.Address))

		promotable := s.Suffrage != raft.Voter && voterCount < maxVoters &&
			!p.pingFailed() && !p.lastResponseAt.IsZero()
		shouldPromote := promotable && p.Leader == m.cfg.NodeID && p.AppliedIndex > 0 &&
			p.AppliedIndex+maxLogLagForPromotion >= lastIndex
		hasPendingChanges = hasPendingChanges || promotable
		if !shouldPromote && address == string(s.Address) {
			continue
		}

		addServer := m.raft.AddNonvoter
		if shouldPromote {
			addServer = m.raft.AddVoter
		}
		err := m.awaitFuture(ctx, func() error {
			return addServer(serverID(node), raft.ServerAddress(address), 0, leaderRequestTimeout).Error()
		})
		if err != nil {
			m.cfg.Logger.Warn("raft: failed to update a member",
				"node", node, "address", address, "error", err)
			return false
		}

		m.cfg.Logger.Info("raft: updated a member",
			"node", node, "address", address, "voter", shouldPromote)
		return true
	}
	return hasPendingChanges
}

// handleJoin handles the join request of a node without Raft state, and responds with the cluster's
// incarnation ID. Any member accepts the request and forwards it to the leader.
func (m *Members) handleJoin(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var p pingRequest
	if err := json.Unmarshal(body, &p); err != nil {
		return nil, peernet.NewError(CodeInvalidMembershipChange, err.Error())
	}
	switch {
	case m.Leader() != 0:
		if err := m.requestMembershipChange(ctx,
			membershipChange{Op: "admit", Node: from, Address: p.Address}); err != nil {
			return nil, err
		}
	case !m.isOnlyNodeWithRaftState():
		return nil, peernet.NewError(CodeUnavailable, "the cluster has no leader")
	}
	return json.Marshal(joinResponse{m.raftStorage.IncarnationID})
}

// isOnlyNodeWithRaftState reports whether both of these conditions hold for every other member:
//
//   - The member has no Raft state.
//   - The member holds a restored backup that is no newer than this node's Raft state.
//
// A member without Raft state normally waits for a leader to admit it to the cluster. When only one
// member has Raft state, however, no leader can be elected without the votes of the waiting
// members. handleJoin therefore admits those members without a leader.
func (m *Members) isOnlyNodeWithRaftState() bool {
	return !slices.ContainsFunc(m.peers.otherNodes(), func(node uint16) bool {
		peerBackup, hasNoState := m.peers.infoFor(node).restoredBackup()
		return !hasNoState || peerBackup.LastRaftIndex == 0 || peerBackup.LastRaftIndex > m.raft.LastIndex()
	})
}

// admitNodeWithoutState runs on the leader and admits a member that has no Raft state. The member
// has lost its record of past votes and could vote twice in the same term. It is therefore demoted
// to a non-voter until it has caught up.
//
// The demotion takes effect only if the Raft configuration has not changed since this method read
// the configuration. A delayed demotion therefore cannot affect a node that has since regained its
// state.
func (m *Members) admitNodeWithoutState(ctx context.Context, c membershipChange) error {
	configuration := m.raft.GetConfiguration()
	if err := configuration.Error(); err != nil {
		return err
	}
	id, index := serverID(c.Node), configuration.Index()
	server, ok := m.servers()[c.Node]
	if !ok {
		return peernet.NewError(CodeNotMember, fmt.Sprintf("node %d is not a member of the "+
			"cluster: run `forebay cluster add %[1]d %s` on a member", c.Node, c.Address))
	}
	// Discard everything that the node reported before it lost its state.
	m.peers.updatePeerInfo(c.Node, func(info *peerInfo) {
		*info = peerInfo{pingErr: &peernet.Error{Code: peernet.CodeNoRaftState}}
	})
	defer m.peers.pingNow()
	return m.awaitFuture(ctx, func() error {
		if server.Suffrage == raft.Voter {
			return m.raft.DemoteVoter(id, index, leaderRequestTimeout).Error()
		}
		// AddNonvoter changes nothing for a node that is already a non-voter, but committing the
		// entry proves that this node is still the leader.
		return m.raft.AddNonvoter(id, raft.ServerAddress(c.Address), index, leaderRequestTimeout).Error()
	})
}
