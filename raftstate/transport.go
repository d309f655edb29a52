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
	peers *peers
	calls chan raft.RPC  // from other nodes
	beat  func(raft.RPC) // answers heartbeats, even while raft is busy
}

func (t *transport) Consumer() <-chan raft.RPC { return t.calls }
func (t *transport) LocalAddr() raft.ServerAddress {
	return raft.ServerAddress(serverID(t.peers.cfg.NodeID))
}
func (t *transport) EncodePeer(id raft.ServerID, _ raft.ServerAddress) []byte { return []byte(id) }
func (t *transport) DecodePeer(id []byte) raft.ServerAddress                  { return raft.ServerAddress(id) }
func (t *transport) SetHeartbeatHandler(beat func(raft.RPC))                  { t.beat = beat }

// AppendEntriesPipeline refuses: with pipelining, a follower can get stuck until the leader
// restarts (hashicorp/raft issue 612).
func (t *transport) AppendEntriesPipeline(
	raft.ServerID, raft.ServerAddress,
) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (t *transport) RequestVote(id raft.ServerID, _ raft.ServerAddress, q *raft.RequestVoteRequest,
	r *raft.RequestVoteResponse) error {
	return t.call(id, q, r, nil)
}

func (t *transport) RequestPreVote(
	id raft.ServerID, _ raft.ServerAddress, q *raft.RequestPreVoteRequest,
	r *raft.RequestPreVoteResponse,
) error {
	return t.call(id, q, r, nil)
}

func (t *transport) TimeoutNow(id raft.ServerID, _ raft.ServerAddress, q *raft.TimeoutNowRequest,
	r *raft.TimeoutNowResponse) error {
	return t.call(id, q, r, nil)
}

func (t *transport) AppendEntries(
	id raft.ServerID, _ raft.ServerAddress, q *raft.AppendEntriesRequest,
	r *raft.AppendEntriesResponse,
) error {
	if t.peers.replica.watch.IsStalled() {
		t.peers.beat(nodeOf(id), false)
		return errStalled
	}
	if isHeartbeat(q) { // raft sends these from a goroutine of their own, with short pauses
		err := t.call(id, q, r, nil)
		t.peers.beat(nodeOf(id), err == nil)
		return err
	}
	return t.deliver(nodeOf(id), q.Term, func() error { return t.call(id, q, r, nil) })
}

func (t *transport) InstallSnapshot(
	id raft.ServerID, _ raft.ServerAddress, q *raft.InstallSnapshotRequest,
	r *raft.InstallSnapshotResponse, content io.Reader,
) error {
	return t.deliver(nodeOf(id), q.Term, func() error {
		text, err := io.ReadAll(content)
		if err != nil {
			return err
		}
		return t.call(id, q, r, text)
	})
}

// callPath returns the path under which nodes call each other with a request of raft's.
func callPath(q any) string { return "raft/" + strings.TrimPrefix(fmt.Sprintf("%T", q), "*raft.") }

// silence is how many heartbeats a call of raft's may take. The next one has to wait for it.
const silence = 3

// call has another node's raft answer. The content of a snapshot follows the request.
func (t *transport) call(id raft.ServerID, q, answer any, content []byte) error {
	const quick = 256 << 10 // bytes of content that take no longer than none
	limit := silence * heartbeat * time.Duration(1+len(content)/quick)
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	body, err := json.Marshal(q)
	if err == nil {
		body, err = t.peers.net.Call(ctx, nodeOf(id), callPath(q), slices.Concat(body, []byte("\n"), content))
	}
	if err != nil {
		return err
	}
	return json.Unmarshal(body, answer)
}

// answerRaft has this node's raft answer requests of a type.
func answerRaft[Q any](t *transport) {
	t.peers.net.Handle(callPath(new(Q)), func(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
		q, answer := new(Q), make(chan raft.RPCResponse, 1)
		request, content, _ := bytes.Cut(body, []byte("\n"))
		if err := json.Unmarshal(request, q); err != nil {
			return nil, err
		}
		rpc := raft.RPC{Command: q, Reader: bytes.NewReader(content), RespChan: answer}
		if entries, ok := rpc.Command.(*raft.AppendEntriesRequest); ok && isHeartbeat(entries) {
			t.beat(rpc)
		} else {
			select {
			case t.calls <- rpc:
			case <-ctx.Done():
			}
		}
		select {
		case a := <-answer:
			if a.Error != nil {
				return nil, a.Error
			}
			return json.Marshal(a.Response)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	})
}

// isHeartbeat recognizes heartbeats as raft's own transport does.
func isHeartbeat(q *raft.AppendEntriesRequest) bool {
	return q.PrevLogEntry == 0 && q.PrevLogTerm == 0 && len(q.Entries) == 0 && q.LeaderCommitIndex == 0
}

const awaitLook = 25 * time.Millisecond // how often deliver looks whether a node is back

var (
	// errStalled is how a leader that cannot write stops leading: the others hear nothing from it
	// and elect another. It follows that one as soon as its disk answers again.
	errStalled   = errors.New("the disk of this node does not answer: another is to lead")
	errLeftAlone = errors.New("the node is away, and this one does not lead it any more")
)

// deliver sends to a node. While that is away, it waits, and gives up when the node is no member
// any more or this one does not lead in the term. After a failure the node is pinged at once: so
// deliver knows that it is away before raft's pauses get long.
func (t *transport) deliver(node uint16, term uint64, send func() error) error {
	r, look := t.peers.replica, time.NewTicker(awaitLook)
	defer look.Stop()
	for t.peers.isAway(node) {
		_, member := r.servers()[node]
		if !member || r.isClosed() || !r.leads() || r.raft.CurrentTerm() != term {
			return errLeftAlone
		}
		<-look.C
	}
	err := send()
	if err != nil && !r.isClosed() {
		t.peers.record(context.Background(), node, err)
		t.peers.pingNow()
	}
	return err
}
