package raftstate

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/peernet"
	"forebay/raftstate/storage"
	"forebay/wal/message"
)

const (
	askLimit  = 5 * time.Second // how long the other nodes get to answer a stopped one
	electWait = 5               // how many heartbeats those that have a state get to elect a leader

	callLacks = "raft/missing-accounts" // which of the caller's accounts does the node not have?
)

// stopped is a node whose appliance does not run, and which is about to give up its state, or to go
// on without the other nodes. It asks them first.
type stopped struct {
	*peers
	past   *fsm // nil if the state is missing or damaged
	group  string
	last   uint64                         // index of the last entry
	has    map[message.AccountID][]string // its accounts and their keys: see account.State.InForce
	leader pong                           // the answer of the node that leads; its Node is 0 if there is none
	lacks  []string                       // accounts of this node that the leader does not have
}

// ask pings the other nodes. If some have a state, it waits until they have elected a leader. The
// nodes answer whichever group they are in, because this one does not say in which it is.
func (s *stopped) ask(ctx context.Context) error {
	for until := time.Now().Add(electWait * heartbeat); ; {
		s.pingAll(ctx, s.others(), askLimit)
		elects := false
		for _, node := range s.others() {
			seen := s.get(node)
			elects = elects || !seen.away()
			if !seen.away() && seen.Led && seen.Term >= s.leader.Term {
				s.leader = seen.pong
			}
		}
		if s.leader.Node != 0 {
			err := s.compare(ctx)
			if peernet.CodeOf(err) != codeNotLeader {
				return err
			}
			s.leader = pong{} // it has just lost its quorum
		}
		if !elects || time.Now().After(until) {
			return nil
		}
		if !s.pause(ctx, shortly) {
			return context.Cause(ctx)
		}
	}
}

// openStopped returns a node that can ask. Its port stays closed. disk may be closed, too.
func openStopped(cfg Config, disk *storage.Storage, past *fsm) (*stopped, error) {
	cfg.Cluster.Listen = ""
	s := &stopped{peers: newPeers(cfg, &replica{cfg: cfg, disk: disk}), past: past, group: disk.ClusterID, last: disk.LastIndex,
		has: map[message.AccountID][]string{}}
	if past != nil {
		s.last, s.has = max(s.last, past.Index), past.Accounts.ActiveKeyIDs(time.Now())
	}
	return s, s.open(peernet.BackupInfo{})
}

// Elsewhere returns the node from which this one gets its accounts if it begins anew. The appliance
// must be stopped. 0 means that there is nothing to lose. The error says what would be lost, and
// what to do instead.
func Elsewhere(ctx context.Context, cfg Config) (from uint16, err error) {
	cfg = cfg.withDefaults()
	past, disk := stateIn(cfg.NodeID, cfg.Dir)
	if disk == nil {
		disk = &storage.Storage{}
	}
	s, err := openStopped(cfg, disk, past)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, s.net.Close()) }()
	if past != nil && len(s.has) == 0 {
		return 0, nil
	}
	if err := s.ask(ctx); err != nil {
		return 0, err
	}
	switch n := len(s.lacks); {
	case n > 0:
		return 0, fmt.Errorf("the group of node %d lacks %d accounts of this node, or keys of theirs: %s",
			s.leader.Node, n, strings.Join(s.lacks[:min(n, 10)], ", "))
	case s.leader.Node != 0 && (past != nil || s.leader.Member):
		return s.leader.Node, nil
	}
	for _, node := range s.others() {
		if b, _ := s.get(node).brings(); past != nil && b.OriginID == past.Origin && b.Index > s.last {
			return node, nil
		}
	}
	return 0, s.nowhere()
}

// compare finds out which accounts of this node the leader lacks.
func (s *stopped) compare(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, commandTimeout)
	defer cancel()
	body, err := json.Marshal(s.has)
	if err == nil {
		body, err = s.net.Call(ctx, s.leader.Node, callLacks, body)
	}
	if err == nil {
		err = json.Unmarshal(body, &s.lacks)
	}
	if err != nil {
		return fmt.Errorf("compare the accounts with those of node %d: %w", s.leader.Node, err)
	}
	return nil
}

// answerLacks answers a node that asks about its accounts, if this one leads and a majority follows
// it at this moment. Only accounts that the other node has named are in the answer.
func (a *Access) answerLacks(ctx context.Context, _ uint16, body []byte) ([]byte, error) {
	var has map[message.AccountID][]string
	if err := json.Unmarshal(body, &has); err != nil {
		return nil, fmt.Errorf("read accounts: %w", err)
	}
	r := a.state.replica
	if err := r.await(ctx, func() error { return r.raft.VerifyLeader().Error() }); err != nil {
		return nil, peernet.NewError(codeNotLeader, err.Error())
	}
	return json.Marshal(read(a.state, func(m *fsm) []string { return m.Accounts.MissingAccounts(has) }))
}

// nowhere says why no other node has the accounts of this one, and what to do.
func (s *stopped) nowhere() error {
	there := slices.DeleteFunc(s.others(), func(n uint16) bool { return s.get(n).away() })
	missing := s.missing(s.others())
	switch {
	case s.leader.Node != 0:
		return fmt.Errorf("node %d leads, and does not know this node: run `forebay cluster add %d %s` there first",
			s.leader.Node, s.cfg.NodeID, s.cfg.Cluster.Advertise)
	case len(there) > 0 && s.past == nil:
		return fmt.Errorf("node %d has the accounts, but its group has no leader: %s. Start the nodes that had a state; only if "+
			"those are lost for good, run `forebay cluster recover` on node %[1]d, and start it", there[0], missing)
	case len(there) > 0:
		return fmt.Errorf("node %d has the accounts, too, but no leader: start this node, and they may elect one", there[0])
	case s.past == nil && missing == "":
		return errors.New("there is no other node that has the accounts. If there is a backup: `forebay restore FILE --component raft`")
	case s.past == nil:
		return fmt.Errorf("no other node is known to have the accounts: %s. Start those that had them; or, if there is a backup: "+
			"`forebay restore FILE --component raft`", missing)
	case missing == "":
		return errors.New("there is no other node that has the accounts")
	}
	return fmt.Errorf("this node is the only one that is known to have the accounts: %s. If the disks of the others are lost for "+
		"good, run `forebay cluster recover` here: the others then get the accounts from this node", missing)
}

// Recover makes this node a group of its own, with the state that it has, after the others are lost
// for good. The appliance must not be running (storage.ErrInUse). Recover asks the others first,
// and refuses if one is not lost, or has newer accounts.
//
// What only the lost nodes had is gone. What stands in this node's log counts, even if the group
// had not agreed upon it yet. The group gets a new id, so a lost node that comes back with its
// state belongs to the old group and is refused. One that comes back empty joins without a vote, as
// it is still a member. lost names these nodes.
func Recover(ctx context.Context, cfg Config) (lost []uint16, err error) {
	cfg = cfg.withDefaults()
	cfg.Registerer = nil // nothing runs that could be measured
	disk, past, err := openDisk(&cfg)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, disk.Close()) }()
	members := map[uint16]string{}
	switch {
	case disk.HasState:
		for _, s := range disk.Members {
			members[nodeOf(s.ID)] = string(s.Address)
		}
	case past.Index > 0:
		maps.Copy(members, cfg.Cluster.Peers)
	default:
		return nil, errors.New("recover: this node has never been a member of a group")
	}
	delete(members, cfg.NodeID)
	lost = slices.Sorted(maps.Keys(members))
	s, err := openStopped(cfg, disk, past)
	if err == nil {
		err = errors.Join(s.ask(ctx), s.mayRecover(), s.net.Close())
	}
	if err != nil {
		return lost, err
	}
	if cfg.Cluster.alone() {
		members = nil
	}
	term, _ := disk.Log.GetUint64([]byte("CurrentTerm")) // 0 means that this node has never started raft
	past.Index = s.last + 1
	f := founding{cfg: cfg, disk: disk}
	if err := f.establish(past.state, max(term, 1), members); err != nil {
		return lost, err
	}
	return lost, f.forget()
}

// mayRecover returns an error if the group is not lost, or if another node should go on in place of
// this one.
func (s *stopped) mayRecover() error {
	if n := s.leader.Node; n != 0 && (s.leader.Group == s.group || s.group == "") {
		return fmt.Errorf("recover: refused: node %d answers, and leads the group: it is not lost. Start this node; "+
			"if it was removed, add it again: `forebay cluster add NODE ADDRESS`", n)
	} else if n != 0 {
		return fmt.Errorf("recover: refused: the others go on without this node, and node %d leads them. To have this node join "+
			"them: `forebay restore --component raft --empty`", n)
	}
	var refusal error
	for _, node := range s.others() {
		seen := s.get(node)
		brings, _ := seen.brings()
		switch {
		case errors.Is(seen.err, peernet.ErrTLSMismatch):
			return fmt.Errorf("recover: refused: node %d may not be lost: %w. Check the certificates of both (cluster.tls_*, "+
				"`forebay cluster certs`)", node, seen.err)
		case brings.Index > s.last && brings.OriginID == s.past.Origin:
			return fmt.Errorf("recover: refused: node %d has newer accounts, from a backup. Recover that node instead, and have "+
				"this one begin anew: `forebay restore --component raft --empty`", node)
		case seen.away(): // or empty
		case seen.Last > s.last:
			return fmt.Errorf("recover: refused: node %d answers, too, and has newer accounts. Start this node, and they may elect "+
				"a leader. If too many others are lost for that, stop both, recover and start node %[1]d, and have this one "+
				"begin anew: `forebay restore --component raft --empty`", node)
		default:
			refusal = fmt.Errorf("recover: refused: node %d answers, too: start this node, and they may elect a leader. "+
				"If too many others are lost for that, stop node %[1]d as well, recover and start this one, and have node %[1]d "+
				"begin anew: `forebay restore --component raft --empty`", node)
		}
	}
	return refusal
}
