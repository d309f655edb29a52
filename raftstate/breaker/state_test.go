package breaker

import (
	"flag"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/testenv"

	"github.com/go-json-experiment/json"
	"pgregory.net/rapid"
)

// TestMerge: a report that comes twice changes nothing more, the state stays bounded, and it can be
// encoded.
func TestMerge(t *testing.T) {
	at := time.Date(2026, 12, 23, 0, 0, 0, 0, time.UTC)
	rapid.Check(t, func(t *rapid.T) {
		once, twice := NewState(), NewState()
		for range rapid.IntRange(1, 40).Draw(t, "reports") {
			r := Report{Node: uint16(rapid.IntRange(1, 3).Draw(t, "node")), At: at}
			for i := range rapid.IntRange(1, 5).Draw(t, "news") {
				r.Updates = append(r.Updates, Update{Service: fmt.Sprint(i), Open: rapid.Bool().Draw(t, "closed")})
			}
			once.Merge(r)
			twice.Merge(r)
			if rapid.Bool().Draw(t, "repeated") {
				twice.Merge(r)
			}
		}
		a, errA := json.Marshal(once, json.Deterministic(true))
		b, errB := json.Marshal(twice, json.Deterministic(true))
		if string(a) != string(b) || errA != nil || errB != nil {
			t.Fatalf("once: %s (%v)\ntwice: %s (%v)", a, errA, b, errB)
		}
	})
	s := NewState()
	for i := range 2 * maxOpenBreakers {
		s.Merge(Report{Node: 1, Updates: []Update{{Service: fmt.Sprint(i), Open: true}}})
	}
	if len(s.Open) != maxOpenBreakers {
		t.Errorf("%d closed gates are kept, want %d at most", len(s.Open), maxOpenBreakers)
	}
}

// TestNodesAgree: after any history of outages, lost connections between nodes and restarts, all
// nodes come to the truth, and a service that is down for all is called once in 200 s.
func TestNodesAgree(t *testing.T) {
	// Each check simulates half an hour, so only the soak tests run as many as the flag asks for.
	checks := flag.Lookup("rapid.checks").Value
	usual := checks.(flag.Getter).Get().(int)
	defer checks.Set(fmt.Sprint(usual))
	if err := checks.Set(fmt.Sprint(testenv.Rounds(20, usual))); err != nil {
		t.Fatal(err)
	}
	rapid.Check(t, func(rt *rapid.T) {
		type move struct{ What, Node int }
		moves := rapid.SliceOfN(rapid.Custom(func(t *rapid.T) move {
			return move{rapid.IntRange(0, 6).Draw(t, "what"), rapid.IntRange(1, 3).Draw(t, "node")}
		}), 0, 25).Draw(rt, "moves")
		var failed string
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, 1, 2, 3)
			defer c.close()
			c.pace = time.Second
			down := map[uint16]bool{}
			answers := func(node uint16) bool { return !down[node] }
			for _, m := range moves {
				node := uint16(m.Node)
				switch m.What {
				case 0:
					down[node] = !down[node]
				case 1:
					down = map[uint16]bool{1: true, 2: true, 3: true}
				case 2:
					c.setCut(node, !c.cut[node])
				case 3:
					c.stop[node]()
					c.start(node)
				default:
					c.traffic(time.Duration(m.What*m.What)*7*time.Second, answers)
				}
			}
			for node := range c.keepers {
				c.setCut(node, false)
			}
			c.traffic(5*time.Minute, everybody)
			for node, k := range c.keepers {
				if s := k.Status("email"); s.State != StateClosed || len(s.OpenOnNodes) > 0 || len(c.state.Open) > 0 {
					failed = fmt.Sprintf("node %d has %+v, and the group %v, long after all is well", node, s, c.state.Open)
				}
			}
			c.traffic(8*time.Minute, nobody)
			if calls := c.traffic(10*time.Minute, nobody); calls < 2 || calls > 4 {
				failed = fmt.Sprintf("%d calls in ten minutes to a service that is down, want 3", calls)
			}
		})
		if failed != "" {
			rt.Fatal(failed)
		}
	})
}
