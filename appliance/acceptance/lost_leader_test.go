package acceptance

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/raftstate/limiter"
)

// The plan that a hot account is held to while leaders fail, and that of the
// accounts that stay well under theirs. Messages in a window; burst. What a node has
// in stock of a plan is a part of what the window allows, so in this short one the roomy
// plan is six times as large: it is to its accounts what, in a minute, a plan is of
// which they use a third.
const (
	failoverWindow = 10 * time.Second
	tightRate      = 300
	tightBurst     = 60
	// Nodes that go on alone would add their part of it.
	hardLimit     = "FOREBAY_RATE_LIMITING_WITHOUT_QUORUM=refuse"
	failoverTiers = "FOREBAY_RATE_LIMITING_TIERS={test: {requests_per_minute: 100000000, burst: 1000000, concurrent: 100000}, " +
		"tight: {requests_per_minute: 300, burst: 60, concurrent: 50}, roomy: {requests_per_minute: 6000, burst: 1200, concurrent: 100}}"
)

// key makes an account with a key on a plan.
func (w *threeMachines) key(id, tier string) string {
	w.Helper()
	c := w.nodes[1].Admin()
	defer c.Close()
	return appliancetest.Account(w, c, id, tier)
}

// target is a node as a client with that key sees it.
func (w *threeMachines) target(n int, key string) appliancetest.Target {
	t := w.nodes[n].Target()
	t.Key = key
	return t
}

// cold are accounts that no node knows anything of; each is good for one request.
type cold struct {
	keys []string
	mu   sync.Mutex // guards all below
	took []time.Duration
	not  map[string]int // answers that are not 202
}

// ask sends the first request of each of the next n accounts, one every 40 ms,
// alternating between nodes, and waits for the answers.
func (c *cold) ask(w *threeMachines, n int, nodes []int) {
	var all sync.WaitGroup
	for i, key := range c.keys[:n] {
		all.Go(func() {
			k := appliancetest.NewTakings()
			a := k.Submit(w.target(nodes[i%len(nodes)], key), 0)
			c.mu.Lock()
			defer c.mu.Unlock()
			c.took = append(c.took, a.Took)
			if a.Status != http.StatusAccepted {
				c.not[fmt.Sprint(a.Status, " ", a.Code)]++
			}
		})
		<-time.After(40 * time.Millisecond)
	}
	all.Wait()
	c.keys = c.keys[n:]
	slices.Sort(c.took)
}

// TestClusterLeaderFails kills a leader under load, and then lets the disk of the
// next one stall, with the times that are the default. Accounts that are warm do
// not notice, cold ones wait for the election at most, and an account at its limit
// never gets more than its plan. It needs root.
func TestClusterLeaderFails(t *testing.T) {
	t.Parallel()
	w := startThreeMachines(t, "FOREBAY_RATE_LIMITING_WINDOW="+failoverWindow.String(), failoverTiers, hardLimit)
	hotKey := w.key("hot", "tight")
	var warmKeys, freeKeys []string
	for i := range warmAccounts {
		warmKeys = append(warmKeys, w.key(fmt.Sprint("warm-", i), "roomy"))
		freeKeys = append(freeKeys, w.key(fmt.Sprint("free-", i), "test"))
	}
	strangers := &cold{not: map[string]int{}}
	for i := range 60 {
		strangers.keys = append(strangers.keys, w.key(fmt.Sprint("cold-", i), "test"))
	}

	hot := appliancetest.NewTakings()
	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	for n := 1; n <= 3; n++ {
		load.Go(func() { hot.Load(ctx, w.target(n, hotKey), n, 2, 50*time.Millisecond) })
	}
	warm, free := w.steady(ctx, &load, warmKeys), w.steady(ctx, &load, freeKeys)
	defer load.Wait()
	defer stop()
	appliancetest.Eventually(t, 3*time.Minute, "the limit is reached, and the others are warm", func() bool {
		return hot.Count("429 rate_limited") > 0 && warm[0].Count("202") > 100 && free[0].Count("202") > 100
	})

	// Killed: no good-bye to anybody.
	killed := w.leader()
	left := others(killed)
	died := time.Now()
	w.nodes[killed].Kill()
	took := make(chan time.Duration, 1)
	go func() {
		for w.create(left[0]) != nil && w.create(left[1]) != nil {
			<-time.After(10 * time.Millisecond)
		}
		took <- time.Since(died)
	}()
	inTime := time.Since(died) < noPause // or the election may be over before they have waited so long
	strangers.ask(w, 60, left)
	leaderless := <-took
	w.wantNoPause(warm, free, left, died)
	slowest := strangers.took[len(strangers.took)-1]
	t.Logf("leader killed: changes are taken after %v; of 60 cold accounts, median %v, slowest %v (target under 3s); not 202: %v", leaderless.Round(time.Millisecond),
		strangers.took[len(strangers.took)/2].Round(time.Millisecond), slowest.Round(time.Millisecond), strangers.not)
	if inTime && slowest < noPause {
		t.Error("nobody had to wait for a leader: that warm accounts did not says nothing")
	}
	if len(strangers.not) > 0 && leaderless < limiter.WaitLimit { // a busy machine may need longer to elect one
		t.Errorf("cold accounts were turned away, though a leader was elected in less than the %v that they wait: %v", limiter.WaitLimit, strangers.not)
	}
	w.nodes[killed].Spawn()
	w.nodes[killed].AwaitReady(time.Minute)
	w.healthy()

	w.diskStalls(warm)
	w.pressed(hot)
	stop()
	load.Wait()
	t.Logf("account at its limit: %s; one under its own: %s", hot.Summary(), warm[0].Summary())
	must(t, "the limit", hot.Check(failoverWindow, tightRate, tightBurst))
}

// steady has each account send to every node, ten messages a second, until ctx ends.
func (w *threeMachines) steady(ctx context.Context, load *sync.WaitGroup, keys []string) (all []*appliancetest.Takings) {
	for _, key := range keys {
		k := appliancetest.NewTakings()
		all = append(all, k)
		for n := 1; n <= 3; n++ {
			load.Go(func() { k.Load(ctx, w.target(n, key), n, 1, 100*time.Millisecond) })
		}
	}
	return all
}

// diskStalls has the disk of the leader stop answering: another must lead, for it would lead on and
// answer nothing. When the disk answers again, the same process is a member like before.
func (w *threeMachines) diskStalls(warm []*appliancetest.Takings) {
	w.Helper()
	stalled := w.leader()
	left, process := others(stalled), w.nodes[stalled].PID()
	began := time.Now()
	disk := w.nodes[stalled].StallDisk(time.Minute)
	w.goesOn(left...)
	w.Logf("disk stalled: %d syncs held up; changes are taken by the others after %v", disk.Seen(), time.Since(began).Round(time.Millisecond))
	if disk.Seen() == 0 {
		w.Error("no sync was held up: the disk did not stall")
	}
	appliancetest.Eventually(w, time.Minute, "the node takes no messages", func() bool { return w.ready(stalled) == http.StatusServiceUnavailable })
	for _, n := range left {
		w.Logf("a warm account on node %d: longest time without an acceptance %v", n, warm[0].LongestGap(n, began, time.Now()).Round(time.Millisecond))
	}
	disk.End()
	w.nodes[stalled].AwaitReady(time.Minute)
	w.healthy()
	if w.nodes[stalled].PID() != process {
		w.Error("it is another process")
	}
}

// ready is what /readyz of a node answers.
func (w *threeMachines) ready(node int) int {
	resp, err := w.nodes[node].Client.Get(w.nodes[node].URL + "/readyz")
	if err != nil {
		return 0
	}
	resp.Body.Close()
	return resp.StatusCode
}

// warmAccounts is how many accounts every node serves all the time, well under their
// plan; as many are on a boundless one.
const warmAccounts = 2

// noPause is how much longer a warm account may have to wait for an answer than one on a
// plan so large that its nodes hold enough for hours. An election takes over a second.
const noPause = 500 * time.Millisecond

// wantNoPause wants each of the warm accounts to have been served by those nodes all
// the time. A busy machine keeps everybody waiting: so long as those do that need
// nothing of the group, on the same node, is no fault. What this can miss is an account
// that runs out of what its node holds when the election is nearly over.
func (w *threeMachines) wantNoPause(warm, free []*appliancetest.Takings, nodes []int, since time.Time) {
	w.Helper()
	now := time.Now()
	for _, n := range nodes {
		longest := func(accounts []*appliancetest.Takings) (gap time.Duration) {
			for _, k := range accounts {
				gap = max(gap, k.LongestGap(n, since, now))
			}
			return gap.Round(time.Millisecond)
		}
		gap, machine := longest(warm), longest(free)
		w.Logf("node %d: the warm account that waited longest was without an acceptance for %v; of those on a boundless plan %v", n, gap, machine)
		if gap > machine+noPause {
			w.Errorf("node %d: a warm account waited %v, and none on a boundless plan longer than %v", n, gap, machine)
		}
	}
}
