package breaker

import (
	"flag"
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/go-json-experiment/json"
	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
)

// Merging the same report twice has no further effect. The merged State stays bounded in size and
// can be encoded as JSON.
func TestMergingReportsIsIdempotentAndKeepsStateBounded(t *testing.T) {
	at := time.Date(2026, 12, 23, 0, 0, 0, 0, time.UTC)
	testenv.CheckProperty(t, func(t *rapid.T) {
		mergedOnce, mergedTwice := NewState(), NewState()
		for range rapid.IntRange(1, 40).Draw(t, "reports") {
			r := StateReport{Node: uint16(rapid.IntRange(1, 3).Draw(t, "node")), At: at}
			for i := range rapid.IntRange(1, 5).Draw(t, "updates") {
				r.Updates = append(r.Updates, StateUpdate{Service: fmt.Sprint(i), Open: rapid.Bool().Draw(t, "open")})
			}
			mergedOnce.Merge(r)
			mergedTwice.Merge(r)
			if rapid.Bool().Draw(t, "repeated") {
				mergedTwice.Merge(r)
			}
		}
		a, errA := json.Marshal(mergedOnce, json.Deterministic(true))
		b, errB := json.Marshal(mergedTwice, json.Deterministic(true))
		if string(a) != string(b) || errA != nil || errB != nil {
			t.Fatalf("once: %s (%v)\ntwice: %s (%v)", a, errA, b, errB)
		}
	})
	s := NewState()
	for i := range 2 * maxOpenBreakers {
		s.Merge(StateReport{Node: 1, Updates: []StateUpdate{{Service: fmt.Sprint("webhook:", i), Open: true}}})
	}
	if len(s.OpenBreakers) != maxOpenBreakers {
		t.Errorf("got %d open breakers in the state, want the limit of %d", len(s.OpenBreakers), maxOpenBreakers)
	}
}

func TestWebhookHostsDoNotCrowdOutTheBreakersOfProviders(t *testing.T) {
	s := NewState()
	reg := New(Config{Node: 1, Members: func() []uint16 {
		return nil
	}, Settings: DefaultSettings(), Logger: slog.New(slog.DiscardHandler)})
	open := func(service string) {
		reg.RegisterService(service)
		s.Merge(StateReport{Node: 1, Updates: []StateUpdate{{Service: service, Open: true}}})
	}
	for i := range max(maxOpenBreakers, maxBreakers) {
		open(fmt.Sprint("webhook:", i))
	}
	open("sms")
	_, replicated := s.OpenBreakers["sms"]
	if registered := reg.services["sms"] != nil; !registered || !replicated {
		t.Errorf("the provider's breaker is registered: %t, replicated: %t", registered, replicated)
	}
}

func TestOneAccountsFailingHostsLeaveBreakersForOthers(t *testing.T) {
	reg := New(Config{Node: 1, Members: func() []uint16 {
		return nil
	}, Settings: DefaultSettings(), Logger: slog.New(slog.DiscardHandler)})
	fail := func(service, account string) (allowed bool) {
		req, allowed := reg.AllowFor(service, Caller{Account: account})
		req.Done(OutcomeFailure, "refused")
		return allowed
	}
	for i := range maxBreakers {
		fail(fmt.Sprint("webhook:", i), "greedy")
	}
	for range DefaultSettings().FailureThreshold {
		fail("webhook:neighbor", "neighbor")
	}
	if fail("webhook:neighbor", "neighbor") {
		t.Error("the breaker of another account's host did not open")
	}

	for _, forcedService := range []string{"webhook:forced", "webhook"} {
		s := NewState()
		s.SetOverride(Override{Service: forcedService, Mode: ForcedOpen})
		reg.SyncFromReplicatedState(s, DefaultSettings())
		if fail(forcedService, "greedy") || forcedService == "webhook" && fail("webhook:new", "greedy") {
			t.Errorf("a request was allowed although an operator opened the breaker %s", forcedService)
		}
	}

	reg.buildReport()
	reg.pruneLocked(time.Now().Add(idleBreakerResetTimeout + time.Minute))
	if len(reg.services) > 3 || reg.reservedByAccount["greedy"] > 0 {
		t.Errorf("%d breakers and the reserved places %v remain after the hosts fell idle",
			len(reg.services), reg.reservedByAccount)
	}
}

// After any sequence of outages, network partitions and restarts, the circuit breakers on all nodes
// must end up reflecting whether the service is really up. If no node can reach the service, the
// service is probed once every 200 s.
func TestNodesConvergeAfterFaults(t *testing.T) {
	testenv.SkipIfShort(t)
	// Each property check simulates half an hour, so a normal run does only 20 checks. A soak run
	// does as many as the flag -rapid.checks specifies.
	checks := flag.Lookup("rapid.checks").Value
	defaultCheckCount := checks.(flag.Getter).Get().(int)
	defer checks.Set(fmt.Sprint(defaultCheckCount))
	if err := checks.Set(fmt.Sprint(testenv.IterationCount(20, defaultCheckCount))); err != nil {
		t.Fatal(err)
	}
	testenv.CheckProperty(t, func(rt *rapid.T) {
		type action struct{ Kind, Node int }
		actions := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) action {
			return action{rapid.IntRange(0, 6).Draw(t, "kind"), rapid.IntRange(1, 3).Draw(t, "node")}
		}), 0, 25).Draw(rt, "actions")
		var failure string
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 1, 2, 3)
			defer c.close()
			c.requestInterval = time.Second
			isDownByNode := map[uint16]bool{}
			requestSucceeds := func(node uint16) bool { return !isDownByNode[node] }
			for _, a := range actions {
				node := uint16(a.Node)
				switch a.Kind {
				case 0:
					isDownByNode[node] = !isDownByNode[node]
				case 1:
					isDownByNode = map[uint16]bool{1: true, 2: true, 3: true}
				case 2:
					c.setPartitioned(node, !c.partitioned[node])
				case 3:
					c.stopFuncsByNode[node]()
					c.start(node)
				default:
					c.runTraffic(time.Duration(a.Kind*a.Kind)*7*time.Second, requestSucceeds)
				}
			}
			for node := range c.registries {
				c.setPartitioned(node, false)
			}
			c.runTraffic(5*time.Minute, alwaysSucceeds)
			for node, reg := range c.registries {
				if s := reg.Status("email"); s.State != StateClosed || len(s.OpenOnNodes) > 0 ||
					len(c.state.OpenBreakers) > 0 {
					failure = fmt.Sprintf("long after recovery: node %d has %+v and the replicated state is %v, "+
						"want closed everywhere", node, s, c.state.OpenBreakers)
				}
			}
			c.runTraffic(8*time.Minute, alwaysFails)
			if probeCount := c.runTraffic(10*time.Minute, alwaysFails); probeCount < 2 || probeCount > 4 {
				failure = fmt.Sprintf("got %d probes of a failing service in ten minutes, want 3", probeCount)
			}
		})
		if failure != "" {
			rt.Fatal(failure)
		}
	})
}
