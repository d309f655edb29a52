package raftstate

import (
	"strings"

	"forebay/raftstate/roster"
)

// Status does not wait for anything.
func (g *Group) Status() roster.Status {
	certificate, authority := g.Net.CertificateExpiry()
	if !g.replica.started.Load() {
		s := roster.Status{Role: "empty", CertExpiresAt: certificate, CAExpiresAt: authority}
		if waits := g.founding.waits.Load(); waits != nil {
			s.WaitingFor = *waits
		}
		return s
	}
	r := g.replica.raft
	s := roster.Status{
		Ready:         g.ready.Load(),
		Role:          strings.ToLower(r.State().String()),
		Term:          r.CurrentTerm(),
		Leader:        g.replica.Leader(),
		AppliedIndex:  r.AppliedIndex(),
		Members:       g.Members.All(),
		NotMember:     g.readiness.expelled.Load(),
		CertExpiresAt: certificate,
		CAExpiresAt:   authority,
	}
	if s.Leader == 0 && !g.peers.newer() {
		s.WaitingFor = g.peers.missing(g.peers.others())
	} else if s.Leader == 0 || g.WithoutQuorum() {
		s.WaitingFor = g.readiness.unready()
	}
	return s
}
