package raftstate

import (
	"strings"

	"forebay/raftstate/roster"
)

// Status returns this node's view of the cluster. It does not wait for a leader or for other nodes.
func (n *Node) Status() roster.Status {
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
	if s.Leader == 0 && !n.peers.anyHasNewerState() {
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
