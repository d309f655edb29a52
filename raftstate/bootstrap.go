package raftstate

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"

	"forebay/raftstate/storage"
)

// bootstrapper brings a node that is empty into a group: it founds one or joins one.
type bootstrapper struct {
	cfg        Config
	disk       *storage.Storage
	peers      *peerSet
	backup     *fsm                   // the state that the node brings from a backup; its Index is 0 if it has none
	waitingFor atomic.Pointer[string] // what the node waits for, for operators
}

const fastPingInterval = 100 * time.Millisecond // the pause between pings while a node waits to join, to be ready or to get its vote

// bootstrapOrJoin has the node's disk belong to a group, as soon as that is possible. in is false if ctx has
// ended before.
func (b *bootstrapper) bootstrapOrJoin(ctx context.Context) (joined bool, err error) {
	var throttle logThrottle
	for {
		others := b.peers.otherNodes()
		b.peers.pingAll(ctx, others, pingTimeout)
		if ctx.Err() != nil {
			return false, nil
		}
		if b.shouldBootstrap(others) {
			return true, b.bootstrap()
		}
		incarnationID, waitingFor := b.tryJoin(ctx, others)
		if incarnationID != "" {
			b.cfg.Logger.Info("raft: this node has joined the group", "raft_cluster_id", incarnationID)
			b.peers.server.catchingUp.Store(true)
			return true, b.disk.WriteIdentity(b.cfg.NodeID, incarnationID)
		}
		b.waitingFor.Store(&waitingFor)
		if ctx.Err() == nil && throttle.shouldLog(waitingFor) {
			b.cfg.Logger.Warn("raft: this node has no state, and waits: " + waitingFor)
		}
		if !b.peers.waitForNextPing(ctx, fastPingInterval) {
			return false, nil
		}
	}
}

// logThrottle says when a text is to be logged: at once if it is new, else once a minute.
type logThrottle struct {
	lastText   string
	lastLogged time.Time
}

const logRepeatInterval = time.Minute

func (t *logThrottle) shouldLog(text string) bool {
	if text == t.lastText && time.Since(t.lastLogged) < logRepeatInterval {
		return false
	}
	t.lastText, t.lastLogged = text, time.Now()
	return true
}

// shouldBootstrap reports whether this node is to found the group: all of its first members must be empty,
// and of these it must bring the newest state from a backup. If several bring the same, the lowest
// number founds it.
func (b *bootstrapper) shouldBootstrap(others []uint16) bool {
	for _, node := range others {
		backup, empty := b.peers.get(node).backupInfo()
		if backupIndex := backup.Index; !empty || backupIndex > b.backup.Index || backupIndex == b.backup.Index && node < b.cfg.NodeID {
			return false
		}
	}
	initialPeers := b.cfg.Cluster.Peers
	return len(initialPeers) == 0 || initialPeers[b.cfg.NodeID] != ""
}

// bootstrap begins a group. Its other members join it when they can: see Members.admit.
func (b *bootstrapper) bootstrap() error {
	s := b.backup.state
	// Of two groups, the one that was founded later has the higher numbers. So nodes can tell which
	// state is newer.
	s.Index = max(s.Index+1, uint64(time.Now().UnixMilli()))
	return b.writeInitialSnapshot(s, 1, b.cfg.Cluster.Peers)
}

// writeInitialSnapshot writes the first snapshot of a group, with its state and the addresses of its members.
// Only this node has a vote. s.Index must be higher than that of all entries that this node has
// had. A crash leaves either what was there before, or the group.
func (b *bootstrapper) writeInitialSnapshot(s state, term uint64, members map[uint16]string) error {
	localAddress := raft.ServerAddress(cmp.Or(b.cfg.Cluster.Advertise, fmt.Sprintf("node-%d", b.cfg.NodeID)))
	servers := []raft.Server{{ID: serverID(b.cfg.NodeID), Address: localAddress}}
	for node, address := range members {
		if node != b.cfg.NodeID {
			servers = append(servers, raft.Server{Suffrage: raft.Nonvoter, ID: serverID(node), Address: raft.ServerAddress(address)})
		}
	}
	incarnationID := rand.Text()
	if err := b.disk.WriteIdentity(b.cfg.NodeID, incarnationID); err != nil {
		return err
	}
	s.ClusterID, s.SigningSecret = cmp.Or(s.ClusterID, incarnationID), cmp.Or(s.SigningSecret, rand.Text())
	sink, _ := b.disk.Snapshots.Create(raft.SnapshotVersionMax, s.Index, term, raft.Configuration{Servers: servers}, s.Index, nil)
	if err := errors.Join(s.encode(sink), sink.Close()); err != nil {
		return fmt.Errorf("found group: %w", err)
	}
	b.cfg.Logger.Info("raft: this node has founded a group", "raft_cluster_id", incarnationID, "index", s.Index)
	return nil
}

// discardBackup drops the backup of a node that is in a group now.
func (b *bootstrapper) discardBackup() error {
	b.backup = nil
	return os.RemoveAll(filepath.Join(b.cfg.Dir, backupFile)) // there may be none
}

// tryJoin asks a node that knows a leader to let this one into the group. waits says why it is not in
// yet.
func (b *bootstrapper) tryJoin(ctx context.Context, others []uint16) (incarnationID string, waitingFor string) {
	var withState []uint16  // nodes that have a state, and no leader; the newest first
	anyUnreachable := false // a node does not answer
	for _, node := range others {
		switch p := b.peers.get(node); {
		case p.pingFailed():
			anyUnreachable = anyUnreachable || !p.isEmpty()
		case p.Leader == 0:
			withState = append(withState, node)
		default:
			return b.requestJoin(ctx, node)
		}
	}
	slices.SortFunc(withState, func(x, y uint16) int { return cmp.Compare(b.peers.get(y).LastIndex, b.peers.get(x).LastIndex) })
	if len(withState) == 1 && !anyUnreachable && b.backup.Index > 0 { // that node may let this one in without a leader: see isOnlyNodeWithState
		if b.peers.get(withState[0]).LastIndex < b.backup.Index {
			return "", fmt.Sprintf("on node %d: %s", withState[0], staleStateAdvice)
		}
		if incarnationID, _ := b.requestJoin(ctx, withState[0]); incarnationID != "" {
			return incarnationID, ""
		}
	}
	missing := b.peers.describeMissing(others)
	switch {
	case len(withState) > 0:
		return "", fmt.Sprintf("node %s has the accounts, but its group has no leader: %s. Start the nodes that had a state; "+
			"only if those are lost for good, run `forebay cluster recover` on node %d",
			strings.ReplaceAll(strings.Trim(fmt.Sprint(withState), "[]"), " ", " and "), missing, withState[0])
	case anyUnreachable:
		return "", "a group is founded when all nodes in cluster.peers are there: " + missing
	}
	return "", "the others are empty, too, and one of them founds the group"
}

func (b *bootstrapper) requestJoin(ctx context.Context, node uint16) (incarnationID string, waitingFor string) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, _ := json.Marshal(ping{Address: b.cfg.Cluster.Advertise})
	resp, err := b.peers.net.Call(ctx, node, rpcJoin, body)
	if err != nil {
		return "", "the group does not take it in: " + err.Error()
	}
	return string(resp), ""
}
