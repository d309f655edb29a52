//go:build system

package guarantees

import (
	"encoding/json"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/roster"
)

// TestClusterLosesNoMessagesUnderRandomFaults puts three nodes and their database under load and
// injects every kind of fault, one at a time and in random order. Each accepted message must be
// delivered or fail with an unknown outcome. A message may be delivered twice only if it is a
// webhook whose outcome was not recorded.
func TestClusterLosesNoMessagesUnderRandomFaults(t *testing.T) {
	t.Parallel()
	const policy = "fail"
	seed := testenv.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	s := newFakeChannelServers(t, seed)
	pg := pgtest.StartPostgres(t)
	f := &clusterFaultInjector{pg: pg, r: r}
	var urls [3]string
	sockets, err := filepath.Glob(filepath.Join(pg.Dir(), ".s.PGSQL.*[0-9]"))
	if err != nil || len(sockets) != 1 {
		t.Fatalf("sockets of the database: %v %v", sockets, err)
	}
	for n := range f.proxies {
		f.proxies[n] = appliancetest.NewSocketProxy(t, sockets[0])
		urls[n] = strings.Replace(pg.URL(), pg.Dir(), f.proxies[n].Dir, 1)
	}
	f.nodes = acceptance.StartThreeProcessCluster(t, urls,
		append(s.envVars(t, policy), "FOREBAY_CIRCUIT_BREAKER_TIMEOUT=5s")...)

	l := &lowRateLoad{channelByAcceptedID: map[string]string{}}
	stop := make(chan struct{})
	var clientsWG sync.WaitGroup
	for client := range 6 {
		clientsWG.Go(func() { l.run(f.nodes[client%3], s, client, stop) })
	}
	faults, passCount := f.allFaults(), testenv.IterationCount(1, 10)
	for range passCount {
		for _, i := range r.Perm(len(faults)) {
			t.Logf("%s %s", time.Now().Format(time.TimeOnly), faults[i].name)
			faults[i].inject()
			for _, p := range f.nodes {
				p.WaitUntilReady(time.Minute)
			}
		}
	}
	close(stop)
	clientsWG.Wait()
	s.awaitOutcomesAndCheckDuplicates(t, f.nodes[0], l.channelByAcceptedID, policy,
		passCount*len(faults)*acceptance.MaxUnrecordedAttempts)
	for _, p := range f.nodes {
		appliancetest.WaitUntilDrained(t, p.Admin())
		acceptance.RunVerifyCommand(t, p)
	}
}

// lowRateLoad sends messages at a low rate and records the accepted ones.
type lowRateLoad struct {
	mu                  sync.Mutex
	channelByAcceptedID map[string]string // the channel of each accepted message, by message ID
}

// run sends ten messages a second until stop is closed.
func (l *lowRateLoad) run(p *appliancetest.Process, s *fakeChannelServers, clientIndex int, stop <-chan struct{}) {
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	for i := clientIndex; ; i += 7 {
		select {
		case <-stop:
			return
		case <-tick.C:
		}
		fields := s.nthMessage(i)
		if id := p.Target().TrySubmit(fields); id != "" {
			l.mu.Lock()
			l.channelByAcceptedID[id] = fields["channel"].(string)
			l.mu.Unlock()
		}
	}
}

// clusterFaultInjector injects faults into three nodes and their database.
type clusterFaultInjector struct {
	nodes   []*appliancetest.Process
	proxies [3]*appliancetest.SocketProxy // between each node and the database
	pg      *pgtest.Postgres
	r       *rand.Rand
}

type clusterFault struct {
	name   string
	inject func() // returns when the fault is over
}

// queueTakeoverDelay is the approximate time from a node's last heartbeat until another node takes
// over the silent node's delivery queue. The delay is 15 s plus the maximum duration of a delivery
// attempt.
const queueTakeoverDelay = 22 * time.Second

func (f *clusterFaultInjector) randomNode() *appliancetest.Process {
	return f.nodes[f.r.IntN(len(f.nodes))]
}

func (f *clusterFaultInjector) sleep(minimum time.Duration, maxJitterMillis int) {
	time.Sleep(minimum + time.Duration(f.r.IntN(maxJitterMillis))*time.Millisecond)
}

func (f *clusterFaultInjector) allFaults() []clusterFault {
	return []clusterFault{
		{"a node is killed and starts again", func() {
			p := f.randomNode()
			p.Kill()
			f.sleep(0, 1000)
			p.Spawn()
		}},
		{"two nodes are killed and restarted immediately", func() {
			firstNodeIndex := f.r.IntN(3)
			a, b := f.nodes[firstNodeIndex], f.nodes[(firstNodeIndex+1)%3]
			a.Kill()
			b.Kill()
			a.Spawn()
			b.Spawn()
		}},
		{"the database is killed", func() {
			f.pg.Kill()
			f.sleep(0, 2000)
			f.pg.Start()
		}},
		{"the database hangs", func() {
			f.pg.Pause()
			f.sleep(2*time.Second, 4000)
			f.pg.Resume()
		}},
		{"the database is read-only", func() {
			f.pg.ExecSQL("ALTER SYSTEM SET default_transaction_read_only = on")
			f.pg.ExecSQL("SELECT pg_reload_conf()")
			f.sleep(2*time.Second, 2000)
			f.pg.ExecSQL("ALTER SYSTEM RESET default_transaction_read_only")
			f.pg.ExecSQL("SELECT pg_reload_conf()")
		}},
		// Each of the following faults affects one node, and lasts until another node takes over
		// that node's delivery queue.
		{"a node is killed and starts again while its queue is taken over", func() {
			p := f.randomNode()
			p.Kill()
			f.sleep(queueTakeoverDelay-3*time.Second, 6000)
			p.Spawn()
		}},
		{"a node is frozen until its queue is taken over", func() {
			p := f.randomNode()
			p.Signal(syscall.SIGSTOP)
			f.sleep(queueTakeoverDelay+5*time.Second, 3000)
			p.Signal(syscall.SIGCONT)
		}},
		{"a node is cut off from the database until its queue is taken over", func() {
			proxy := f.proxies[f.r.IntN(3)]
			proxy.PauseForwarding()
			f.sleep(queueTakeoverDelay+5*time.Second, 3000)
			proxy.ResumeForwarding()
		}},
	}
}

// TestClusterStatusSuggestsRecoveryStepsForFailedNode walks through what an operator sees and does
// after a node's machine is lost permanently.
func TestClusterStatusSuggestsRecoveryStepsForFailedNode(t *testing.T) {
	t.Parallel()
	url := pgtest.StartPostgres(t).URL()
	// Shorten the circuit breaker's timeout to speed up the test. That timeout is part of the delay
	// before another node takes over the lost node's delivery queue.
	nodes := acceptance.StartThreeProcessCluster(t, [3]string{url, url, url}, "FOREBAY_CIRCUIT_BREAKER_TIMEOUT=5s")
	lost, survivor := nodes[0], nodes[1]
	scheduledMessage := map[string]any{"channel": "webhook", "to": "https://receiver.example/", "body": "b",
		"send_at": time.Now().Add(time.Hour).Format(time.RFC3339)}
	if lost.Target().TrySubmitAndWaitUntilStored(scheduledMessage) == "" {
		t.Fatal("the scheduled message was not stored")
	}
	lost.Kill()
	must(t, "erase the disk", os.RemoveAll(lost.DataDir))

	admin := survivor.Admin()
	defer admin.Close()
	appliancetest.Eventually(t, 2*time.Minute, "another node has taken over the queue", func() bool {
		status, err := admin.Status(t.Context())
		return err == nil && status.Raft.Leader > 1 &&
			slices.ContainsFunc(status.Raft.Members, func(m roster.Member) bool {
				return m.Node == 1 && len(m.Queues) == 1 && m.Queues[0].Owner > 1 && m.Queues[0].PendingCount > 0
			})
	})
	operator := operatorCLI{t, survivor}
	out := operator.mustRun("cluster status")
	for _, want := range []string{
		"Node 1 is unreachable. Messages that it had not sent yet: ",
		"3. If you do not plan to replace it, run `forebay cluster remove 1`",
	} {
		if !strings.Contains(out, want) {
			t.Errorf("`forebay cluster status` lacks %q:\n%s", want, out)
		}
	}

	operator.mustRun("cluster remove 1 --yes")
	if out := operator.mustRun("cluster status"); strings.Contains(out, "is unreachable") {
		t.Errorf("the node is still reported after its removal:\n%s", out)
	}
	appliancetest.Eventually(t, time.Minute, "no alert about the cluster is left", func() bool {
		status, err := admin.Status(t.Context())
		return err == nil && !slices.ContainsFunc(status.Alerts, func(a monitor.Alert) bool {
			return a.Name == "raft_no_leader" || a.Name == "cluster_degraded"
		})
	})
}

// TestDrainAndVerifyIncludeReplicaOfLostNode destroys a node and its disk while the database is
// down, so its messages exist only in a WAL replica on another node. `forebay drain` must report
// that replica, and `forebay verify` must find the messages.
func TestDrainAndVerifyIncludeReplicaOfLostNode(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t)
	nodes := acceptance.StartThreeProcessCluster(t, [3]string{pg.URL(), pg.URL(), pg.URL()})
	lostNode, survivors := nodes[0], nodes[1:]
	pg.Stop(pgtest.StopFast)
	appliancetest.Eventually(t, time.Minute, "a message is on two nodes", func() bool {
		response := lostNode.Target().Send("", map[string]any{"channel": "archive", "body": "b"}, nil)
		return response.StatusCode == http.StatusAccepted && !response.Unreplicated
	})
	lostNode.Kill()
	must(t, "erase the disk", os.RemoveAll(lostNode.DataDir))

	var output []byte
	for _, p := range survivors {
		// Ignore the error: the command is expected to fail on the node that holds the replica of
		// the lost node's WAL.
		out, _ := p.Command("drain", "--wait").CombinedOutput()
		output = append(output, out...)
		must(t, "stop", p.Wait())
		p.Spawn()
	}
	if !strings.Contains(string(output), "node 1 is unreachable, and replicas of its messages remain on this node") {
		t.Errorf("no drain mentions the replica:\n%s", output)
	}
	pg.Start()
	appliancetest.EventuallyWithSlowPolling(t, 3*time.Minute, "another node finds all messages of the lost node",
		func() bool {
			var result recovery.VerificationResult
			out, err := survivors[1].Command("verify", "--node", "1", "--output", "json").Output()
			return err == nil && json.Unmarshal(out, &result) == nil && result.Node == 1 && result.AcceptedCount > 0 &&
				result.MissingCount == 0
		})
}
