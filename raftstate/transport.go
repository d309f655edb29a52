package raftstate

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"

	"forebay/raftstate/peernet"
)

// transport implements raft.Transport on top of peernet, which authenticates every RPC and checks
// that the caller is still a member. Peers are dialed by node ID rather than by the address that
// Raft passes in, because a node may have moved.
//
// Sending entries to an unreachable node blocks until the node is reachable again. If the send
// failed instead, Raft would back off exponentially for up to ten seconds, and that backoff cannot
// be interrupted. A node that came back would receive no entries until the backoff ended, and would
// not become ready.
type transport struct {
	peers            *peerSet
	incoming         chan raft.RPC  // RPCs from other nodes
	heartbeatHandler func(raft.RPC) // handles heartbeats even while Raft's main loop is busy
}

func (t *transport) Consumer() <-chan raft.RPC { return t.incoming }
func (t *transport) LocalAddr() raft.ServerAddress {
	return raft.ServerAddress(serverID(t.peers.cfg.NodeID))
}
func (t *transport) EncodePeer(id raft.ServerID, _ raft.ServerAddress) []byte { return []byte(id) }
func (t *transport) DecodePeer(id []byte) raft.ServerAddress                  { return raft.ServerAddress(id) }
func (t *transport) SetHeartbeatHandler(handler func(raft.RPC))               { t.heartbeatHandler = handler }

// AppendEntriesPipeline reports that pipelining is not supported. With pipelining, a follower can
// get stuck until the leader restarts (hashicorp/raft issue 612).
func (t *transport) AppendEntriesPipeline(
	raft.ServerID, raft.ServerAddress,
) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (t *transport) RequestVote(id raft.ServerID, _ raft.ServerAddress, req *raft.RequestVoteRequest,
	resp *raft.RequestVoteResponse) error {
	return t.callPeer(id, req, resp, nil)
}

func (t *transport) RequestPreVote(
	id raft.ServerID, _ raft.ServerAddress, req *raft.RequestPreVoteRequest,
	resp *raft.RequestPreVoteResponse,
) error {
	return t.callPeer(id, req, resp, nil)
}

func (t *transport) TimeoutNow(id raft.ServerID, _ raft.ServerAddress, req *raft.TimeoutNowRequest,
	resp *raft.TimeoutNowResponse) error {
	return t.callPeer(id, req, resp, nil)
}

func (t *transport) AppendEntries(
	id raft.ServerID, _ raft.ServerAddress, req *raft.AppendEntriesRequest,
	resp *raft.AppendEntriesResponse,
) error {
	if t.peers.server.watchdog.IsStalled() {
		t.peers.recordHeartbeat(parseNodeID(id), false)
		return errDiskStalled
	}
	// Unlike other requests, a heartbeat does not wait for the peer to become reachable. Letting a
	// heartbeat fail is harmless, because Raft backs off only briefly after failed heartbeats.
	if isHeartbeat(req) {
		err := t.callPeer(id, req, resp, nil)
		t.peers.recordHeartbeat(parseNodeID(id), err == nil)
		return err
	}
	return t.sendWhenReachable(parseNodeID(id), req.Term, func() error { return t.callPeer(id, req, resp, nil) })
}

func (t *transport) InstallSnapshot(
	id raft.ServerID, _ raft.ServerAddress, req *raft.InstallSnapshotRequest,
	resp *raft.InstallSnapshotResponse, content io.Reader,
) error {
	return t.sendWhenReachable(parseNodeID(id), req.Term, func() error {
		data, err := io.ReadAll(content)
		if err != nil {
			return err
		}
		return t.callPeer(id, req, resp, data)
	})
}

// rpcPath returns the peernet path for a Raft request type, such as "raft/AppendEntriesRequest".
func rpcPath(req any) string { return "raft/" + strings.TrimPrefix(fmt.Sprintf("%T", req), "*raft.") }

// rpcTimeoutInHeartbeats is the timeout of a Raft RPC, as a multiple of the heartbeat timeout. The
// timeout is short because an unfinished RPC delays the next RPC to the same node.
const rpcTimeoutInHeartbeats = 3

// callPeer sends a Raft RPC to another node and decodes the response into resp. The HTTP request
// body consists of req as JSON, a newline, and then the bytes of the "content" argument. Only an
// InstallSnapshot request has such content: the snapshot data.
func (t *transport) callPeer(id raft.ServerID, req, resp any, content []byte) error {
	// The timeout starts at rpcTimeoutInHeartbeats heartbeat timeouts, and grows by the same amount
	// for every 256 KiB of content.
	const bytesPerExtraTimeout = 256 << 10
	timeout := rpcTimeoutInHeartbeats * heartbeatTimeout * time.Duration(1+len(content)/bytesPerExtraTimeout)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	body, err := json.Marshal(req)
	if err == nil {
		body, err = t.peers.net.Call(ctx, parseNodeID(id), rpcPath(req), slices.Concat(body, []byte("\n"), content))
	}
	if err != nil {
		return err
	}
	return json.Unmarshal(body, resp)
}

// registerRaftRPC registers a peernet handler that passes requests of type Q to the local Raft
// instance.
func registerRaftRPC[Q any](t *transport) {
	t.peers.net.Handle(rpcPath(new(Q)), func(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
		req, respChan := new(Q), make(chan raft.RPCResponse, 1)
		reqJSON, content, _ := bytes.Cut(body, []byte("\n"))
		if err := json.Unmarshal(reqJSON, req); err != nil {
			return nil, err
		}
		rpc := raft.RPC{Command: req, Reader: bytes.NewReader(content), RespChan: respChan}
		if appendRequest, ok := rpc.Command.(*raft.AppendEntriesRequest); ok && isHeartbeat(appendRequest) {
			t.heartbeatHandler(rpc)
		} else {
			select {
			case t.incoming <- rpc:
			case <-ctx.Done():
			}
		}
		select {
		case resp := <-respChan:
			if err := cmp.Or(resp.Error, t.checkAppendStored(req, resp.Response)); err != nil {
				return nil, err
			}
			return json.Marshal(resp.Response)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
}

// checkAppendStored returns an error if resp rejects an AppendEntries request because this node
// could not write its Raft log. The leader would mistake that rejection for a log mismatch. It
// would go back to its last snapshot and install that snapshot here in a tight loop, which would
// also reset this node's state to that of the snapshot. After an error, the leader just retries.
func (t *transport) checkAppendStored(req, resp any) error {
	r, isAppend := resp.(*raft.AppendEntriesResponse)
	// Raft sets NoRetryBackoff for a real mismatch.
	if !isAppend || r.Success || r.NoRetryBackoff ||
		r.Term > req.(*raft.AppendEntriesRequest).Term {
		return nil
	}
	return t.peers.server.watchdog.LastError()
}

// isHeartbeat detects heartbeats in the same way as raft.NetworkTransport.
func isHeartbeat(req *raft.AppendEntriesRequest) bool {
	return req.PrevLogEntry == 0 && req.PrevLogTerm == 0 && len(req.Entries) == 0 && req.LeaderCommitIndex == 0
}

// reachabilityPollInterval is how often sendWhenReachable checks whether a node is reachable again.
const reachabilityPollInterval = 25 * time.Millisecond

var (
	// errDiskStalled is the error that a leader's outgoing AppendEntries calls return while its own
	// disk is stalled. The other nodes then receive no heartbeats and elect a new leader. The old
	// leader rejoins as a follower when its disk recovers.
	errDiskStalled = errors.New("local disk is stalled: letting another node become the " +
		"leader")
	errReplicationAbandoned = errors.New("peer is unreachable, and this node is no longer its " +
		"leader")
)

// sendWhenReachable waits until the target node is reachable and then calls the send function. It
// gives up if the target is removed from the cluster, or if this node is no longer the leader for
// the given term.
//
// If sending fails, the peers are pinged immediately. The target is then marked unreachable before
// repeated failures can make Raft back off for a long time.
func (t *transport) sendWhenReachable(node uint16, term uint64, send func() error) error {
	r, ticker := t.peers.server, time.NewTicker(reachabilityPollInterval)
	defer ticker.Stop()
	for t.peers.isUnreachable(node) {
		_, isMember := r.servers()[node]
		if !isMember || r.isClosed() || !r.isLeader() || r.raft.CurrentTerm() != term {
			return errReplicationAbandoned
		}
		<-ticker.C
	}
	err := send()
	t.peers.updatePeerInfo(node, func(info *peerInfo) { info.replicationErr = err })
	// With CodeInternal, the peer has responded and is therefore reachable.
	if err != nil && peernet.CodeOf(err) != peernet.CodeInternal && !r.isClosed() {
		t.peers.recordReachability(context.Background(), node, err)
		t.peers.pingNow()
	}
	return err
}
