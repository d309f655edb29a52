package acceptance

import (
	"archive/zip"
	"bytes"
	"context"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/appliancetest"
	"forebay/appliance/group"
	"forebay/raftstate/roster"
)

// threeMachines are three appliances as processes, each on a machine of its own. A
// fourth is for services outside.
type threeMachines struct {
	*testing.T
	net   *appliancetest.Network
	certs string                    // directory of their certificates
	nodes [4]*appliancetest.Process // from 1
	asked int                       // accounts that were asked for
	made  []string                  // and acknowledged
	force string                    // what an operator last made of the breaker of e-mail, acknowledged
}

func startThreeMachines(t *testing.T, settings ...string) *threeMachines {
	w := newThreeMachines(t, settings...)
	w.start()
	return w
}

// newThreeMachines starts nothing yet.
func newThreeMachines(t *testing.T, settings ...string) *threeMachines {
	w := &threeMachines{T: t, net: appliancetest.NewNetwork(t, 4), certs: t.TempDir()}
	clusterCerts(t, w.certs, "1", "2", "3")
	peers := "{"
	for n := 1; n <= 3; n++ {
		peers += fmt.Sprintf("%d: '%s:7000', ", n, w.net.Address(n))
	}
	for n := 3; n >= 1; n-- {
		file := func(name string) string { return filepath.Join(w.certs, name) }
		p := appliancetest.NewProcess(t, t.TempDir(), fmt.Sprintf("FOREBAY_NODE=%d", n),
			fmt.Sprintf("FOREBAY_CLUSTER_LISTEN=%s:7000", w.net.Address(n)), "FOREBAY_CLUSTER_PEERS="+peers+"}",
			"FOREBAY_CLUSTER_TLS_CERT_FILE="+file(fmt.Sprintf("node-%d.pem", n)),
			"FOREBAY_CLUSTER_TLS_KEY_FILE="+file(fmt.Sprintf("node-%d-key.pem", n)), "FOREBAY_CLUSTER_TLS_CA_FILE="+file("ca.pem"))
		p.Set(settings...)
		p.InNamespace(w.net.Namespace(n))
		w.nodes[n] = p
	}
	return w
}

func (w *threeMachines) start() {
	w.Helper()
	for n := 3; n >= 1; n-- {
		w.nodes[n].Spawn()
	}
	for n := 1; n <= 3; n++ {
		w.nodes[n].AwaitReady(time.Minute)
	}
}

func (w *threeMachines) status(n int) roster.Status {
	c := w.nodes[n].Admin()
	defer c.Close()
	ctx, cancel := context.WithTimeout(w.Context(), time.Second)
	defer cancel()
	s, err := c.Cluster(ctx)
	if err != nil {
		return roster.Status{}
	}
	return s
}

// leader waits for a leader that a majority of the nodes agree on.
func (w *threeMachines) leader() int {
	w.Helper()
	var leader int
	appliancetest.Eventually(w, time.Minute, "a majority agree on a leader", func() bool {
		votes := map[int]int{}
		for n := 1; n <= 3; n++ {
			s := w.status(n)
			if votes[int(s.Leader)]++; s.Leader != 0 && votes[int(s.Leader)] == 2 {
				leader = int(s.Leader)
				return true
			}
		}
		return false
	})
	return leader
}

// create makes an account on a node, another each time: one whose answer did not come
// may have been made.
func (w *threeMachines) create(n int) error {
	w.asked++
	id := fmt.Sprintf("account-%d", w.asked)
	c := w.nodes[n].Admin()
	defer c.Close()
	ctx, cancel := context.WithTimeout(w.Context(), 5*time.Second)
	defer cancel()
	_, err := c.CreateAccount(ctx, group.CreateAccount{ID: id, Tier: "test"})
	if err == nil {
		w.made = append(w.made, id)
	}
	return err
}

// flip forces the breaker of e-mail open, or closed where it is that.
func (w *threeMachines) flip(n int) error {
	c := w.nodes[n].Admin()
	defer c.Close()
	ctx, cancel := context.WithTimeout(w.Context(), 5*time.Second)
	defer cancel()
	action, force := "open", "open"
	if w.force == force {
		action, force = "close", "closed"
	}
	_, err := c.ForceBreaker(ctx, "email", action)
	if err == nil {
		w.force = force
	}
	return err
}

// forcedOn is what a node says an operator made of it.
func (w *threeMachines) forcedOn(n int) string {
	c := w.nodes[n].Admin()
	defer c.Close()
	ctx, cancel := context.WithTimeout(w.Context(), 5*time.Second)
	defer cancel()
	list, err := c.Breakers(ctx)
	if err != nil {
		return err.Error()
	}
	for _, b := range list {
		if b.Name == "email" {
			return string(b.Forced)
		}
	}
	return ""
}

// goesOn wants one of these nodes to take changes within a minute.
func (w *threeMachines) goesOn(nodes ...int) {
	w.Helper()
	began := time.Now()
	defer func() { w.Logf("changes are taken after %v", time.Since(began).Round(time.Millisecond)) }()
	appliancetest.Eventually(w, time.Minute, "changes are taken", func() bool {
		for _, n := range nodes {
			if w.create(n) == nil && w.flip(n) == nil {
				return true
			}
		}
		return false
	})
}

// healthy wants, with all undone, one leader, everybody caught up, all that was
// acknowledged on every node, and the breakers the same on all.
func (w *threeMachines) healthy() {
	w.Helper()
	began := time.Now()
	defer func() { w.Logf("healthy after %v", time.Since(began).Round(time.Millisecond)) }()
	w.net.Heal()
	w.goesOn(1, 2, 3)
	appliancetest.Eventually(w, time.Minute, "all nodes have every acknowledged account, and agree on the breaker", func() bool {
		leader := w.status(1).Leader
		for n := 1; n <= 3; n++ {
			c := w.nodes[n].Admin()
			accounts, err := c.Accounts(w.Context())
			c.Close()
			if s := w.status(n); err != nil || s.Leader == 0 || s.Leader != leader || w.forcedOn(n) != w.force {
				return false
			}
			have := map[string]bool{}
			for _, a := range accounts {
				have[a.ID] = true
			}
			for _, id := range w.made {
				if !have[id] {
					return false
				}
			}
		}
		return true
	})
}

func others(n int) []int {
	return [][]int{nil, {2, 3}, {1, 3}, {1, 2}}[n]
}

// sameState wants the replicated state of the three to be the same.
func (w *threeMachines) sameState(words ...string) {
	w.Helper()
	var nodes []appliancetest.Admin
	for _, n := range w.nodes[1:] {
		c := n.Admin()
		defer c.Close()
		nodes = append(nodes, c)
	}
	sameState(w.T, nodes, words...)
}

// overload has clients ask all nodes for more than the tight plan of a key. check ends
// that, and wants the plan to have been kept at all times.
func (w *threeMachines) overload(key string) (takings *appliancetest.Takings, check func()) {
	takings = appliancetest.NewTakings()
	ctx, stop := context.WithCancel(w.Context())
	var load sync.WaitGroup
	for n := 1; n <= 3; n++ {
		load.Go(func() { takings.Load(ctx, w.target(n, key), n, 2, 50*time.Millisecond) })
	}
	w.Cleanup(load.Wait)
	w.Cleanup(stop)
	return takings, func() {
		w.Helper()
		w.pressed(takings)
		stop()
		load.Wait()
		w.Logf("account at its limit: %s", takings.Summary())
		must(w.T, "the limit", takings.Check(failoverWindow, tightRate, tightBurst))
	}
}

// pressed waits until an account on the tight plan was refused something, and had half of
// its plan in a window: else it says nothing that it never had more than the plan.
func (w *threeMachines) pressed(hot *appliancetest.Takings) {
	w.Helper()
	appliancetest.Eventually(w, time.Minute, "the account is at its limit", func() bool {
		return hot.Count("429 rate_limited") > 0 && hot.Check(failoverWindow, tightRate/2, tightBurst) != nil
	})
}

// TestClusterNetworkFaults does to three machines what networks and kernels do,
// while an account asks all of them for more than its plan. It needs root. After
// each fault the group is healthy again, the nodes agree, nothing that was
// acknowledged is lost, and the account never got more than its plan.
func TestClusterNetworkFaults(t *testing.T) {
	t.Parallel()
	w := startThreeMachines(t, "FOREBAY_RATE_LIMITING_WINDOW="+failoverWindow.String(), failoverTiers, hardLimit)
	w.healthy()
	hot, limited := w.overload(w.key("hot", "tight"))

	// A leader that stands still is replaced; awake again, it follows.
	stopped := w.leader()
	w.nodes[stopped].Signal(syscall.SIGSTOP)
	w.goesOn(others(stopped)...)
	w.nodes[stopped].Signal(syscall.SIGCONT)
	w.healthy()

	// A leader whose packets get nowhere, while it hears all the others.
	mute := w.leader()
	for _, o := range others(mute) {
		w.net.Cut(mute, o)
	}
	if w.net.Ping(mute, others(mute)[0]) {
		t.Error("the cut was no cut")
	}
	w.goesOn(others(mute)...)
	w.healthy()

	// A leader that is alone takes nothing, and the others go on.
	alone := w.leader()
	w.net.Isolate(alone)
	w.goesOn(others(alone)...)
	if err := w.create(alone); err == nil {
		t.Error("a node without a majority took a change")
	}
	w.healthy()

	// One follower never hears the other: for good, and all three make progress. A busy
	// machine may cost a leader its place, but not each time.
	stays := false
	for try := 0; try < 3 && !stays; try++ {
		leader := w.leader()
		w.net.Cut(others(leader)[0], others(leader)[1])
		for range 3 {
			for n := 1; n <= 3; n++ {
				w.goesOn(n)
			}
		}
		stays = w.leader() == leader
		w.healthy()
	}
	if !stays {
		t.Error("the leader changed each time: two followers that do not hear each other are no reason")
	}

	// Three of ten packets are lost, whichever they are: slower, and all goes on.
	w.net.Lose(30)
	taken := hot.Count("202")
	appliancetest.Eventually(t, time.Minute, "a hundred packets are lost", func() bool { return w.net.Lost() >= 100 })
	for range 3 {
		w.goesOn(1, 2, 3)
	}
	appliancetest.Eventually(t, time.Minute, "the account at its limit gets more of its plan", func() bool { return hot.Count("202") >= taken+tightRate })
	t.Logf("%d packets were lost meanwhile", w.net.Lost())
	w.healthy()
	t.Logf("%d changes acknowledged, all of them on all nodes", len(w.made))
	limited()
	w.sameState(`"account":"hot"`, `"spent"`, `"email"`)
}

// sameState wants the replicated state to be the same on all nodes, byte for byte, as
// their backups have it, with each of these words in it. The nodes are asked at once,
// and again, until all have it as of the same command: a snapshot begins with the cluster
// time of that, and commands that come when all is quiet are apart.
func sameState(t *testing.T, nodes []appliancetest.Admin, words ...string) {
	t.Helper()
	states := make([]string, len(nodes))
	appliancetest.Eventually(t, time.Minute, "all nodes are at the same command", func() bool {
		var all sync.WaitGroup
		for i, c := range nodes {
			all.Go(func() { states[i] = stateIn(t, c) })
		}
		all.Wait()
		head, _, _ := strings.Cut(states[0], `"accounts"`)
		for _, s := range states {
			if !strings.HasPrefix(s, head+`"accounts"`) {
				return false
			}
		}
		return head != ""
	})
	for _, s := range states {
		if diff := cmp.Diff(strings.Split(states[0], ","), strings.Split(s, ",")); diff != "" {
			t.Errorf("nodes have another state as of the same command:\n%s", diff)
		}
	}
	for _, word := range words {
		if !strings.Contains(states[0], word) {
			t.Errorf("the state has no %s, so that it is the same says little:\n%s", word, states[0])
		}
	}
	t.Logf("%d nodes have the same %d bytes of state", len(nodes), len(states[0]))
}

// stateIn is the replicated state in a node's backup; empty means it gave none.
func stateIn(t *testing.T, c appliancetest.Admin) string {
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	var backup bytes.Buffer
	if _, err := c.Backup(ctx, &backup); err != nil {
		return ""
	}
	z, err := zip.NewReader(bytes.NewReader(backup.Bytes()), int64(backup.Len()))
	if err != nil {
		t.Errorf("read a backup: %v", err)
		return ""
	}
	f, err := z.Open("raft")
	if err != nil {
		t.Errorf("read a backup: %v", err)
		return ""
	}
	defer f.Close()
	state, err := io.ReadAll(f)
	if err != nil {
		t.Errorf("read a backup: %v", err)
	}
	return string(state)
}
