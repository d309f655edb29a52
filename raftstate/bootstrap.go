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

// founding brings a node that is empty into a group: it founds one or joins one.
type founding struct {
	cfg   Config
	disk  *storage.Storage
	peers *peers
	past  *fsm                   // the state that the node brings from a backup; its Index is 0 if it has none
	waits atomic.Pointer[string] // what the node waits for, for operators
}

const shortly = 100 * time.Millisecond // the pause between pings while a node waits to join, to be ready or to get its vote

// enter has the node's disk belong to a group, as soon as that is possible. in is false if ctx has
// ended before.
func (f *founding) enter(ctx context.Context) (in bool, err error) {
	var said reminder
	for {
		others := f.peers.others()
		f.peers.pingAll(ctx, others, pingTimeout)
		if ctx.Err() != nil {
			return false, nil
		}
		if f.mayFound(others) {
			return true, f.found()
		}
		group, waits := f.join(ctx, others)
		if group != "" {
			f.cfg.Logger.Info("raft: this node has joined the group", "raft_cluster_id", group)
			f.peers.replica.behind.Store(true)
			return true, f.disk.WriteIdentity(f.cfg.NodeID, group)
		}
		f.waits.Store(&waits)
		if ctx.Err() == nil && said.due(waits) {
			f.cfg.Logger.Warn("raft: this node has no state, and waits: " + waits)
		}
		if !f.peers.pause(ctx, shortly) {
			return false, nil
		}
	}
}

// reminder says when a text is to be logged: at once if it is new, else once a minute.
type reminder struct {
	text string
	at   time.Time
}

const remindEvery = time.Minute

func (r *reminder) due(text string) bool {
	if text == r.text && time.Since(r.at) < remindEvery {
		return false
	}
	r.text, r.at = text, time.Now()
	return true
}

// mayFound reports whether this node is to found the group: all of its first members must be empty,
// and of these it must bring the newest state from a backup. If several bring the same, the lowest
// number founds it.
func (f *founding) mayFound(others []uint16) bool {
	for _, node := range others {
		brings, empty := f.peers.get(node).brings()
		if has := brings.Index; !empty || has > f.past.Index || has == f.past.Index && node < f.cfg.NodeID {
			return false
		}
	}
	first := f.cfg.Cluster.Peers
	return len(first) == 0 || first[f.cfg.NodeID] != ""
}

// found begins a group. Its other members join it when they can: see Members.admit.
func (f *founding) found() error {
	s := f.past.state
	// Of two groups, the one that was founded later has the higher numbers. So nodes can tell which
	// state is newer.
	s.Index = max(s.Index+1, uint64(time.Now().UnixMilli()))
	return f.establish(s, 1, f.cfg.Cluster.Peers)
}

// establish writes the first snapshot of a group, with its state and the addresses of its members.
// Only this node has a vote. s.Index must be higher than that of all entries that this node has
// had. A crash leaves either what was there before, or the group.
func (f *founding) establish(s state, term uint64, members map[uint16]string) error {
	here := raft.ServerAddress(cmp.Or(f.cfg.Cluster.Advertise, fmt.Sprintf("node-%d", f.cfg.NodeID)))
	servers := []raft.Server{{ID: serverID(f.cfg.NodeID), Address: here}}
	for node, at := range members {
		if node != f.cfg.NodeID {
			servers = append(servers, raft.Server{Suffrage: raft.Nonvoter, ID: serverID(node), Address: raft.ServerAddress(at)})
		}
	}
	group := rand.Text()
	if err := f.disk.WriteIdentity(f.cfg.NodeID, group); err != nil {
		return err
	}
	s.Origin, s.Seal = cmp.Or(s.Origin, group), cmp.Or(s.Seal, rand.Text())
	sink, _ := f.disk.Snapshots.Create(raft.SnapshotVersionMax, s.Index, term, raft.Configuration{Servers: servers}, s.Index, nil)
	if err := errors.Join(s.encode(sink), sink.Close()); err != nil {
		return fmt.Errorf("found group: %w", err)
	}
	f.cfg.Logger.Info("raft: this node has founded a group", "raft_cluster_id", group, "index", s.Index)
	return nil
}

// forget drops the backup of a node that is in a group now.
func (f *founding) forget() error {
	f.past = nil
	return os.RemoveAll(filepath.Join(f.cfg.Dir, backupFile)) // there may be none
}

// join asks a node that knows a leader to let this one into the group. waits says why it is not in
// yet.
func (f *founding) join(ctx context.Context, others []uint16) (group string, waits string) {
	var with []uint16 // nodes that have a state, and no leader; the newest first
	silent := false   // a node does not answer
	for _, node := range others {
		switch p := f.peers.get(node); {
		case p.away():
			silent = silent || !p.empty()
		case p.Leader == 0:
			with = append(with, node)
		default:
			return f.askIn(ctx, node)
		}
	}
	slices.SortFunc(with, func(a, b uint16) int { return cmp.Compare(f.peers.get(b).Last, f.peers.get(a).Last) })
	if len(with) == 1 && !silent && f.past.Index > 0 { // that node may let this one in without a leader: see lastHolder
		if f.peers.get(with[0]).Last < f.past.Index {
			return "", fmt.Sprintf("on node %d: %s", with[0], beginAnew)
		}
		if group, _ := f.askIn(ctx, with[0]); group != "" {
			return group, ""
		}
	}
	missing := f.peers.missing(others)
	switch {
	case len(with) > 0:
		return "", fmt.Sprintf("node %s has the accounts, but its group has no leader: %s. Start the nodes that had a state; "+
			"only if those are lost for good, run `forebay cluster recover` on node %d",
			strings.ReplaceAll(strings.Trim(fmt.Sprint(with), "[]"), " ", " and "), missing, with[0])
	case silent:
		return "", "a group is founded when all nodes in cluster.peers are there: " + missing
	}
	return "", "the others are empty, too, and one of them founds the group"
}

func (f *founding) askIn(ctx context.Context, node uint16) (group string, waits string) {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, _ := json.Marshal(ping{Address: f.cfg.Cluster.Advertise})
	text, err := f.peers.net.Call(ctx, node, callJoin, body)
	if err != nil {
		return "", "the group does not take it in: " + err.Error()
	}
	return string(text), ""
}
