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

	"forebay/httpapi/admin"
	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

// group are three nodes with one database. Their calls are answered at once.
type group struct {
	mu     sync.Mutex // guards what follows
	nodes  map[uint16]*node
	stored map[message.ID]message.Record
	lost   bool // the answers of nodes
}

// node implements Database, as it sees that, and Net.
type node struct {
	Database // for what is not asked here
	*group
	number  uint16
	store   *Store
	way     way
	calls   map[string]peernet.Handler
	told    []message.Record // that others have stored
	refuses bool             // submissions, because of something else
}

type way string // to the database

const (
	open   way = "open"
	closed way = "closed"
	silent way = "silent" // what is under way gets no answer
)

func newGroup(t *testing.T) *group {
	g := &group{nodes: map[uint16]*node{}, stored: map[message.ID]message.Record{}}
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	for number := uint16(1); number <= 3; number++ {
		n := &node{group: g, number: number, way: open, calls: map[string]peernet.Handler{}}
		n.store = New(Config{Node: number, Database: n, Net: n, Members: g.members, OnReconnect: func() {},
			OnStored: func(all []message.Record) { n.told = append(n.told, all...) }})
		g.nodes[number] = n
		running.Go(func() { _ = n.store.Run(ctx) })
	}
	t.Cleanup(func() { stop(); running.Wait() })
	return g
}

func (g *group) members() (all []roster.Member) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for _, number := range slices.Sorted(maps.Keys(g.nodes)) {
		n := g.nodes[number]
		says := &roster.Summary{Health: admin.StatusReady, StoreHealthy: n.way == open}
		if n.refuses {
			says.Health = admin.StatusUnready
		}
		all = append(all, roster.Member{Node: number, Reachable: true, Summary: says})
	}
	return all
}

// set changes the ways of nodes, from the first on.
func (g *group) set(ways ...way) {
	g.mu.Lock()
	defer g.mu.Unlock()
	for i, w := range ways {
		g.nodes[uint16(i+1)].way = w
	}
}

// withdrawn are the nodes that load balancers leave out.
func (g *group) withdrawn() (all []uint16) {
	for number := uint16(1); number <= 3; number++ {
		if g.nodes[number].store.IsWithdrawn() {
			all = append(all, number)
		}
	}
	return all
}

func (n *node) Health() sink.Health {
	n.mu.Lock()
	defer n.mu.Unlock()
	return sink.Health{Up: n.way == open}
}

func (n *node) Insert(ctx context.Context, batch []message.Record) ([]sink.InsertResult, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	switch n.way {
	case silent:
		n.mu.Unlock()
		<-ctx.Done()
		n.mu.Lock()
		return nil, context.Cause(ctx)
	case closed:
		return nil, &sink.UnavailableError{Err: errors.New("refused")}
	}
	results := make([]sink.InsertResult, len(batch))
	for i, r := range batch {
		results[i].Outcome = sink.InsertExisting
		if _, known := n.stored[r.ID]; !known {
			results[i].Outcome = sink.InsertNew
			r.State = sink.InitialState(&r, time.Now().UTC())
			n.stored[r.ID] = r
		}
		results[i].State = n.stored[r.ID].State
	}
	return results, nil
}

func (n *node) RecordChanges(_ context.Context, changes []sink.Change) error {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.way != open {
		return &sink.UnavailableError{Err: errors.New("refused")}
	}
	for _, c := range changes {
		r := c.Delivery.Record
		r.State = c.State
		n.stored[r.ID] = r
	}
	return nil
}

func (n *node) Get(_ context.Context, account string, id message.ID) (message.Record, error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	r, known := n.stored[id]
	switch {
	case n.way != open:
		return r, &sink.UnavailableError{Err: errors.New("refused")}
	case !known || r.Account != account:
		return r, sink.ErrNotFound
	}
	return r, nil
}

func (n *node) List(ctx context.Context, q message.Query) (page message.Page, err error) {
	for id := range n.stored {
		r, err := n.Get(ctx, q.Account, id)
		if err != nil {
			return page, err
		}
		page.Records, page.Next = append(page.Records, r), id
	}
	return page, nil
}

func (n *node) Handle(path string, h peernet.Handler) { n.calls[path] = h }

func (n *node) Call(ctx context.Context, to uint16, path string, body []byte) ([]byte, error) {
	answer, err := n.nodes[to].calls[path](ctx, n.number, body)
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.lost {
		return nil, peernet.ErrUnreachable
	}
	return answer, err
}

// record is a webhook that was accepted a minute ago.
func record(n uint64) message.Record {
	now := time.Now().Truncate(time.Millisecond)
	return message.Record{ID: message.NewID(uint64(now.UnixMilli()), 0, 3, message.Normal, n), Seq: n,
		Accepted: message.ClockReading{Wall: now.UnixMilli(), Node: 7},
		Message: message.Message{Account: "a", Channel: message.ChannelWebhook, Priority: message.Normal,
			To: "https://x.example/", Body: "b", TTL: time.Hour},
		State: message.State{Status: message.Accepted}, Destination: "webhook:x.example:443/1", Age: time.Minute}
}

// TestAnotherNodeStores: the batch that is under way when a node is cut off is given up, and stored
// by another node, like all that follow. They are there as if the node had stored them itself.
func TestAnotherNodeStores(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		g.set(open, open, silent)
		n, began := g.nodes[3], time.Now()
		r := record(1)
		_, err := n.store.Insert(t.Context(), []message.Record{r})
		down, ok := errors.AsType[*sink.UnavailableError](err)
		if !ok || !down.OutcomeUnknown || time.Since(began) > time.Second {
			t.Fatalf("the insert under way: %v after %v; want soon that it may have taken effect", err, time.Since(began))
		}
		if !n.store.Health().Up {
			t.Error("the store takes nothing, although others do")
		}
		for _, want := range []sink.InsertOutcome{sink.InsertNew, sink.InsertExisting} {
			results, err := n.store.Insert(t.Context(), []message.Record{r})
			if err != nil || len(results) != 1 || results[0].Outcome != want || results[0].State.Status != message.Queued {
				t.Errorf("got %+v, %v; want it %s", results, err, want)
			}
		}
		r.State = sink.InitialState(&r, g.stored[r.ID].StoredAt)
		if d := cmp.Diff(r, g.stored[r.ID]); d != "" {
			t.Errorf("another message was stored (-want +got):\n%s", d)
		}
		if len(n.told) != 2 || n.told[0].Status != message.Queued {
			t.Errorf("the node was told of %+v", n.told)
		}

		next := g.stored[r.ID].State
		next.Status, next.SentAt = message.Sent, time.Now().UTC().Truncate(time.Millisecond)
		stored := g.stored[r.ID]
		err = n.store.RecordChanges(t.Context(), []sink.Change{{Delivery: &sink.Delivery{Record: stored}, State: next}})
		stored.State = next
		if d := cmp.Diff(stored, g.stored[r.ID]); d != "" || err != nil {
			t.Errorf("an outcome is recorded: %v (-want +got):\n%s", err, d)
		}
		if got, err := n.store.Get(t.Context(), "a", r.ID); err != nil || !cmp.Equal(got, stored) {
			t.Errorf("the message is %+v, %v", got, err)
		}
		if _, err := n.store.Get(t.Context(), "b", r.ID); !errors.Is(err, sink.ErrNotFound) {
			t.Errorf("to another account it is %v", err)
		}
		want := message.Page{Records: []message.Record{stored}, Next: r.ID}
		if got, err := n.store.List(t.Context(), message.Query{Account: "a"}); err != nil || !cmp.Equal(got, want) {
			t.Errorf("the list is %+v, %v", got, err)
		}

		g.lost = true
		_, err = n.store.Insert(t.Context(), []message.Record{record(2)})
		if down, ok := errors.AsType[*sink.UnavailableError](err); !ok || !down.OutcomeUnknown || len(g.stored) != 2 {
			t.Errorf("a lost answer is %v, want that the message may be stored", err)
		}
		g.set(closed, closed, closed)
		g.lost = false
		time.Sleep(time.Second)
		_, err = n.store.Insert(t.Context(), []message.Record{record(3)})
		if down, ok := errors.AsType[*sink.UnavailableError](err); !ok || down.OutcomeUnknown || n.store.Health().Up {
			t.Errorf("without a database: %v, want that nothing was stored", err)
		}
	})
}

// TestWithdrawn: load balancers leave out a node that is cut off for a while, as long as a majority
// of the group has the database and takes messages. A failure of the database, noticed by one node
// after the other, has none left out.
func TestWithdrawn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup(t)
		want := func(when string, nodes ...uint16) {
			t.Helper()
			if got := g.withdrawn(); !slices.Equal(got, nodes) {
				t.Errorf("%s: %v are left out, want %v", when, got, nodes)
			}
		}
		for range 5 { // a way that comes and goes
			g.set(open, open, closed)
			time.Sleep(10 * time.Second)
			want("for a moment")
			g.set(open, open, open)
			time.Sleep(time.Second)
		}
		g.set(open, open, closed)
		time.Sleep(20 * time.Second)
		want("one is cut off", 3)
		g.nodes[2].refuses = true
		want("another one refuses messages")
		g.nodes[2].refuses = false
		g.set(open, closed, closed)
		time.Sleep(20 * time.Second)
		want("two are cut off")
		g.set(open, open, closed)
		time.Sleep(time.Second)
		want("one has come back", 3)
		g.set(open, open, open)
		time.Sleep(time.Second)
		want("all have")

		g.set(open, open, closed)
		time.Sleep(6 * time.Second)
		g.set(open, closed, closed)
		time.Sleep(6 * time.Second)
		g.set(closed, closed, closed)
		for range 60 {
			want("the database fails")
			time.Sleep(time.Second)
		}
	})
}
