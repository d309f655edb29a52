package acceptance

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/watch"
	"forebay/raftstate/roster"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
)

// threeWithDatabase are three processes that are a group and have one database, each by its
// own URL.
func threeWithDatabase(t *testing.T, urls [3]string, settings ...string) (nodes []*appliancetest.Process) {
	t.Helper()
	var addresses, peers []string
	for n := range 3 {
		addresses = append(addresses, freeport.Address(t))
		peers = append(peers, fmt.Sprintf("%d: %q", n+1, addresses[n]))
	}
	for n, address := range addresses {
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n+1), "FOREBAY_DATABASE_URL="+urls[n],
			"FOREBAY_CLUSTER_LISTEN="+address, "FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")
		p.Set(settings...)
		p.Spawn()
		nodes = append(nodes, p)
	}
	for _, p := range nodes {
		p.AwaitReady(time.Minute)
	}
	awaitVotes(t, nodes...)
	nodes[0].Key = nodes[0].Account()
	for _, p := range nodes[1:] {
		p.Key = nodes[0].Key
	}
	return nodes
}

// awaitVotes waits until each node knows that all have a vote. They are ready before that.
func awaitVotes(t *testing.T, nodes ...*appliancetest.Process) {
	t.Helper()
	voteless := func(m roster.Member) bool { return m.Role != "voter" && m.Role != "leader" }
	for _, p := range nodes {
		c := p.Admin()
		appliancetest.Eventually(t, time.Minute, "all nodes have a vote", func() bool {
			s, err := c.Status(t.Context())
			return err == nil && len(s.Raft.Members) == len(nodes) && !slices.ContainsFunc(s.Raft.Members, voteless)
		})
		c.Close()
	}
}

// TestLostNode kills one of three nodes with -9 under load, and deletes its disk. What it had
// in the database is sent by the others, scheduled messages included. Only what it may have been
// sending has an unknown outcome, and is sent twice if it is a webhook: delivery.unknown_outcome
// is fail.
func TestLostNode(t *testing.T) {
	t.Parallel()
	const workers, clients, policy = 8, 30, "fail"
	s := newServices(t, seedOf(t))
	url := sinktest.StartPostgres(t).URL()
	nodes := threeWithDatabase(t, [3]string{url, url, url}, append(s.settings(t, workers, policy), "FOREBAY_CIRCUIT_BREAKER_TIMEOUT=5s")...)
	l := &lasting{acked: map[string]string{}, later: time.Now().Add(30 * time.Second)}
	lost, left := nodes[0], nodes[1]
	// It waits until long after others have taken over, however long that takes.
	if lost.Target().TryStored(map[string]any{"channel": "webhook", "to": s.hooks.URL + "/", "body": "x", "send_at": time.Now().Add(time.Hour).Format(time.RFC3339)}) == "" {
		t.Fatal("no message can be scheduled")
	}
	stop := make(chan struct{})
	var load sync.WaitGroup
	for client := range clients {
		load.Go(func() { l.send(nodes[client%3], s, client, stop) })
	}
	<-time.After(time.Duration(2000+rand.IntN(1000)) * time.Millisecond)
	lost.Kill()
	must(t, "lose the disk", os.RemoveAll(lost.Dir))
	<-time.After(time.Second)
	appliancetest.Eventually(t, time.Minute, "so many are stored that some of their answers will be cut", func() bool {
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.acked) >= 300
	})
	close(stop)
	load.Wait()

	appliancetest.Eventually(t, time.Minute, "the status says who has the lost node's messages, and how the others are doing", func() bool {
		status, err := left.Admin().Status(t.Context())
		silent := func(m roster.Member) bool { return m.Summary == nil || m.Summary.Version == "" }
		return err == nil && !slices.ContainsFunc(status.Raft.Members, silent) && slices.ContainsFunc(status.Raft.Members, func(m roster.Member) bool {
			return m.Node == 1 && len(m.Queues) == 1 && m.Queues[0].Owner != 1 && m.Queues[0].Waiting > 0
		})
	})
	operator := operating{t, left}
	if out := operator.does("cluster status"); !strings.Contains(out, "Node 1 does not answer. Messages that it still had to send: ") || !strings.Contains(out, "3. If it is not to be replaced: `forebay cluster remove 1`") {
		t.Errorf("`forebay cluster status` says nothing of who has the lost node's messages, or what to do:\n%s", out)
	}
	s.await(t, left, l.acked, policy, unrecorded)
	for id := range l.acked {
		if !slices.Contains(l.atRisk, id) && (s.times(id) > 1 || cutOff(left.AsNode().Show(id))) {
			t.Errorf("the lost node can't have been sending %s, but it has arrived %d times, or nobody knows", id, s.times(id))
		}
	}

	operator.does("cluster remove 1")
	if out := operator.does("cluster status"); strings.Contains(out, "does not answer") {
		t.Errorf("the node is still missed after it was removed:\n%s", out)
	}
	appliancetest.Eventually(t, time.Minute, "nothing is left to be done about it", func() bool {
		status, err := left.Admin().Status(t.Context())
		return err == nil && !slices.ContainsFunc(status.Alerts, func(a watch.Alert) bool { return strings.HasPrefix(a.Name, "raft") })
	})
}

// lasting sends messages and remembers those that the database has: what a node has in its
// log alone is lost with its disk.
type lasting struct {
	later time.Time // when scheduled messages are sent

	mu     sync.Mutex // guards what follows
	acked  map[string]string
	atRisk []string // taken by the node that will be lost, and not for later
}

// cutOff reports whether a message has failed because a process ended during its attempt.
func cutOff(v appliancetest.View) bool {
	return v.Status == "failed" && v.Error.Code == "outcome_unknown"
}

// send sends every fourth message for later, until stop is closed.
func (l *lasting) send(p *appliancetest.Process, s *services, client int, stop <-chan struct{}) {
	for i := client; ; i += 31 {
		select {
		case <-stop:
			return
		case <-time.After(20 * time.Millisecond):
		}
		order := s.order(i)
		if i%4 == 0 {
			order["send_at"] = l.later.Format(time.RFC3339)
		}
		if id := p.Target().TryStored(order); id != "" {
			l.mu.Lock()
			l.acked[id] = order["channel"].(string)
			if client%3 == 0 && order["send_at"] == nil {
				l.atRisk = append(l.atRisk, id)
			}
			l.mu.Unlock()
		}
	}
}

// TestCrashesInACluster lets three nodes and their database go through every fault, one after
// the other in random order and under load. What was accepted arrives, or nobody can know
// whether it has; only webhooks whose outcome was not recorded arrive twice. FOREBAY_CRASH_ROUNDS has it
// run at all (make crash), once for every 20.
func TestCrashesInACluster(t *testing.T) {
	t.Parallel()
	const workers, policy = 8, "fail"
	rounds := environmentInt(t, "FOREBAY_CRASH_ROUNDS", 0)
	if rounds == 0 {
		t.Skip("make crash runs this; each fault alone has a test of its own")
	}
	seed := seedOf(t)
	r := rand.New(rand.NewPCG(seed, 0))
	s := newServices(t, seed)
	pg := sinktest.StartPostgres(t)
	f := &clusterFaults{pg: pg, r: r}
	var urls [3]string
	sockets, err := filepath.Glob(filepath.Join(pg.Dir(), ".s.PGSQL.*[0-9]"))
	if err != nil || len(sockets) != 1 {
		t.Fatalf("sockets of the database: %v %v", sockets, err)
	}
	for n := range f.wires {
		f.wires[n] = appliancetest.NewWire(t, sockets[0])
		urls[n] = strings.Replace(pg.URL(), pg.Dir(), f.wires[n].Dir, 1)
	}
	f.nodes = threeWithDatabase(t, urls, append(s.settings(t, workers, policy), "FOREBAY_CIRCUIT_BREAKER_TIMEOUT=5s")...)

	l := &lasting{acked: map[string]string{}}
	stop := make(chan struct{})
	var load sync.WaitGroup
	for client := range 6 {
		load.Go(func() { l.trickle(f.nodes[client%3], s, client, stop) })
	}
	faults, passes := f.all(), max(1, rounds/20)
	for range passes {
		for _, i := range r.Perm(len(faults)) {
			t.Logf("%s %s", time.Now().Format(time.TimeOnly), faults[i].name)
			faults[i].happens()
			for _, p := range f.nodes {
				p.AwaitReady(time.Minute)
			}
		}
	}
	close(stop)
	load.Wait()
	s.await(t, f.nodes[0], l.acked, policy, passes*len(faults)*unrecorded)
	for _, p := range f.nodes {
		appliancetest.AwaitDrained(t, p.Admin())
		commandAudit(t, p)
	}
}

// trickle sends some messages a second until stop is closed.
func (l *lasting) trickle(p *appliancetest.Process, s *services, client int, stop <-chan struct{}) {
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for i := client; ; i += 7 {
		select {
		case <-stop:
			return
		case <-tick.C:
		}
		order := s.order(i)
		if id := p.Target().Try(order); id != "" {
			l.mu.Lock()
			l.acked[id] = order["channel"].(string)
			l.mu.Unlock()
		}
	}
}

// clusterFaults are what can happen to three nodes and their database.
type clusterFaults struct {
	nodes []*appliancetest.Process
	wires [3]*appliancetest.Wire // of each node to the database
	pg    *sinktest.Postgres
	r     *rand.Rand
}

type clusterFault struct {
	name    string
	happens func() // and is over when it returns
}

// takenOver is about when others take over the queue of a silent node: 15 s and its longest
// attempt after its last beat.
const takenOver = 22 * time.Second

func (f *clusterFaults) one() *appliancetest.Process { return f.nodes[f.r.IntN(len(f.nodes))] }

func (f *clusterFaults) pause(least time.Duration, random int) {
	<-time.After(least + time.Duration(f.r.IntN(random))*time.Millisecond)
}

func (f *clusterFaults) all() []clusterFault {
	return []clusterFault{
		{"a node is killed and starts again", func() {
			p := f.one()
			p.Kill()
			f.pause(0, 1000)
			p.Spawn()
		}},
		{"two nodes are killed and start at once", func() {
			first := f.r.IntN(3)
			a, b := f.nodes[first], f.nodes[(first+1)%3]
			a.Kill()
			b.Kill()
			a.Spawn()
			b.Spawn()
		}},
		{"the database is killed", func() {
			f.pg.Kill()
			f.pause(0, 2000)
			f.pg.Start()
		}},
		{"the database hangs", func() {
			f.pg.Pause()
			f.pause(2*time.Second, 4000)
			f.pg.Resume()
		}},
		{"the database is read-only", func() {
			f.pg.ExecSQL("ALTER SYSTEM SET default_transaction_read_only = on")
			f.pg.ExecSQL("SELECT pg_reload_conf()")
			f.pause(2*time.Second, 2000)
			f.pg.ExecSQL("ALTER SYSTEM RESET default_transaction_read_only")
			f.pg.ExecSQL("SELECT pg_reload_conf()")
		}},
		// These last until others take over a queue.
		{"a node is killed and starts again while its queue is taken over", func() {
			p := f.one()
			p.Kill()
			f.pause(takenOver-3*time.Second, 6000)
			p.Spawn()
		}},
		{"a node is frozen until others have its queue", func() {
			p := f.one()
			p.Signal(syscall.SIGSTOP)
			f.pause(takenOver+5*time.Second, 3000)
			p.Signal(syscall.SIGCONT)
		}},
		{"a node is cut off from the database until others have its queue", func() {
			w := f.wires[f.r.IntN(3)]
			w.Cut()
			f.pause(takenOver+5*time.Second, 3000)
			w.Heal()
		}},
	}
}
