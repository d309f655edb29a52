package raftstate

import (
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
	"forebay/raftstate/limiter"
)

// StateCopy is a consistent, read-only copy of the accounts' part of the replicated state. The
// state machines may be clones, which have tables but no indexes.
type StateCopy struct {
	ClusterID string
	Accounts  *account.State
	Endpoints *endpoint.State
	Limiter   *limiter.State
	Conflicts map[string]fence.Conflict
}

func (s state) asCopy() StateCopy {
	return StateCopy{s.ClusterID, s.Accounts, s.Endpoints, s.Limiter, s.Conflicts}
}

// CopyState returns this node's state in constant time. It needs no quorum. isCurrent is false if
// the node has no leader or has not caught up, so that other nodes may have a newer state. The
// error is ErrStateNotReady if the node has no state at all.
func (n *Node) CopyState() (_ StateCopy, isCurrent bool, _ error) {
	isCurrent = n.ready.Load() && n.server.Leader() != 0 && n.fsmForReads.Load() == n.fsm
	s := n.cloneForScan()
	if s.ClusterID == "" {
		return StateCopy{}, false, ErrStateNotReady
	}
	return s.asCopy(), isCurrent, nil
}
