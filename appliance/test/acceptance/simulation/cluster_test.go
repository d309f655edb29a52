package simulation

import (
	"archive/zip"
	"bytes"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/limiter"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
)

var allNodes = []uint16{1, 2, 3}

// nextNode returns the node after n in the cycle 1, 2, 3. That node normally holds the replica of
// n's WAL.
func nextNode(n uint16) uint16 { return n%3 + 1 }

const (
	// faultFreePeriod is how long the cluster runs without an infrastructure fault after each
	// recovery.
	faultFreePeriod = 5 * time.Second
	// clusterRecoveryTimeout is how long the test waits for the cluster to recover. It must exceed
	// ten minutes, the longest backoff of an open circuit breaker.
	clusterRecoveryTimeout = 11 * time.Minute
)

// testCluster is the cluster under test, with its network and database. Only the test's own
// goroutine calls the methods that start, stop or inspect nodes.
type testCluster struct {
	*appliancetest.Cluster
	t        *testing.T
	seed     uint64
	random   *rand.Rand
	network  *sim.Network
	nodeIDs  []uint16
	lostNode atomic.Uint32    // the node that never returns, or 0
	postgres *pgtest.Postgres // nil for a single node, which uses the embedded store
	certsDir string
	configs  map[uint16]config.Config
	recorder *historyRecorder

	// These belong to the fixed workload.
	apiKeys  map[string]string // API key by account
	receiver *fakeExternalServices
	accounts *accountModel
}

func newTestCluster(t *testing.T, seed uint64, nodeIDs []uint16) *testCluster {
	return &testCluster{
		t: t, seed: seed, random: rand.New(rand.NewPCG(seed, 0)), network: sim.NetworkOf(t), nodeIDs: nodeIDs,
		configs: map[uint16]config.Config{}, apiKeys: map[string]string{},
		recorder: newHistoryRecorder(), accounts: newAccountModel(seed),
	}
}

func (c *testCluster) isSingleNode() bool { return len(c.nodeIDs) == 1 }

// remainingNodes returns the nodes that are running or will return. Any goroutine may call it.
func (c *testCluster) remainingNodes() []uint16 {
	return filter(c.nodeIDs, func(n uint16) bool { return uint32(n) != c.lostNode.Load() })
}

// configureNodes prepares the nodes and their database. It starts no node.
func (c *testCluster) configureNodes(options ...appliancetest.Option) {
	if !c.isSingleNode() {
		c.postgres = pgtest.StartPostgres(c.t)
		c.certsDir = c.t.TempDir()
		_, err := peernet.GenerateCertificates(c.certsDir, c.certsDir, c.nodeIDs)
		c.must("generate certificates", err)
	}

	c.Cluster = appliancetest.NewCluster(c.t, len(c.nodeIDs), func(cfg *config.Config) {
		cfg.HTTP.Listen = apiAddress(cfg.NodeID) // the address must stay the same across restarts
		cfg.Channels.Webhook.AllowHTTP = true
		cfg.Channels.Webhook.AllowCIDRs = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}

		if c.isSingleNode() {
			appliancetest.WithEmbeddedStore(cfg)
		} else {
			appliancetest.WithPostgres(c.postgres.URL())(cfg)
			cert, key := peernet.NodeCertFileNames(cfg.NodeID)
			cfg.Cluster.TLSFiles = peernet.TLSFiles{
				CertFile: filepath.Join(c.certsDir, cert),
				KeyFile:  filepath.Join(c.certsDir, key),
				CAFile:   filepath.Join(c.certsDir, peernet.CAFile),
			}
		}

		for _, option := range options {
			option(cfg)
		}
		c.configs[cfg.NodeID] = *cfg
	})
}

// writeSecret returns the path of a new file that contains the secret.
func (c *testCluster) writeSecret(secret string) string {
	path := filepath.Join(c.t.TempDir(), "secret")
	c.must("write a secret", os.WriteFile(path, []byte(secret), 0o600))
	return path
}

// startCluster starts three nodes, with the accounts and receivers of the fixed workload.
func startCluster(t *testing.T, seed uint64, replicas int) *testCluster {
	c := newTestCluster(t, seed, allNodes)
	c.receiver = startReceiver(t, c.recorder)
	tokenFile := c.writeSecret("token")
	c.configureNodes(func(cfg *config.Config) {
		cfg.Buffer.Replicas = replicas
		whatsApp := &cfg.Channels.WhatsApp
		whatsApp.Enabled, whatsApp.BaseURL, whatsApp.AccessTokenFile = true, c.receiver.providerURL, tokenFile
		whatsApp.PhoneNumberID, whatsApp.UnknownOutcomePolicy = fakes.WhatsAppNumberID, "fail"
		whatsApp.AppSecretFile = tokenFile
	})
	c.Start(allNodes...)

	for _, a := range [][2]string{
		{withinLimitAccount, "premium"}, {failingReceiverAccount, "premium"}, {overLimitAccount, "basic"},
	} {
		c.apiKeys[a[0]] = appliancetest.EnsureAccount(t, c.Nodes[1].Admin, a[0], a[1])
		c.WaitForAPIKey(c.apiKeys[a[0]])
	}
	target := c.Nodes[1].Target()
	target.APIKey = c.apiKeys[withinLimitAccount]
	c.must("add an endpoint", target.AddEndpoint(c.receiver.healthyURL+"/events"))

	c.awaitHealthy()
	return c
}

func apiAddress(node uint16) string { return fmt.Sprint("127.0.0.1:", 8080+node) }

func (c *testCluster) must(what string, err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatalf("seed %d: %s: %v", c.seed, what, err)
	}
}

// run injects the faults in random order while the cluster is under load. It returns the history of
// everything that the test observed.
func (c *testCluster) run(faults []fault) *runHistory {
	stopWorkload := c.startWorkload()
	c.runWithoutFaults()
	for _, i := range c.random.Perm(len(faults)) {
		c.injectAndRecover(faults[i])
		c.awaitDeliveries(kindWebhook, kindEvent)
		c.runWithoutFaults()
	}
	stopWorkload()
	c.awaitDeliveries(kindWebhook, kindEvent, kindCritical, kindDelayedCritical, kindWhatsApp,
		kindWebhookToFailingReceiver)
	return c.finishHistory()
}

// injectAndRecover injects a fault at a random node, and waits until the cluster is healthy again.
func (c *testCluster) injectAndRecover(f fault) {
	defer c.recordPeriod(func(h *runHistory) *periods { return &h.faults })()
	node := pick(c.random, c.nodeIDs)
	c.t.Logf("%s seed %d: %s, node %d", time.Now().UTC().Format(time.TimeOnly), c.seed, f.name, node)

	f.inject(c, node)
	c.awaitHealthy()
	c.recorder.recordQuorumRestored()
}

func (c *testCluster) runWithoutFaults() {
	start := time.Now()
	time.Sleep(faultFreePeriod)
	c.recorder.update(func(h *runHistory) {
		h.faultFreePeriods = append(h.faultFreePeriods, period{start, time.Now()})
	})
	// Let the last message of the fault-free period be delivered before the next fault starts.
	time.Sleep(maxDelayWithoutFaults)
}

// pollUntil evaluates the condition once a second, and reports whether it became true within
// clusterRecoveryTimeout.
func pollUntil(condition func() bool) bool {
	for deadline := time.Now().Add(clusterRecoveryTimeout); !condition(); time.Sleep(time.Second) {
		if time.Now().After(deadline) {
			return false
		}
	}
	return true
}

// awaitStatus waits until the statuses of all given nodes satisfy the condition at the same time.
func (c *testCluster) awaitStatus(what string, nodes []uint16, condition func(monitor.Status) bool) {
	c.t.Helper()
	var status monitor.Status
	var err error
	if !pollUntil(func() bool {
		return !slices.ContainsFunc(nodes, func(n uint16) bool {
			status, err = c.Nodes[n].Admin.Status(c.t.Context())
			return err != nil || !condition(status)
		})
	}) {
		c.t.Fatalf("seed %d: timed out after %v waiting until %s\n%v %+v",
			c.seed, clusterRecoveryTimeout, what, err, status)
	}
}

// awaitQuorum waits until all nodes are voters, have a leader and can reach each other.
func (c *testCluster) awaitQuorum() {
	c.t.Helper()
	c.awaitStatus("all nodes are voters", allNodes, allAreVoters)
}

func allAreVoters(s monitor.Status) bool {
	isUnreachableOrNonvoter := func(m roster.Member) bool { return !m.Reachable || m.Role == "nonvoter" }
	members := s.Raft.Members
	return s.Raft.Leader != 0 && len(members) == len(allNodes) && !slices.ContainsFunc(members, isUnreachableOrNonvoter)
}

func (c *testCluster) awaitHealthy() {
	c.t.Helper()
	c.awaitStatus("all nodes are healthy", c.remainingNodes(), func(s monitor.Status) bool {
		drained := s.Store.Up && !s.Store.ForwardsViaPeers && s.WAL.OldestAgeSeconds < 1
		// Also wait for the rate limiter to leave ModeLocalShare, which it uses while there is no
		// quorum. The limiter can stay in that mode for up to a second after the node has a leader
		// again.
		hasQuorum := c.isSingleNode() || allAreVoters(s) || (c.lostNode.Load() != 0 && s.Raft.Leader != 0)
		rejoined := hasQuorum && s.Limiter.Mode != limiter.ModeLocalShare
		return rejoined && s.Health != "unready" && drained && !s.WAL.LacksReplica
	})
}

// awaitDeliveries waits until each accepted message of the given kinds has either reached its
// receiver or failed. A timeout does not fail the test, because missing messages are reported
// later, when the run's history is checked.
func (c *testCluster) awaitDeliveries(kinds ...messageKind) {
	var pending []submissionRecord
	c.recorder.update(func(h *runHistory) { pending = slices.Clone(h.requests) })
	allArrived := pollUntil(func() bool {
		c.recorder.update(func(h *runHistory) {
			pending = slices.DeleteFunc(pending, func(r submissionRecord) bool {
				return !slices.Contains(kinds, r.kind) || !h.mustNotBeLost(r) || len(h.deliveryTimesByID[r.id]) > 0
			})
		})
		if slices.ContainsFunc(pending, func(r submissionRecord) bool { return r.kind != kindWhatsApp }) {
			// Keep waiting. Only a WhatsApp message is allowed to fail; every other message must
			// reach its receiver.
			return false
		}
		if len(pending) == 0 {
			return true
		}
		rows := c.readRows(c.postgres)
		return !slices.ContainsFunc(pending, func(r submissionRecord) bool { return rows[r.id].Status != "failed" })
	})
	if !allArrived {
		view, err := c.Nodes[1].Admin.Message(c.t.Context(), pending[0].id)
		c.t.Logf("seed %d: %v has not arrived: %s %v", c.seed, pending[0], view, err)
	}
}

// readRows returns the messages in a database by their ID.
func (c *testCluster) readRows(database *pgtest.Postgres) map[string]appliancetest.Row {
	rows := map[string]appliancetest.Row{}
	for _, row := range appliancetest.PostgresRows(c.t, database.URL()) {
		rows[row.ID] = row
	}
	return rows
}

// awaitStored waits until the database has all messages that have been accepted so far.
func (c *testCluster) awaitStored() {
	var pending []submissionRecord
	c.recorder.update(func(h *runHistory) {
		pending = slices.DeleteFunc(slices.Clone(h.requests), func(r submissionRecord) bool {
			return !h.mustNotBeLost(r) || (r.unreplicated && c.Nodes[r.node] == nil)
		})
	})
	const interval = 5 * time.Second // Poll rarely, because reading all rows is expensive.
	for deadline := time.Now().Add(clusterRecoveryTimeout); ; time.Sleep(interval) {
		rows := c.readRows(c.postgres)
		pending = slices.DeleteFunc(pending, func(r submissionRecord) bool { return rows[r.id].ID != "" })
		if len(pending) == 0 {
			return
		}
		if time.Now().After(deadline) {
			c.t.Fatalf("seed %d: %d accepted messages are not in the database, such as %v",
				c.seed, len(pending), pending[0])
		}
	}
}

// awaitSweeps waits until the leader has finished the stops that the last fault has interrupted or
// undone in the store.
func (c *testCluster) awaitSweeps() {
	const sweepTime = time.Minute

	var faults periods
	c.recorder.update(func(h *runHistory) { faults = h.faults })
	if len(faults) > 0 {
		time.Sleep(time.Until(faults[len(faults)-1].end.Add(sweepTime)))
	}
}

// finishHistory adds the final state of the database to the history of the simulation run, and
// returns that history. Call it after stopping the workload.
func (c *testCluster) finishHistory() *runHistory {
	c.awaitSweeps()
	missingCount := c.countMissingMessages()
	rows := c.readRows(c.postgres)
	h := c.recorder.finalHistory()
	h.rows, h.reportedMissingSeqCount = rows, missingCount
	h.rowsAboutErased = appliancetest.SearchPostgres(c.t, c.postgres.URL(), erasedNamePrefix)
	return h
}

// countMissingMessages waits for the WALs to drain, and returns how many messages the nodes' own
// verification then misses in the store.
func (c *testCluster) countMissingMessages() (count uint64) {
	for _, n := range c.remainingNodes() {
		appliancetest.WaitUntilDrained(c.t, c.Nodes[n].Admin)
		result, err := c.Nodes[n].Admin.Verify(c.t.Context(), time.Time{})
		c.must("verify the sequence numbers", err)
		count += result.MissingCount + result.RecoverableFromWAL
	}
	return count
}

// checkNodesAgree checks that all nodes have the same replicated state, byte for byte, and that
// this state includes every acknowledged account change.
func (c *testCluster) checkNodesAgree() {
	c.t.Helper()
	// A Raft snapshot begins with the timestamp of its last command. There are commands even without
	// load, so the nodes' snapshots may be from different moments. Retake the snapshots until their
	// timestamps are equal.
	var snapshots [3]string
	pollUntil(func() bool {
		// The database's lease is renewed once a second, so do not poll in step with it.
		time.Sleep(300 * time.Millisecond)
		for i, n := range allNodes {
			snapshots[i] = c.readRaftSnapshot(n)
		}
		start, _, _ := strings.Cut(snapshots[0], `"accounts"`)
		return strings.HasPrefix(snapshots[1], start) && strings.HasPrefix(snapshots[2], start)
	})
	if !strings.Contains(snapshots[0], `"account":"`+overLimitAccount+`"`) {
		c.t.Errorf("the snapshot has no limiter state: %s", snapshots[0])
	}
	for i, n := range allNodes {
		if diff := cmp.Diff(strings.Split(snapshots[0], ","), strings.Split(snapshots[i], ",")); diff != "" {
			c.t.Errorf("seed %d: nodes 1 and %d have different state:\n%s", c.seed, n, diff)
		}
		c.must(fmt.Sprint("compare the accounts of node ", n), c.accounts.compareWithNode(c.t.Context(), c.Nodes[n]))
	}
}

func (c *testCluster) takeBackup(node uint16) []byte {
	var backup bytes.Buffer
	_, err := c.Nodes[node].Admin.Backup(c.t.Context(), &backup)
	c.must("back up", err)
	return backup.Bytes()
}

// readRaftSnapshot returns the Raft snapshot from a new backup of the node.
func (c *testCluster) readRaftSnapshot(node uint16) string {
	backup := c.takeBackup(node)
	archive, err := zip.NewReader(bytes.NewReader(backup), int64(len(backup)))
	c.must("open a backup", err)
	snapshot, err := fs.ReadFile(archive, "raft")
	c.must("read a backup", err)
	return string(snapshot)
}
