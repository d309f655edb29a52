package peernet

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"

	"forebay/wal/compat"
)

const (
	headerFormatVersion = "Forebay-Format-Version"
	headerOldestFormat  = "Forebay-Format-Oldest"
	headerNewestFormat  = "Forebay-Format-Newest"
)

// Versions describes what a node runs.
type Versions struct {
	Release   string         `json:"release"`         // such as "0.1.0"; only for display
	Format    compat.Version `json:"format_version"`  // the version at which the node runs
	Supported compat.Range   `json:"format_versions"` // the versions that its binary supports
}

// CheckCompatible returns nil if the node that v describes can take part in a cluster with the
// given format version. Otherwise the error wraps compat.ErrIncompatible and says what to do.
//
// A node with Raft state may be ahead of that version, because members learn of a finalized upgrade
// at different times. An empty node must not be ahead: after joining, it would raise the version of
// every member.
func (v Versions) CheckCompatible(node uint16, isEmpty bool, cluster compat.Version) error {
	const finalize = "upgrade the other nodes and run `forebay upgrade finalize`"
	var problem string
	switch {
	case cluster > v.Supported.Newest:
		problem = fmt.Sprintf("the release on node %d supports %s: install a newer release of "+
			"Forebay on node %[1]d", node, v.Supported)
	case isEmpty && cluster < v.Supported.Oldest:
		problem = fmt.Sprintf("the release on node %d supports %s: install the cluster's release "+
			"on node %[1]d, or %[3]s", node, v.Supported, finalize)
	case isEmpty && cluster < v.Format:
		problem = fmt.Sprintf("the data directory of node %d has version %d: %s, or give node "+
			"%[1]d a new data directory if it has no pending messages", node, v.Format, finalize)
	default:
		return nil
	}
	return fmt.Errorf("%w: the cluster has version %d, but %s",
		compat.ErrIncompatible, cluster, problem)
}

// Versions returns what this node runs.
func (n *Net) Versions() Versions {
	return Versions{n.cfg.Release, n.cfg.Format.Current(), n.cfg.Format.Supported()}
}

// setVersionHeaders must be called after the body has been encoded. The format version can rise at
// any time, and the header must not be lower than the version of the body.
func (n *Net) setVersionHeaders(h http.Header) {
	v := n.Versions()
	h.Set(headerFormatVersion, strconv.Itoa(int(v.Format)))
	h.Set(headerOldestFormat, strconv.Itoa(int(v.Supported.Oldest)))
	h.Set(headerNewestFormat, strconv.Itoa(int(v.Supported.Newest)))
}

// parseVersionHeaders returns version 0 for a header that is missing or invalid.
func parseVersionHeaders(h http.Header) Versions {
	parse := func(name string) compat.Version {
		v, _ := strconv.Atoi(h.Get(name))
		return compat.Version(v)
	}
	supported := compat.Range{Oldest: parse(headerOldestFormat), Newest: parse(headerNewestFormat)}
	return Versions{Format: parse(headerFormatVersion), Supported: supported}
}

// acceptRequestVersion prepares this node for the body of an authorized request, or returns an
// *Error that says why the request is rejected.
func (n *Net) acceptRequestVersion(from uint16, r *http.Request) error {
	local, remote := n.Versions(), parseVersionHeaders(r.Header)
	isEmpty := r.Header.Get(headerIncarnationID) == ""
	err := remote.CheckCompatible(from, isEmpty, local.Format)
	if err != nil {
		n.cfg.Peers.RecordIncompatibleCaller(from, err)
	}
	if err == nil {
		err = local.CheckCompatible(n.cfg.Node, false, remote.Format)
	}
	if err != nil {
		return &Error{Code: CodeIncompatible, Detail: err.Error(), Versions: local}
	}
	return n.raiseFormat(from, r, remote.Format)
}

// acceptResponseVersion prepares this node for the body of a response that comes from a Handler, or
// returns an *Error that says why the body must not be used.
func (n *Net) acceptResponseVersion(from uint16, resp *http.Response) error {
	remote := parseVersionHeaders(resp.Header)
	if err := n.Versions().CheckCompatible(n.cfg.Node, false, remote.Format); err != nil {
		return &Error{Code: CodeIncompatible, Detail: err.Error(), Versions: remote}
	}
	return n.raiseFormat(from, resp.Request, remote.Format)
}

// raiseFormat raises this node's format version to v, the version of a peer, if that peer is a
// member of the same cluster. r is an authorized request between the two nodes, in either
// direction. If r has an incarnation ID, both nodes therefore have that ID.
func (n *Net) raiseFormat(peer uint16, r *http.Request, v compat.Version) error {
	switch {
	case v <= n.cfg.Format.Current():
	case r.Header.Get(headerIncarnationID) != "" && n.cfg.Peers.IsMember(peer):
		if err := n.cfg.Format.Raise(fmt.Sprintf("node %d", peer), v); err != nil {
			return NewError(CodeInternal,
				fmt.Sprintf("record format version %d on node %d: %v", v, n.cfg.Node, err))
		}
	case !slices.Contains(n.cfg.NonMemberRPCPaths, r.URL.Path[1:]):
		return newNotMemberError(peer)
	}
	return nil
}
