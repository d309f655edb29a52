package raftstate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
	"forebay/wal/message"
)

const (
	offlinePingTimeout     = 5 * time.Second // how long the other nodes get to answer a stopped one
	electionWaitHeartbeats = 5               // how many heartbeats those that have a state get to elect a leader

	rpcMissingAccounts = "raft/missing-accounts" // which of the caller's accounts does the node not have?
)

// offlineNode is a node whose appliance does not run, and which is about to give up its state, or to go
// on without the other nodes. It asks them first.
type offlineNode struct {
	*peerSet
	diskState       *fsm // nil if the state is missing or damaged
	incarnationID   string
	lastIndex       uint64                         // index of the last entry
	activeKeys      map[message.AccountID][]string // its accounts and their keys: see account.State.InForce
	leader          pong                           // the answer of the node that leads; its Node is 0 if there is none
	missingOnLeader []string                       // accounts of this node that the leader does not have
}

// queryPeers pings the other nodes. If some have a state, it waits until they have elected a leader. The
// nodes answer whichever group they are in, because this one does not say in which it is.
func (o *offlineNode) queryPeers(ctx context.Context) error {
	for deadline := time.Now().Add(electionWaitHeartbeats * heartbeatTimeout); ; {
		o.pingAll(ctx, o.otherNodes(), offlinePingTimeout)
		anyReachable := false
		for _, node := range o.otherNodes() {
			info := o.get(node)
			anyReachable = anyReachable || !info.pingFailed()
			if !info.pingFailed() && info.IsActiveLeader && info.Term >= o.leader.Term {
				o.leader = info.pong
			}
		}
		if o.leader.Node != 0 {
			err := o.compareWithLeader(ctx)
			if peernet.CodeOf(err) != codeNotLeader {
				return err
			}
			o.leader = pong{} // it has just lost its quorum
		}
		if !anyReachable || time.Now().After(deadline) {
			return nil
		}
		if !o.waitForNextPing(ctx, fastPingInterval) {
			return context.Cause(ctx)
		}
	}
}

// openOfflineNode returns a node that can ask. Its port stays closed. disk may be closed, too.
func openOfflineNode(cfg Config, disk *storage.Storage, diskState *fsm) (*offlineNode, error) {
	cfg.Cluster.Listen = ""
	o := &offlineNode{peerSet: newPeers(cfg, &raftServer{cfg: cfg, disk: disk}), diskState: diskState, incarnationID: disk.IncarnationID, lastIndex: disk.LastIndex,
		activeKeys: map[message.AccountID][]string{}}
	if diskState != nil {
		o.lastIndex, o.activeKeys = max(o.lastIndex, diskState.Index), diskState.Accounts.ActiveKeyIDs(time.Now())
	}
	return o, o.openNet(peernet.BackupInfo{})
}

// FindStateSource returns the node from which this one gets its accounts if it begins anew. The appliance
// must be stopped. 0 means that there is nothing to lose. The error says what would be lost, and
// what to do instead.
func FindStateSource(ctx context.Context, cfg Config) (source uint16, err error) {
	cfg = cfg.withDefaults()
	diskState, disk := loadOfflineState(cfg.NodeID, cfg.Dir)
	if disk == nil {
		disk = &storage.Storage{}
	}
	o, err := openOfflineNode(cfg, disk, diskState)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, o.net.Close()) }()
	if diskState != nil && len(o.activeKeys) == 0 {
		return 0, nil
	}
	if err := o.queryPeers(ctx); err != nil {
		return 0, err
	}
	switch n := len(o.missingOnLeader); {
	case n > 0:
		return 0, fmt.Errorf("the group of node %d lacks %d accounts of this node, or keys of theirs: %s",
			o.leader.Node, n, strings.Join(o.missingOnLeader[:min(n, 10)], ", "))
	case o.leader.Node != 0 && (diskState != nil || o.leader.SenderIsMember):
		return o.leader.Node, nil
	}
	for _, node := range o.otherNodes() {
		if backup, _ := o.get(node).backupInfo(); diskState != nil && backup.ClusterID == diskState.ClusterID && backup.Index > o.lastIndex {
			return node, nil
		}
	}
	return 0, o.noSourceError()
}

// compareWithLeader finds out which accounts of this node the leader lacks.
func (o *offlineNode) compareWithLeader(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, err := json.Marshal(o.activeKeys)
	if err == nil {
		body, err = o.net.Call(ctx, o.leader.Node, rpcMissingAccounts, body)
	}
	if err == nil {
		err = json.Unmarshal(body, &o.missingOnLeader)
	}
	if err != nil {
		return fmt.Errorf("compare the accounts with those of node %d: %w", o.leader.Node, err)
	}
	return nil
}

// handleMissingAccounts answers a node that asks about its accounts, if this one leads and a majority follows
// it at this moment. Only accounts that the other node has named are in the answer.
func (a *Access) handleMissingAccounts(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
	var activeKeys map[message.AccountID][]string
	if err := json.Unmarshal(body, &activeKeys); err != nil {
		return nil, fmt.Errorf("read accounts: %w", err)
	}
	r := a.state.server
	if err := r.awaitFuture(ctx, func() error { return r.raft.VerifyLeader().Error() }); err != nil {
		return nil, peernet.NewError(codeNotLeader, err.Error())
	}
	return json.Marshal(readState(a.state, func(m *fsm) []string { return m.Accounts.MissingAccounts(activeKeys) }))
}

// noSourceError says why no other node has the accounts of this one, and what to do.
func (o *offlineNode) noSourceError() error {
	reachable := slices.DeleteFunc(o.otherNodes(), func(n uint16) bool { return o.get(n).pingFailed() })
	missing := o.describeMissing(o.otherNodes())
	switch {
	case o.leader.Node != 0:
		return fmt.Errorf("node %d leads, and does not know this node: run `forebay cluster add %d %s` there first",
			o.leader.Node, o.cfg.NodeID, o.cfg.Cluster.Advertise)
	case len(reachable) > 0 && o.diskState == nil:
		return fmt.Errorf("node %d has the accounts, but its group has no leader: %s. Start the nodes that had a state; only if "+
			"those are lost for good, run `forebay cluster recover` on node %[1]d, and start it", reachable[0], missing)
	case len(reachable) > 0:
		return fmt.Errorf("node %d has the accounts, too, but no leader: start this node, and they may elect one", reachable[0])
	case o.diskState == nil && missing == "":
		return errors.New("there is no other node that has the accounts. If there is a backup: `forebay restore FILE --component raft`")
	case o.diskState == nil:
		return fmt.Errorf("no other node is known to have the accounts: %s. Start those that had them; or, if there is a backup: "+
			"`forebay restore FILE --component raft`", missing)
	case missing == "":
		return errors.New("there is no other node that has the accounts")
	}
	return fmt.Errorf("this node is the only one that is known to have the accounts: %s. If the disks of the others are lost for "+
		"good, run `forebay cluster recover` here: the others then get the accounts from this node", missing)
}

// Recover makes this node a group of its own, with the state that it has, after the others are lost
// for good. The appliance must not be running (storage.ErrInUse). Recover asks the others first,
// and refuses if one is not lost, or has newer accounts.
//
// What only the lost nodes had is gone. What stands in this node's log counts, even if the group
// had not agreed upon it yet. The group gets a new id, so a lost node that comes back with its
// state belongs to the old group and is refused. One that comes back empty joins without a vote, as
// it is still a member. lost names these nodes.
func Recover(ctx context.Context, cfg Config) (lost []uint16, err error) {
	cfg = cfg.withDefaults()
	cfg.Registerer = nil // nothing runs that could be measured
	disk, diskState, err := openStorage(&cfg)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, disk.Close()) }()
	members := map[uint16]string{}
	switch {
	case disk.HasState:
		for _, o := range disk.Members {
			members[parseNodeID(o.ID)] = string(o.Address)
		}
	case diskState.Index > 0:
		maps.Copy(members, cfg.Cluster.Peers)
	default:
		return nil, errors.New("recover: this node has never been a member of a group")
	}
	delete(members, cfg.NodeID)
	lost = slices.Sorted(maps.Keys(members))
	o, err := openOfflineNode(cfg, disk, diskState)
	if err == nil {
		err = errors.Join(o.queryPeers(ctx), o.checkRecoverable(), o.net.Close())
	}
	if err != nil {
		return lost, err
	}
	if cfg.Cluster.isStandalone() {
		members = nil
	}
	term, _ := disk.Log.GetUint64([]byte("CurrentTerm")) // 0 means that this node has never started raft
	diskState.Index = o.lastIndex + 1
	b := bootstrapper{cfg: cfg, disk: disk}
	if err := b.writeInitialSnapshot(diskState.state, max(term, 1), members); err != nil {
		return lost, err
	}
	return lost, b.discardBackup()
}

// checkRecoverable returns an error if the group is not lost, or if another node should go on in place of
// this one.
func (o *offlineNode) checkRecoverable() error {
	if n := o.leader.Node; n != 0 && (o.leader.IncarnationID == o.incarnationID || o.incarnationID == "") {
		return fmt.Errorf("recover: refused: node %d answers, and leads the group: it is not lost. Start this node; "+
			"if it was removed, add it again: `forebay cluster add NODE ADDRESS`", n)
	} else if n != 0 {
		return fmt.Errorf("recover: refused: the others go on without this node, and node %d leads them. To have this node join "+
			"them: `forebay restore --component raft --empty`", n)
	}
	var rejection error
	for _, node := range o.otherNodes() {
		info := o.get(node)
		backup, _ := info.backupInfo()
		switch {
		case errors.Is(info.pingErr, peernet.ErrTLSMismatch):
			return fmt.Errorf("recover: refused: node %d may not be lost: %w. Check the certificates of both (cluster.tls_*, "+
				"`forebay cluster certs`)", node, info.pingErr)
		case backup.Index > o.lastIndex && backup.ClusterID == o.diskState.ClusterID:
			return fmt.Errorf("recover: refused: node %d has newer accounts, from a backup. Recover that node instead, and have "+
				"this one begin anew: `forebay restore --component raft --empty`", node)
		case info.pingFailed(): // or empty
		case info.LastIndex > o.lastIndex:
			return fmt.Errorf("recover: refused: node %d answers, too, and has newer accounts. Start this node, and they may elect "+
				"a leader. If too many others are lost for that, stop both, recover and start node %[1]d, and have this one "+
				"begin anew: `forebay restore --component raft --empty`", node)
		default:
			rejection = fmt.Errorf("recover: refused: node %d answers, too: start this node, and they may elect a leader. "+
				"If too many others are lost for that, stop node %[1]d as well, recover and start this one, and have node %[1]d "+
				"begin anew: `forebay restore --component raft --empty`", node)
		}
	}
	return rejection
}
