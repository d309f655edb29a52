package forwarding

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

// testCluster is three nodes with one in-memory database. RPCs between them have no delay.
type testCluster struct {
	mu            sync.Mutex // guards the fields below
	nodes         map[uint16]*testNode
	storedRecords map[message.ID]message.Record
	dropResponses bool // RPCs take effect, but their responses are lost
	commitsFail   bool // affects only durable reads
	inserterCalls int
	lastChangesOf uint16 // the node whose changes were recorded last
}

// testNode is a simulated node. It implements Net, and also Database, whose behavior depends on the
// state of this node's database connection.
type testNode struct {
	Database // always nil; embedded only so that testNode satisfies the interface
	*testCluster
	id              uint16
	store           *Store
	databaseLink    databaseLinkState
	handlers        map[string]peernet.Handler
	onStoredRecords []*message.Record // the records passed to Listener.OnStored
	// unready makes the node reject submissions for a reason other than its database connection.
	unready bool
}

type databaseLinkState string // databaseLinkState is the state of a node's connection to the database.

const (
	linkUp         databaseLinkState = "up"
	linkDown       databaseLinkState = "down"
	linkUntried    databaseLinkState = "untried"    // the node is starting
	linkBlackholed databaseLinkState = "blackholed" // requests hang without a response
)

func newTestCluster(t *testing.T) *testCluster {
	cluster := &testCluster{nodes: map[uint16]*testNode{}, storedRecords: map[message.ID]message.Record{}}
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for id := uint16(1); id <= 3; id++ {
		n := &testNode{testCluster: cluster, id: id, databaseLink: linkUp, handlers: map[string]peernet.Handler{}}
		n.store = New(Config{Node: id, Database: n, Net: n, Members: cluster, Listener: n, Inserter: inserter{n},
			Seed: testenv.Seed(t) + uint64(id)})
		cluster.nodes[id] = n
		running.Go(func() { _ = n.store.Run(ctx) })
	}
	t.Cleanup(func() { stop(); running.Wait() })
	return cluster
}

func (cluster *testCluster) List() (members []roster.Member) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(cluster.nodes)) {
		n := cluster.nodes[id]
		summary := &roster.NodeSummary{Health: admin.StatusReady, StoreHealthy: n.databaseLink == linkUp}
		if n.unready {
			summary.Health = admin.StatusUnready
		}
		members = append(members, roster.Member{Node: id, Reachable: true, Summary: summary})
	}
	return members
}

func (n *testNode) RequestRescan() {}

type inserter struct{ node *testNode }

func (i inserter) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	i.node.mu.Lock()
	i.node.inserterCalls++
	i.node.mu.Unlock()
	return i.node.Insert(ctx, batch)
}

func (n *testNode) OnStored(records []*message.Record) {
	n.onStoredRecords = append(n.onStoredRecords, records...)
}

// setDatabaseLinks sets the state of the database connections of nodes 1, 2 and so on.
func (cluster *testCluster) setDatabaseLinks(links ...databaseLinkState) {
	cluster.mu.Lock()
	defer cluster.mu.Unlock()
	for i, link := range links {
		cluster.nodes[uint16(i+1)].databaseLink = link
	}
}

// nodesLoadBalancerShouldAvoid returns the nodes that load balancers should avoid.
func (cluster *testCluster) nodesLoadBalancerShouldAvoid() (ids []uint16) {
	for id := uint16(1); id <= 3; id++ {
		if cluster.nodes[id].store.ShouldLeaveLoadBalancer() {
			ids = append(ids, id)
		}
	}
	return ids
}

func (n *testNode) Health() sink.Health {
	n.mu.Lock()
	defer n.mu.Unlock()
	return sink.Health{Up: n.databaseLink == linkUp, FirstConnectPending: n.databaseLink == linkUntried}
}

// reachDatabaseLocked returns the error that a write gets from the node's database connection.
func (n *testNode) reachDatabaseLocked(ctx context.Context) error {
	switch n.databaseLink {
	case linkBlackholed:
		n.mu.Unlock()
		<-ctx.Done()
		n.mu.Lock()
		return context.Cause(ctx)
	case linkDown:
		return &sink.UnavailableError{Err: errors.New("connection refused")}
	}
	return nil
}

func (n *testNode) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.reachDatabaseLocked(ctx); err != nil {
		return nil, err
	}
	results := make([]sink.InsertResult, len(batch))
	for i, r := range batch {
		results[i].Outcome = sink.InsertAlreadyStored
		if _, alreadyStored := n.storedRecords[r.ID]; !alreadyStored {
			results[i].Outcome = sink.InsertStored
			r.State = sink.InitialStoredState(&r, time.Now().UTC())
			n.storedRecords[r.ID] = r
		}
		results[i].State = n.storedRecords[r.ID].State
	}
	return results, nil
}

func (n *testNode) RecordChanges(ctx context.Context, changes []sink.DeliveryChange) error {
	return n.RecordChangesOf(ctx, n.id, changes)
}

func (n *testNode) RecordChangesOf(ctx context.Context, node uint16, changes []sink.DeliveryChange) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if err := n.reachDatabaseLocked(ctx); err != nil {
		return err
	}
	for _, c := range changes {
		r := c.Delivery.Record
		r.State = c.State
		n.storedRecords[r.ID] = r
	}
	n.lastChangesOf = node
	return nil
}

func (n *testNode) Get(ctx context.Context, account string, id message.ID) (message.Record, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	r, known := n.storedRecords[id]
	switch {
	case n.databaseLink != linkUp:
		return r, &sink.UnavailableError{Err: errors.New("connection refused")}
	case n.commitsFail && sink.NeedsDurableReads(ctx):
		return r, &sink.UnavailableError{Err: errors.New("the standby is gone")}
	case !known || r.Account != account:
		return r, sink.ErrNotFound
	}
	return r, nil
}

func (n *testNode) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	for id := range n.storedRecords {
		r, err := n.Get(ctx, q.Account, id)
		if err != nil {
			return page, err
		}
		page.Records, page.Next = append(page.Records, r), id
	}
	return page, nil
}

func (n *testNode) Handle(path string, h peernet.Handler) { n.handlers[path] = h }

func (n *testNode) Call(ctx context.Context, to uint16, path string, body []byte) ([]byte, error) {
	resp, err := n.nodes[to].handlers[path](ctx, n.id, body)
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.dropResponses {
		return nil, peernet.ErrUnreachable
	}
	return resp, err
}

// newRecord returns the record of a webhook message with sequence number n.
func newRecord(n uint64) message.Record {
	now := time.Now().Truncate(time.Millisecond)
	return message.Record{ID: message.NewID(uint64(now.UnixMilli()), 0, 3, message.Normal, n), Seq: n,
		AcceptanceTime: message.ClockReading{Wall: now.UnixMilli(), Node: 7},
		Message: message.Message{Account: "a", Channel: message.ChannelWebhook, Priority: message.Normal,
			To: "https://x.example/", Body: "b", TTL: time.Hour},
		State: message.State{Status: message.Accepted}, Destination: "webhook:x.example:443/1",
		AgeSinceAcceptance: time.Minute}
}

func TestDirectAndForwardedInsertsUseTheInserter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		cluster.setDatabaseLinks(linkUp, linkUp, linkDown)
		time.Sleep(time.Second)

		for _, node := range []uint16{1, 3} {
			if _, err := cluster.nodes[node].store.Insert(t.Context(), []message.Record{newRecord(1)}); err != nil {
				t.Fatal(err)
			}
		}
		if cluster.inserterCalls != 2 {
			t.Errorf("got %d calls of the Inserter, want 2", cluster.inserterCalls)
		}
	})
}

func TestStartingNodeRefusesForwardedInsert(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		cluster.setDatabaseLinks(linkUntried)

		_, err := cluster.nodes[1].store.insertForPeer(t.Context(), 2, []message.Record{newRecord(1)})
		if !errors.Is(err, message.ErrUnavailable) || cluster.inserterCalls > 0 {
			t.Errorf("got %v after %d calls of the Inserter, want an outage and none", err, cluster.inserterCalls)
		}
	})
}

// When a node loses its database connection, the insert that is in flight is aborted. The node then
// forwards the aborted batch and all later batches to another node, which stores them. The result
// must be the same as if the first node had stored the batches itself.
func TestNodeWithoutDatabaseConnectionForwardsInserts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		cluster.setDatabaseLinks(linkUp, linkUp, linkBlackholed)
		n, start := cluster.nodes[3], time.Now()
		r := newRecord(1)
		_, err := n.store.Insert(t.Context(), []message.Record{r})
		unavailableErr, ok := errors.AsType[*sink.UnavailableError](err)
		if !ok || !unavailableErr.OutcomeUnknown || time.Since(start) > time.Second {
			t.Fatalf("insert in flight: got %v after %v, want an unknown outcome within a second",
				err, time.Since(start))
		}
		if !n.store.Health().Up {
			t.Error("the store is reported as down, although other nodes can forward")
		}
		for _, want := range []sink.InsertOutcome{sink.InsertStored, sink.InsertAlreadyStored} {
			results, err := n.store.Insert(t.Context(), []message.Record{r})
			if err != nil || len(results) != 1 || results[0].Outcome != want ||
				results[0].State.Status != message.Queued {
				t.Errorf("got %+v, %v; want outcome %s", results, err, want)
			}
		}
		r.State = sink.InitialStoredState(&r, cluster.storedRecords[r.ID].StoredAt)
		if d := cmp.Diff(r, cluster.storedRecords[r.ID]); d != "" {
			t.Errorf("stored record (-want +got):\n%s", d)
		}
		if len(n.onStoredRecords) != 2 || n.onStoredRecords[0].Status != message.Queued {
			t.Errorf("OnStored got %+v, want two queued records", n.onStoredRecords)
		}

		nextState := cluster.storedRecords[r.ID].State
		nextState.Status, nextState.SentAt = message.Sent, time.Now().UTC().Truncate(time.Millisecond)
		storedRecord := cluster.storedRecords[r.ID]
		err = n.store.RecordChanges(t.Context(),
			[]sink.DeliveryChange{{Delivery: &sink.Delivery{Record: storedRecord}, State: nextState}})
		storedRecord.State = nextState
		if d := cmp.Diff(storedRecord, cluster.storedRecords[r.ID]); d != "" || err != nil {
			t.Errorf("RecordChanges: error %v, stored record (-want +got):\n%s", err, d)
		}
		if cluster.lastChangesOf != n.id {
			t.Errorf("the changes were recorded as those of node %d, want %d", cluster.lastChangesOf, n.id)
		}
		if got, err := n.store.Get(t.Context(), "a", r.ID); err != nil || !cmp.Equal(got, storedRecord) {
			t.Errorf("Get = %+v, %v; want the stored record", got, err)
		}
		if _, err := n.store.Get(t.Context(), "b", r.ID); !errors.Is(err, sink.ErrNotFound) {
			t.Errorf("Get for another account: got %v, want ErrNotFound", err)
		}
		want := message.Page{Records: []message.Record{storedRecord}, Next: r.ID}
		if got, err := n.store.List(t.Context(), message.Query{Account: "a"}); err != nil || !cmp.Equal(got, want) {
			t.Errorf("List = %+v, %v; want the stored record", got, err)
		}

		cluster.dropResponses = true
		_, err = n.store.Insert(t.Context(), []message.Record{newRecord(2)})
		if unavailableErr, ok := errors.AsType[*sink.UnavailableError](err); !ok || !unavailableErr.OutcomeUnknown ||
			len(cluster.storedRecords) != 2 {
			t.Errorf("lost response: got %v, want an unknown outcome and the message stored", err)
		}
		cluster.setDatabaseLinks(linkDown, linkDown, linkDown)
		cluster.dropResponses = false
		time.Sleep(time.Second)
		_, err = n.store.Insert(t.Context(), []message.Record{newRecord(3)})
		if unavailableErr, ok := errors.AsType[*sink.UnavailableError](err); !ok || unavailableErr.OutcomeUnknown ||
			n.store.Health().Up {
			t.Errorf("database down for all nodes: got %v, want unavailable with a known outcome", err)
		}
	})
}

// A node learns that its last forwarder is gone before its next check of the route. A write in
// between reaches nobody. An unknown outcome would make the drain mark its messages as maybe sent.
func TestWriteWithoutAnyRouteHasKnownOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		cluster.setDatabaseLinks(linkUp, linkUp, linkBlackholed)
		time.Sleep(forwardingCheckInterval * 3 / 2)
		cluster.setDatabaseLinks(linkDown, linkDown, linkBlackholed)
		store, r := cluster.nodes[3].store, newRecord(1)
		_, insertErr := store.Insert(t.Context(), []message.Record{r})
		changeErr := store.RecordChanges(t.Context(), []sink.DeliveryChange{{Delivery: &sink.Delivery{Record: r}}})
		for op, err := range map[string]error{"Insert": insertErr, "RecordChanges": changeErr} {
			if unavailableErr, ok := errors.AsType[*sink.UnavailableError](err); !ok || unavailableErr.OutcomeUnknown {
				t.Errorf("%s: got %#v, want unavailable with a known outcome", op, err)
			}
		}
	})
}

// A node that has been cut off from the database for a while withdraws from load balancing,
// provided that a majority of the nodes are healthy. Here, a node is healthy if it can reach the
// database and accept messages. If the database is down for all nodes, no node may withdraw, even
// if the nodes detect the outage at different times.
func TestNodeWithoutDatabaseWithdrawsFromLoadBalancerOnlyIfMajorityIsHealthy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		expectWithdrawn := func(stageName string, nodes ...uint16) {
			t.Helper()
			if got := cluster.nodesLoadBalancerShouldAvoid(); !slices.Equal(got, nodes) {
				t.Errorf("%s: got withdrawn nodes %v, want %v", stageName, got, nodes)
			}
		}
		for range 5 { // node 3 repeatedly loses and regains its database connection
			cluster.setDatabaseLinks(linkUp, linkUp, linkDown)
			time.Sleep(10 * time.Second)
			expectWithdrawn("during a short interruption")
			cluster.setDatabaseLinks(linkUp, linkUp, linkUp)
			time.Sleep(time.Second)
		}
		cluster.setDatabaseLinks(linkUp, linkUp, linkDown)
		time.Sleep(20 * time.Second)
		expectWithdrawn("one node is cut off", 3)
		cluster.nodes[2].unready = true
		expectWithdrawn("a second node is unready")
		cluster.nodes[2].unready = false
		cluster.setDatabaseLinks(linkUp, linkDown, linkDown)
		time.Sleep(20 * time.Second)
		expectWithdrawn("two nodes are cut off")
		cluster.setDatabaseLinks(linkUp, linkUp, linkDown)
		time.Sleep(time.Second)
		expectWithdrawn("one node has reconnected", 3)
		cluster.setDatabaseLinks(linkUp, linkUp, linkUp)
		time.Sleep(time.Second)
		expectWithdrawn("all nodes have reconnected")

		cluster.setDatabaseLinks(linkUp, linkUp, linkDown)
		time.Sleep(6 * time.Second)
		cluster.setDatabaseLinks(linkUp, linkDown, linkDown)
		time.Sleep(6 * time.Second)
		cluster.setDatabaseLinks(linkDown, linkDown, linkDown)
		for range 60 {
			expectWithdrawn("during a database outage")
			time.Sleep(time.Second)
		}
	})
}

func TestForwardingKeepsReadsDurable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, id := newTestCluster(t), message.RandomID(time.Now(), 1, message.Normal)
		cluster.storedRecords[id], cluster.commitsFail = message.Record{ID: id}, true
		cluster.setDatabaseLinks(linkDown)
		time.Sleep(2 * forwardingCheckInterval)
		store, durably := cluster.nodes[1].store, sink.WithDurableReads(t.Context())
		if _, err := store.GetEnvelope(t.Context(), "ann", id); !errors.Is(err, sink.ErrNotFound) {
			t.Errorf("ordinary read: got %v, want ErrNotFound", err)
		}
		_, getErr := store.GetEnvelope(durably, "ann", id)
		_, listErr := store.List(durably, message.Query{Account: "ann"})
		for _, err := range []error{getErr, listErr} {
			if !errors.As(err, new(*sink.UnavailableError)) {
				t.Errorf("durable read: got %v, want an UnavailableError", err)
			}
		}
	})
}
