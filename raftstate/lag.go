package raftstate

import "time"

// trackLag runs after each round of pings, and measures how long each peer takes to apply the
// entries that this node has applied. The number of missing entries would not show a stuck peer: a
// healthy peer in a busy cluster always lacks some, and a stuck peer in a quiet one lacks only few.
func (p *peerSet) trackLag() {
	appliedIndex := p.server.raft.AppliedIndex()
	for _, node := range p.otherNodes() {
		isReachable := p.respondedRecently(node)
		p.updatePeerInfo(node, func(info *peerInfo) {
			info.dueIndex, info.nextDueIndex = info.nextDueIndex, appliedIndex
			if !isReachable || info.AppliedIndex >= info.lagTargetIndex {
				info.lagTargetIndex, info.lagTargetSetAt = appliedIndex, time.Now()
			}
		})
	}
}

// maxLagDuration is how long a member may take to apply an entry before it counts as lagging.
const maxLagDuration = time.Minute

// lag returns since when the peer has failed to catch up, and the cause if it is known. The time is
// zero unless the peer has been behind for maxLagDuration.
func (p peerInfo) lag() (since time.Time, cause string) {
	if p.AppliedIndex >= p.lagTargetIndex || time.Since(p.lagTargetSetAt) < maxLagDuration {
		return time.Time{}, ""
	}
	if cause = p.StorageProblem; cause == "" && p.replicationErr != nil {
		cause = "replication to it fails: " + p.replicationErr.Error()
	}
	return p.lagTargetSetAt.UTC(), cause
}

// describeStorageProblem tells the operator of another node why this node cannot write its Raft
// log. It returns "" if the last write succeeded.
func (r *raftServer) describeStorageProblem() string {
	if r.watchdog.IsStalled() {
		return "its disk is stalled"
	}
	if err := r.watchdog.LastError(); err != nil {
		return "it cannot write its Raft log: " + err.Error()
	}
	return ""
}
