package raftstate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"
)

// transport carries raft's calls between nodes (raft.Transport). They go through peernet, which
// checks each time who calls and whether that node still belongs to the group. Nodes are called by
// their number, not by the address in raft's log, as a node may have moved.
//
// Entries for a node that is away wait here until it answers again. If they failed instead, raft
// would pause for twice as long after each failure, up to ten seconds, and nothing ends such a
// pause early: a node that came back would get no entries for the rest of it, and would not be
// ready.
type transport struct {
	peers            *peerSet
	incoming         chan raft.RPC  // from other nodes
	heartbeatHandler func(raft.RPC) // answers heartbeats, even while raft is busy
}

func (t *transport) Consumer() <-chan raft.RPC { return t.incoming }
func (t *transport) LocalAddr() raft.ServerAddress {
	return raft.ServerAddress(serverID(t.peers.cfg.NodeID))
}
func (t *transport) EncodePeer(id raft.ServerID, _ raft.ServerAddress) []byte { return []byte(id) }
func (t *transport) DecodePeer(id []byte) raft.ServerAddress                  { return raft.ServerAddress(id) }
func (t *transport) SetHeartbeatHandler(handler func(raft.RPC))               { t.heartbeatHandler = handler }

// AppendEntriesPipeline refuses: with pipelining, a follower can get stuck until the leader
// restarts (hashicorp/raft issue 612).
func (t *transport) AppendEntriesPipeline(
	raft.ServerID, raft.ServerAddress,
) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (t *transport) RequestVote(id raft.ServerID, _ raft.ServerAddress, req *raft.RequestVoteRequest,
	resp *raft.RequestVoteResponse) error {
	return t.call(id, req, resp, nil)
}

func (t *transport) RequestPreVote(
	id raft.ServerID, _ raft.ServerAddress, req *raft.RequestPreVoteRequest,
	resp *raft.RequestPreVoteResponse,
) error {
	return t.call(id, req, resp, nil)
}

func (t *transport) TimeoutNow(id raft.ServerID, _ raft.ServerAddress, req *raft.TimeoutNowRequest,
	resp *raft.TimeoutNowResponse) error {
	return t.call(id, req, resp, nil)
}

func (t *transport) AppendEntries(
	id raft.ServerID, _ raft.ServerAddress, req *raft.AppendEntriesRequest,
	resp *raft.AppendEntriesResponse,
) error {
	if t.peers.server.watchdog.IsStalled() {
		t.peers.recordHeartbeat(parseNodeID(id), false)
		return errDiskStalled
	}
	if isHeartbeat(req) { // raft sends these from a goroutine of their own, with short pauses
		err := t.call(id, req, resp, nil)
		t.peers.recordHeartbeat(parseNodeID(id), err == nil)
		return err
	}
	return t.sendWhenReachable(parseNodeID(id), req.Term, func() error { return t.call(id, req, resp, nil) })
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
		return t.call(id, req, resp, data)
	})
}

// rpcPath returns the path under which nodes call each other with a request of raft's.
func rpcPath(req any) string { return "raft/" + strings.TrimPrefix(fmt.Sprintf("%T", req), "*raft.") }

// rpcTimeoutHeartbeats is how many heartbeats a call of raft's may take. The next one has to wait for it.
const rpcTimeoutHeartbeats = 3

// call has another node's raft answer. The content of a snapshot follows the request.
func (t *transport) call(id raft.ServerID, req, resp any, content []byte) error {
	const bytesPerTimeout = 256 << 10 // bytes of content that take no longer than none
	timeout := rpcTimeoutHeartbeats * heartbeatTimeout * time.Duration(1+len(content)/bytesPerTimeout)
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

// registerRaftRPC has this node's raft answer requests of a type.
func registerRaftRPC[Q any](t *transport) {
	t.peers.net.Handle(rpcPath(new(Q)), func(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
		req, respChan := new(Q), make(chan raft.RPCResponse, 1)
		reqJSON, content, _ := bytes.Cut(body, []byte("\n"))
		if err := json.Unmarshal(reqJSON, req); err != nil {
			return nil, err
		}
		rpc := raft.RPC{Command: req, Reader: bytes.NewReader(content), RespChan: respChan}
		if entries, ok := rpc.Command.(*raft.AppendEntriesRequest); ok && isHeartbeat(entries) {
			t.heartbeatHandler(rpc)
		} else {
			select {
			case t.incoming <- rpc:
			case <-ctx.Done():
			}
		}
		select {
		case resp := <-respChan:
			if resp.Error != nil {
				return nil, resp.Error
			}
			return json.Marshal(resp.Response)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
}

// isHeartbeat recognizes heartbeats as raft's own transport does.
func isHeartbeat(req *raft.AppendEntriesRequest) bool {
	return req.PrevLogEntry == 0 && req.PrevLogTerm == 0 && len(req.Entries) == 0 && req.LeaderCommitIndex == 0
}

const reachabilityPollInterval = 25 * time.Millisecond // how often deliver looks whether a node is back

var (
	// errDiskStalled is how a leader that cannot write stops leading: the others hear nothing from it
	// and elect another. It follows that one as soon as its disk answers again.
	errDiskStalled          = errors.New("the disk of this node does not answer: another is to lead")
	errReplicationAbandoned = errors.New("the node is away, and this one does not lead it any more")
)

// sendWhenReachable sends to a node. While that is away, it waits, and gives up when the node is no member
// any more or this one does not lead in the term. After a failure the node is pinged at once: so
// deliver knows that it is away before raft's pauses get long.
func (t *transport) sendWhenReachable(node uint16, term uint64, send func() error) error {
	r, ticker := t.peers.server, time.NewTicker(reachabilityPollInterval)
	defer ticker.Stop()
	for t.peers.isUnreachable(node) {
		_, member := r.servers()[node]
		if !member || r.isClosed() || !r.isLeader() || r.raft.CurrentTerm() != term {
			return errReplicationAbandoned
		}
		<-ticker.C
	}
	err := send()
	if err != nil && !r.isClosed() {
		t.peers.recordReachability(context.Background(), node, err)
		t.peers.pingNow()
	}
	return err
}
