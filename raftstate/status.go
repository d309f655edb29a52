package raftstate

import (
	"slices"
	"strings"

	"forebay/raftstate/roster"
	"forebay/wal/compat"
)

// Status returns this node's view of the cluster. It does not wait for a leader or for other nodes.
func (n *Node) Status() roster.Status {
	s := n.raftStatus()
	if err := n.CheckCompatible(); err != nil {
		// The version in this node's own state is outdated, so FormatVersion stays 0.
		s.Incompatibility, s.WaitingFor = err.Error(), ""
	} else {
		s.FormatVersion = n.FormatVersion()
		s.FinalizableVersion = finalizableVersion(s)
	}
	return s
}

// finalizableVersion predicts from the last pings to which version FinalizeUpgrade would raise the
// cluster. It returns 0 if FinalizeUpgrade would fail or do nothing.
func finalizableVersion(s roster.Status) compat.Version {
	target := s.UpgradeTarget()
	isBlocking := func(m roster.Member) bool { return m.BlocksUpgradeTo(target) }
	if s.Leader == 0 || slices.ContainsFunc(s.Members, isBlocking) {
		return 0
	}
	return target
}

func (n *Node) raftStatus() roster.Status {
	certExpiry, caExpiry := n.Net.CertificateExpiry()
	if !n.server.started.Load() {
		s := roster.Status{Role: "empty", CertExpiresAt: certExpiry, CAExpiresAt: caExpiry}
		if waitingFor := n.bootstrapper.waitReason.Load(); waitingFor != nil {
			s.WaitingFor = *waitingFor
		}
		return s
	}

	r := n.server.raft
	s := roster.Status{
		Ready:         n.ready.Load(),
		Role:          strings.ToLower(r.State().String()),
		Term:          r.CurrentTerm(),
		Leader:        n.server.Leader(),
		AppliedIndex:  r.AppliedIndex(),
		Members:       n.Members.List(),
		IsNonMember:   n.readiness.isNonMember.Load(),
		CertExpiresAt: certExpiry,
		CAExpiresAt:   caExpiry,
		StateSize:     n.stateSize(),
	}

	_, leaderResponds := n.peers.latestLeaderPingResponse()
	if s.Leader == 0 && !n.peers.anyHasNewerState() && (s.Ready || !leaderResponds) {
		s.WaitingFor = n.peers.describeUnavailableNodes(n.peers.otherNodes())
	} else if s.Leader == 0 || n.HasLostQuorum() {
		s.WaitingFor = n.readiness.notReadyReason()
	}
	return s
}

func (s *replicatedState) stateSize() roster.StateSize {
	return readState(s, func(m *fsm) roster.StateSize {
		return roster.StateSize{Bytes: m.ledger.TotalBytes(), LimitBytes: m.ledger.ClusterLimit}
	})
}
