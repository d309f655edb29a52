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

	"forebay/raftstate/secret"
	"forebay/raftstate/storage"
)

// bootstrapper brings an empty node (one without Raft state) into a cluster, by either
// bootstrapping a new cluster or joining an existing one.
type bootstrapper struct {
	cfg         Config
	raftStorage *storage.Storage
	peers       *peerSet
	// restoredBackup is the state from the backup that RestoreBackup restored. If no backup was
	// restored, restoredBackup.Index is 0.
	restoredBackup *fsm
	waitReason     atomic.Pointer[string] // why the node is still waiting, as shown in Status
}

// fastPingInterval is the ping interval while a node is waiting for one of three things: to join
// the cluster, to become ready, or to be promoted to voter.
const fastPingInterval = 100 * time.Millisecond

// bootstrapOrJoin pings the peers until this node can bootstrap or join a cluster, and then records
// the cluster's incarnation ID on disk. joined is false if ctx is done first.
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
		incarnationID, waitReason := b.tryJoinCluster(ctx, others)
		if incarnationID != "" {
			b.cfg.Logger.Info("raft: joined the cluster", "raft_cluster_id", incarnationID)
			b.peers.server.catchingUp.Store(true)
			return true, b.raftStorage.WriteIdentity(b.cfg.NodeID, incarnationID)
		}
		b.waitReason.Store(&waitReason)
		if ctx.Err() == nil && throttle.shouldLog(waitReason) {
			b.cfg.Logger.Warn("raft: this node has no state and is waiting: " + waitReason)
		}
		if !b.peers.waitForNextPing(ctx, fastPingInterval) {
			return false, nil
		}
	}
}

// logThrottle rate-limits a repeating log message: a new text is logged immediately, and an
// unchanged text once a minute.
type logThrottle struct {
	lastText     string
	lastLoggedAt time.Time
}

const logRepeatInterval = time.Minute

func (t *logThrottle) shouldLog(text string) bool {
	if text == t.lastText && time.Since(t.lastLoggedAt) < logRepeatInterval {
		return false
	}
	t.lastText, t.lastLoggedAt = text, time.Now()
	return true
}

// shouldBootstrap reports whether this node should bootstrap the cluster. Two conditions must hold:
//
//   - None of the initial members has Raft state.
//   - None of the initial members was restored from a backup that is newer than this node's backup.
//
// If several nodes qualify, the one with the lowest node ID bootstraps.
func (b *bootstrapper) shouldBootstrap(otherNodes []uint16) bool {
	for _, node := range otherNodes {
		backup, hasNoState := b.peers.infoFor(node).restoredBackup()
		backupIndex := backup.LastRaftIndex
		if !hasNoState || backupIndex > b.restoredBackup.AppliedIndex ||
			(backupIndex == b.restoredBackup.AppliedIndex && node < b.cfg.NodeID) {
			return false
		}
	}
	initialPeers := b.cfg.Cluster.Peers
	return len(initialPeers) == 0 || initialPeers[b.cfg.NodeID] != ""
}

// bootstrap creates a new cluster in which this node is the only voter. The other members join
// later; see Members.admitNodeWithoutState.
func (b *bootstrapper) bootstrap() error {
	s := b.restoredBackup.state
	// Bootstrapping must not finalize an upgrade. A restored cluster keeps the version of its
	// backup, and a node whose Raft state was reset keeps the version of its data directory.
	if s.AppliedIndex == 0 {
		s.Version = cmp.Or(b.cfg.Format.Recorded(), b.cfg.Format.Supported().Newest)
	}
	if err := b.cfg.Format.Raise("the new cluster", s.Version); err != nil {
		return fmt.Errorf("bootstrap cluster: %w", err)
	}
	s.AppliedIndex = firstIndexAfter(s.AppliedIndex)
	return b.writeInitialSnapshot(s, 1, b.cfg.Cluster.Peers)
}

// firstIndexAfter returns the first Raft index of a cluster that starts from a state with the given
// index. It is at least the Unix time in milliseconds, and so above the indexes that an earlier
// incarnation has reached since that state. Nodes compare indexes to decide which of two states is
// newer, and the store may hold the position of a stop that the state lacks.
func firstIndexAfter(index uint64) uint64 { return max(index+1, uint64(time.Now().UnixMilli())) }

// writeInitialSnapshot starts a new cluster with a new incarnation ID, by writing the cluster's
// first Raft snapshot. The snapshot contains the state s and the given member addresses, and makes
// this node the only voter. s.AppliedIndex must be higher than the index of any Raft log entry that
// this node has ever stored. The write is atomic: after a crash, the disk holds either the previous
// Raft state or the new cluster's state.
func (b *bootstrapper) writeInitialSnapshot(s state, term uint64, members map[uint16]string) error {
	localAddress := raft.ServerAddress(cmp.Or(b.cfg.Cluster.AdvertiseAddress, fmt.Sprintf("node-%d", b.cfg.NodeID)))
	servers := []raft.Server{{ID: serverID(b.cfg.NodeID), Address: localAddress}}
	for node, address := range members {
		if node != b.cfg.NodeID {
			servers = append(servers,
				raft.Server{Suffrage: raft.Nonvoter, ID: serverID(node), Address: raft.ServerAddress(address)})
		}
	}

	if s.LinkSigningSecret == "" {
		var err error
		if s.LinkSigningSecret, err = b.cfg.Keyring.Encrypt(secret.Text(rand.Text())); err != nil {
			return fmt.Errorf("bootstrap cluster: %w", err)
		}
	}

	incarnationID := rand.Text()
	if err := b.raftStorage.WriteIdentity(b.cfg.NodeID, incarnationID); err != nil {
		return err
	}
	s.ClusterID = cmp.Or(s.ClusterID, incarnationID)

	sink, _ := b.raftStorage.Snapshots.Create(raft.SnapshotVersionMax, s.AppliedIndex, term,
		raft.Configuration{Servers: servers}, s.AppliedIndex, nil)
	if err := errors.Join(s.encode(sink), sink.Close()); err != nil {
		return fmt.Errorf("bootstrap cluster: %w", err)
	}

	b.cfg.Logger.Info("raft: bootstrapped a new cluster",
		"raft_cluster_id", incarnationID, "index", s.AppliedIndex)
	return nil
}

// discardBackup deletes the file that RestoreBackup wrote. The file is not needed once the node is
// a member of a cluster.
func (b *bootstrapper) discardBackup() error {
	b.restoredBackup = nil
	// Unlike Remove, RemoveAll succeeds if the file is missing.
	return os.RemoveAll(filepath.Join(b.cfg.Dir, stagedBackupFile))
}

// tryJoinCluster finds a peer that knows the leader, and asks that peer to admit this node to the
// cluster. It returns either the cluster's incarnation ID or the reason why this node has to keep
// waiting.
func (b *bootstrapper) tryJoinCluster(
	ctx context.Context, otherNodes []uint16,
) (incarnationID string, waitingFor string) {
	if err := b.peers.checkSelfCompatible(); err != nil {
		return "", err.Error()
	}

	// peersWithState lists the peers that have Raft state but do not know of a leader. Later in
	// this function, the list is sorted by Raft log index, highest first.
	var peersWithState []uint16
	anyUnreachable := false // set if at least one peer does not respond at all
	for _, node := range otherNodes {
		switch p := b.peers.infoFor(node); {
		case p.pingFailed():
			anyUnreachable = anyUnreachable || !p.hasNoRaftState()
		case p.Leader == 0:
			peersWithState = append(peersWithState, node)
		default:
			return b.requestJoin(ctx, node)
		}
	}
	slices.SortFunc(peersWithState, func(x, y uint16) int {
		return cmp.Compare(b.peers.infoFor(y).LastIndex, b.peers.infoFor(x).LastIndex)
	})

	// Normally, joining requires a leader. There is an exception if this node was restored from a
	// backup and exactly one peer has Raft state: that peer can then admit this node. See
	// isOnlyNodeWithRaftState.
	if len(peersWithState) == 1 && !anyUnreachable && b.restoredBackup.AppliedIndex > 0 {
		if b.peers.infoFor(peersWithState[0]).LastIndex < b.restoredBackup.AppliedIndex {
			return "", fmt.Sprintf("on node %d: %s", peersWithState[0], staleStateAdvice)
		}
		if incarnationID, _ := b.requestJoin(ctx, peersWithState[0]); incarnationID != "" {
			return incarnationID, ""
		}
	}

	missingNodesText := b.peers.describeUnavailableNodes(otherNodes)
	switch {
	case len(peersWithState) > 0:
		return "", fmt.Sprintf("node %s has the accounts, but its cluster has no leader: %s. "+
			"Start the nodes that had Raft state; only if they are permanently lost, run "+
			"`forebay cluster recover` on node %d",
			strings.ReplaceAll(strings.Trim(fmt.Sprint(peersWithState), "[]"), " ", " and "), missingNodesText,
			peersWithState[0])
	case anyUnreachable:
		return "", "the cluster is bootstrapped once all nodes in cluster.peers are reachable: " + missingNodesText
	}
	return "", "all other nodes are empty too, and one of them will bootstrap the cluster"
}

func (b *bootstrapper) requestJoin(ctx context.Context, node uint16) (incarnationID string, waitReason string) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, _ := json.Marshal(pingRequest{Address: b.cfg.Cluster.AdvertiseAddress})
	body, err := b.peers.net.Call(ctx, node, rpcJoin, body)
	var resp joinResponse
	if err == nil {
		err = json.Unmarshal(body, &resp)
	}
	if err == nil {
		err = b.cfg.Format.Raise("the cluster", b.peers.infoFor(node).clusterFormat)
	}
	if err != nil {
		return "", "the request to join the cluster failed: " + err.Error()
	}
	return resp.IncarnationID, ""
}
