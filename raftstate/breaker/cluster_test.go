package breaker

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	"github.com/go-json-experiment/json"
	"github.com/google/go-cmp/cmp"
)

// cluster is a group without raft: one State, and a Keeper for each node that is up. Commands reach
// it in order, but neither from nor to a node that is cut off.
type cluster struct {
	testing.TB
	mu      sync.Mutex // guards what follows
	nodes   []uint16
	state   *State
	cut     map[uint16]bool
	keepers map[uint16]*Registry
	stop    map[uint16]func()

	pace     time.Duration // between two calls of a node
	settings Settings
	commands int // reports of all nodes
}

func newCluster(t testing.TB, nodes ...uint16) *cluster {
	c := &cluster{TB: t, nodes: nodes, state: NewState(), cut: map[uint16]bool{}, keepers: map[uint16]*Registry{}, stop: map[uint16]func(){},
		pace: 100 * time.Millisecond}
	c.settings = short
	for _, n := range nodes {
		c.start(n)
	}
	return c
}

// change has the group carry out a command, of which all nodes that are not cut off hear.
func (c *cluster) change(command func(*State)) {
	c.mu.Lock()
	defer c.mu.Unlock()
	command(c.state)
	for node, w := range c.keepers {
		if !c.cut[node] {
			w.Sync(c.state, c.settings)
		}
	}
}

func (c *cluster) force(service string, to Mode) {
	c.change(func(s *State) { s.SetOverride(Override{Service: service, Mode: to, Operator: "olga", At: time.Now()}) })
	settle(time.Second)
}

func (c *cluster) setCut(node uint16, cut bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.cut[node] = cut
	if !cut {
		c.keepers[node].Sync(c.state, c.settings)
	}
}

func (c *cluster) members() []uint16 { return slices.Clone(c.nodes) }

// propose has the group carry out what a node reports.
func (c *cluster) propose(_ context.Context, r Report) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cut[r.Node] {
		return errors.New("cut off")
	}
	c.commands++
	text, err := json.Marshal(r) // as the real group gets it
	var got Report
	if err == nil {
		err = json.Unmarshal(text, &got)
	}
	if err != nil {
		c.Errorf("the report %+v can't be sent: %v", r, err)
		return err
	}
	c.state.Merge(got)
	for node, k := range c.keepers {
		if !c.cut[node] {
			k.ObserveReport(c.state, got)
		}
	}
	return nil
}

// start starts a node, which takes in the group's state.
func (c *cluster) start(node uint16) *Registry {
	k := New(Config{Node: node, Members: c.members, Settings: DefaultSettings(), Logger: slog.New(slog.DiscardHandler)})
	c.mu.Lock()
	c.keepers[node] = k
	k.Sync(c.state, c.settings)
	c.mu.Unlock()
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { k.Run(ctx, c.propose) })
	c.stop[node] = func() {
		cancel()
		running.Wait()
		c.mu.Lock()
		defer c.mu.Unlock()
		delete(c.keepers, node)
	}
	return k
}

func (c *cluster) close() {
	for _, stop := range c.stop {
		stop()
	}
}

// call makes calls of e-mail that end so.
func (c *cluster) call(node uint16, verdicts ...Outcome) {
	c.Helper()
	for _, v := range verdicts {
		call, ok := c.keepers[node].Allow("email")
		if !ok {
			c.Fatalf("node %d: no call may begin", node)
		}
		call.Done(v, "refused")
	}
}

// want wants the breaker of e-mail to be so on the nodes from 1 on.
func (c *cluster) want(when string, states ...CircuitState) {
	c.Helper()
	got := make([]CircuitState, len(states))
	for i := range states {
		got[i] = c.keepers[uint16(i+1)].Status("email").State
	}
	if diff := cmp.Diff(states, got); diff != "" {
		c.Errorf("%s (-want +got):\n%s", when, diff)
	}
}

func settle(d time.Duration) {
	time.Sleep(d) // in a bubble: nothing waits for real
	synctest.Wait()
}

var (
	short = Settings{FailureThreshold: 3, Timeout: 4 * time.Second, RecoveryTime: time.Minute}
	fails = []Outcome{Failure, Failure, Failure}
)

// traffic has each node make a call as soon as it may, by default ten times a second, and returns
// how many were made. answers says whether a node's calls get through.
func (c *cluster) traffic(d time.Duration, answers func(node uint16) bool) (calls int) {
	for end := time.Now().Add(d); time.Now().Before(end); settle(c.pace) {
		for node, k := range c.keepers {
			call, ok := k.Allow("email")
			if !ok {
				continue
			}
			calls++
			if answers(node) {
				call.Done(Success, "")
			} else {
				call.Done(Failure, "refused")
			}
		}
	}
	return calls
}

func nobody(uint16) bool    { return false }
func everybody(uint16) bool { return true }

// TestAllNodesKnow of a closed gate within half a second, find out with one call each whether it
// holds for them, and take turns then. The first that gets through opens it for all.
func TestAllNodesKnow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2, 3)
		defer c.close()
		var told atomic.Int32
		defer c.keepers[1].Subscribe(func(service string) {
			if service == "email" {
				told.Add(1)
			}
		})()
		c.call(2, fails...)
		settle(500 * time.Millisecond)
		for n, k := range c.keepers {
			if s := k.Status("email"); !slices.Equal(s.OpenOnNodes, []uint16{2}) || s.Reason != "refused" {
				t.Errorf("node %d knows %+v, want that it is open on node 2, and why", n, s)
			}
		}
		if calls := c.traffic(time.Second, nobody); calls != 2 {
			t.Errorf("the other nodes made %d calls, want one each", calls)
		}
		c.want("after one failure on each other node", StateOpen, StateOpen, StateOpen)
		if s := c.keepers[1].Status("email"); len(s.OpenOnNodes) != 0 || s.NextProbe.IsZero() {
			t.Errorf("got %+v, want it open for all, and until when", s)
		}
		commands := c.commands
		if calls := c.traffic(time.Hour, nobody); calls < 17 || calls > 20 { // after 1, 2 and then every 200 s
			t.Errorf("%d calls in an hour, want one in 200 s for all nodes together", calls)
		}
		if commands = c.commands - commands; commands > 40 {
			t.Errorf("%d commands in an hour", commands)
		}
		c.traffic(205*time.Second, everybody)
		c.want("when the service is back", StateClosed, StateClosed, StateClosed)
		if told.Load() == 0 {
			t.Error("nobody was told that it may be called again")
		}
	})
}

// TestOverARestart: what is closed stays closed when all nodes start again, and one of them tries.
func TestOverARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2, 3)
		defer c.close()
		c.traffic(5*time.Second, nobody)
		for n := range uint16(3) {
			c.stop[n+1]()
		}
		for n := range uint16(3) {
			c.start(n + 1)
		}
		c.want("started again", StateOpen, StateOpen, StateOpen)
		if calls := c.traffic(20*time.Second, nobody); calls != 1 {
			t.Errorf("%d calls in 20 s, want 1", calls)
		}
	})
}

// TestOneNodeIsIll: only its breaker opens, all know whose, and the others go on.
func TestOneNodeIsIll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2, 3)
		defer c.close()
		well := func(node uint16) bool { return node != 2 }
		c.traffic(10*time.Second, well)
		if calls := c.traffic(10*time.Minute, well); calls < 2*5990 {
			t.Errorf("the others made %d calls in ten minutes, want nearly 12,000", calls)
		}
		c.want("after failures on node 2", StateClosed, StateOpen, StateClosed)
		for n, k := range c.keepers {
			if diff := cmp.Diff([]uint16{2}, k.Status("email").OpenOnNodes); diff != "" {
				t.Errorf("open on, as node %d says (-want +got):\n%s", n, diff)
			}
		}
		c.nodes = []uint16{1, 3}
		c.change(func(s *State) { s.RetainMembers(c.nodes) })
		if on := c.keepers[1].Status("email").OpenOnNodes; len(on) != 0 || len(c.state.Open) != 0 {
			t.Errorf("after node 2 has left the group: open on %v, and the group has %v", on, c.state.Open)
		}
	})
}

// TestASlowCall counts as failed when its time is over, and not when it returns. It says nothing if
// others got through.
func TestASlowCall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		defer c.close()
		hang := func() (calls []*Request) {
			for range 100 {
				call, ok := c.keepers[1].Allow("email")
				if !ok {
					t.Fatal("no call may begin")
				}
				calls = append(calls, call)
			}
			return calls
		}
		slow := hang()
		settle(time.Second)
		c.call(1, Success)
		settle(short.Timeout)
		c.want("though others got through", StateClosed)
		slow = append(slow, hang()...)
		settle(short.Timeout - time.Second)
		c.want("before their time is over", StateClosed)
		settle(2 * time.Second)
		c.want("when their time is over", StateOpen)
		for _, call := range slow[1:] {
			call.Done(Failure, "")
		}
		c.want("when they return without an answer", StateOpen)
		slow[0].Done(Success, "")
		c.want("when an answer comes after all", StateClosed)
	})
}

// TestBarred: a service that refuses the login closes its gate at once, and so does a provider that
// reports it later. What it accepts after such a report proves nothing until there was time for
// another one.
func TestBarred(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		defer c.close()
		k := c.keepers[1]
		c.call(1, Success, FatalFailure)
		c.want("after one refusal", StateOpen)
		if k.FatalReason("email") != "refused" {
			t.Errorf("barred because of %q", k.FatalReason("email"))
		}
		settle(short.RecoveryTime)
		c.call(1, Success)
		c.want("when it is let in", StateClosed)
		k.TripFatal("email", "no such number")
		c.want("after a report", StateOpen)
		settle(short.RecoveryTime)
		c.call(1, Success)
		c.want("when the next message is accepted", StateOpen)
		settle(ProviderReportDelay)
		c.call(1, Success)
		c.want("when no report has come", StateClosed)
	})
}

// TestForcedOverARestart: an operator's word holds for a service, and for all hosts of a class.
func TestForcedOverARestart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		defer c.close()
		c.force("webhook", ForcedOpen)
		c.stop[1]()
		one := c.start(1)
		settle(24 * time.Hour)
		for service, held := range map[string]bool{"webhook": true, "webhook:new.example.com:443": true, "email": false} {
			s := one.Status(service)
			if _, ok := one.Allow(service); ok == held || (s.Forced == ForcedOpen) != held || (s.ForcedBy == "olga") != held {
				t.Errorf("%s: called: %v, %+v; want it held: %v", service, ok, s, held)
			}
		}
		c.force("webhook", Auto)
		if call, ok := one.Allow("webhook:new.example.com:443"); !ok {
			t.Error("not called after it was let go")
		} else {
			call.Done(Success, "")
		}
		c.force("email", ForcedClosed)
		c.call(1, fails...)
		c.call(1, Success)
	})
}

// TestWithoutAGroup: a node that is cut off goes on by itself, and tells the others when it is
// back.
func TestWithoutAGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2)
		defer c.close()
		c.setCut(1, true)
		c.call(1, fails...)
		settle(short.RecoveryTime)
		c.call(1, Success)
		c.call(1, fails...)
		settle(time.Second)
		c.want("while node 1 is cut off", StateOpen, StateClosed)
		c.setCut(1, false)
		settle(time.Second)
		c.want("when it is back", StateOpen, StateClosed)
		if s := c.keepers[2].Status("email"); !slices.Equal(s.OpenOnNodes, []uint16{1}) {
			t.Errorf("node 2 knows %+v", s)
		}
	})
}

// TestNobodyNeedsIt: a breaker that opened before its messages ended does not worry people for
// ever.
func TestNobodyNeedsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1, 2)
		defer c.close()
		c.traffic(5*time.Second, nobody)
		settle(2 * time.Hour)
		c.want("a message may wait for its next attempt", StateOpen, StateOpen)
		settle(time.Hour)
		c.want("hours later", StateClosed, StateClosed)
	})
}

// TestAShorterRecoveryTime holds for breakers that are open already.
func TestAShorterRecoveryTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, 1)
		defer c.close()
		c.call(1, fails...)
		c.change(func(*State) { c.settings.RecoveryTime = time.Second })
		settle(time.Second)
		c.call(1, Success)
		c.want("after a probe", StateClosed)
	})
}

// TestReasonsAreShort: they go to the other nodes, and into lines for people.
func TestReasonsAreShort(t *testing.T) {
	k := newAlone(DefaultSettings())
	call, _ := k.Allow("email")
	call.Done(Failure, strings.Repeat("ä\n", maxReasonBytes)+"\xff")
	if reason := k.Status("email").Reason; len(reason) > maxReasonBytes || len(reason) < maxReasonBytes/2 || !utf8.ValidString(reason) ||
		strings.Contains(reason, "\n") {
		t.Errorf("the reason %q is no short line", reason)
	}
}

// newAlone makes the breakers of a node that is its own group.
func newAlone(s Settings) *Registry {
	return New(Config{Node: 1, Members: func() []uint16 { return []uint16{1} }, Settings: s,
		Logger: slog.New(slog.DiscardHandler)})
}
