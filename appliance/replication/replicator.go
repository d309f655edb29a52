package replication

import (
	"cmp"
	"context"
	"encoding/binary"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"forebay/raftstate/peernet"
	"forebay/raftstate/roster"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	checkEvery  = 250 * time.Millisecond
	lateAfter   = time.Second            // with auto, copying begins when a message has waited so long for the store,
	calmAfter   = 10 * time.Second       // and ends when none has for so long
	callLimit   = time.Second            // for an answer of the holder, and between two calls: it may have restarted without data
	avoidFor    = 10 * time.Second       // a node that has failed
	silentFor   = 20 * time.Second       // well below ownerTimeout: see call
	slowAnswer  = 100 * time.Millisecond // on average: another node becomes the holder if it takes less than half the time
	backlogPage = 256 << 10              // bytes of older blocks that are sent at once
	maxPause    = 3 * time.Millisecond   // between two commits, however slow the holder is
)

// Net is for calls between the nodes: see peernet.Net.
type Net interface {
	Call(ctx context.Context, node uint16, path string, body []byte) ([]byte, error)
	Handle(path string, h peernet.Handler)
}

// Config is what both sides work with.
type Config struct {
	Node    uint16
	Log     *wal.Log
	Net     Net
	Members func() []roster.Member // of the group
	Logger  *slog.Logger
	Up      func() bool                                  // reports whether the store answers
	Offer   func(context.Context, []message.Entry) error // gives messages to the store. An error means that it has not taken all
}

// callFollow is the call with which an owner sends a head and the changes of its log. The answer is
// empty, unless this is the first call, the log is new, and the other node has copies of an earlier
// one. To find out, that node reads through its log.
const callFollow = "wal/follow"

// head says how far the owner's log has come.
type head struct {
	Issued  message.ID      // the last ID of the log; zero if it is new
	Settled message.ID      // the store has all messages before this one
	Now     message.Instant // on the timeline of the owner's log
	First   bool            // the other node has not answered this process yet
}

// Copier has another node, the holder, follow this node's log.
type Copier struct {
	Config
	copies int // as in buffer.copies; less than 1 means auto
	wake   chan struct{}
	alone  atomic.Bool  // see Alone
	whole  atomic.Int32 // see Holder
	rounds atomic.Int64 // how often all nodes that answer had no copies left to delete

	mu       sync.Mutex      // guards the following
	takes    time.Duration   // how long the holder takes on average
	wanted   bool            // the log is to be copied now
	next     *changes        // go with the next call
	sent     *changes        // went with the last one
	ended    *changes        // went with the last one that has ended
	peers    []uint16        // that can be reached, in the order in which they are asked to be the holder
	former   map[uint16]bool // nodes that may still have copies, though they are not the holder; nil until the members are known
	replaced bool            // other nodes have copies of an earlier log of this node
	orphans  []message.ID    // see adopt

	// Only Run's goroutine uses the following.
	holder  holding
	avoided map[uint16]time.Time     // when a node last failed
	heard   map[uint16]time.Time     // when a node with copies last answered
	answers map[uint16]time.Duration // how long a node takes on average
	settled message.ID               // see head
	late    time.Time                // when a message last had to wait for the store
}

// holding is what Run knows of the holder. The zero value means that there is none.
type holding struct {
	node    uint16
	backlog []message.ID // blocks that it doesn't have yet
	orphans []message.ID // these of Copier.orphans were added to that
	called  time.Time    // when it last answered
}

// changes are sent with one call.
type changes struct {
	bytes []byte
	to    message.SeqPosition
	done  chan struct{} // closed when the holder has them, or no node takes copies
	alone bool          // set before that: no node does
}

// NewCopier returns a Copier that may be given to a log as its wal.Config.Copy. Everything else
// needs its Config, too.
func NewCopier(copies int) *Copier {
	first := &changes{done: make(chan struct{})}
	return &Copier{copies: copies, wake: make(chan struct{}, 1), next: first, sent: first, ended: first,
		avoided: map[uint16]time.Time{}, heard: map[uint16]time.Time{}, answers: map[uint16]time.Duration{}}
}

// Committing is told what this node's log is about to commit: see wal.Config.Copy. If answers wait
// for the holder, commits begin no faster than it usually answers. More would not be answered
// sooner, but cost both nodes time.
func (c *Copier) Committing(bytes []byte, to message.SeqPosition) (pause time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.next.to = to
	if c.wanted || c.copies == 2 {
		c.next.bytes = append(c.next.bytes, bytes...)
	}
	if c.copies != 2 {
		return 0
	}
	c.callSoon()
	return min(c.takes, maxPause)
}

func (c *Copier) callSoon() {
	select {
	case c.wake <- struct{}{}:
	default:
	}
}

// Await returns once two machines have the log up to a message, if answers are to wait for that. It
// returns false if no other node takes copies.
func (c *Copier) Await(id message.ID) bool {
	if c.copies != 2 {
		return true
	}
	c.mu.Lock()
	x := c.next
	switch { // a later call than the first that had the message may still be under way
	case id.Compare(c.ended.to.ID) <= 0:
		x = c.ended
	case id.Compare(c.sent.to.ID) <= 0:
		x = c.sent
	}
	c.mu.Unlock()
	<-x.done
	return !x.alone
}

// Confirmed returns once the holder knows all changes so far. It returns false if another node may
// have copies as well, which does not know them.
func (c *Copier) Confirmed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if x := c.next; c.wanted {
		c.mu.Unlock()
		c.callSoon()
		<-x.done
		c.mu.Lock()
	}
	return len(c.former) == 0
}

// Alone reports whether messages that another machine should have, too, are only on this one.
func (c *Copier) Alone() bool { return c.alone.Load() }

// Holder returns the node that has copies of the whole log. 0 means that none has, or that none is
// needed.
func (c *Copier) Holder() uint16 { return uint16(c.whole.Load()) }

// Former reports whether other nodes have copies of an earlier log of this node. It gives them five
// seconds to answer.
func (c *Copier) Former(ctx context.Context) bool {
	for tries, until := 0, c.rounds.Load()+2; tries < 20 && c.copies != 1 && c.rounds.Load() < until; tries++ {
		_ = retry.Wait(ctx, checkEvery)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.replaced
}

// adopt has blocks of other nodes copied together with this log, as no other node has them. It
// replaces those of the last call.
func (c *Copier) adopt(blocks []message.ID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	slices.SortFunc(blocks, message.ID.Compare)
	c.orphans = blocks
}

// Run copies the log until ctx ends. One call is under way at a time: what is written meanwhile
// goes with the next.
func (c *Copier) Run(ctx context.Context) error {
	// A repeated request may be about a message from before the start. The first call counts for
	// all of these, or each would wait for a call of its own until something new is written.
	last := c.Log.Issued()
	c.mu.Lock()
	if c.next.to.ID.IsZero() {
		c.next.to = last
	}
	c.mu.Unlock()

	tick := time.NewTicker(checkEvery)
	defer tick.Stop()
	for ctx.Err() == nil {
		select {
		case <-c.wake:
		case <-tick.C:
			c.check()
			c.clearFormer(ctx)
		case <-ctx.Done():
		}
		c.mu.Lock()
		x := c.next
		c.sent, c.next = x, &changes{to: x.to, done: make(chan struct{})}
		c.mu.Unlock()
		x.alone = !c.deliver(ctx, x)
		c.mu.Lock()
		c.ended = x
		c.mu.Unlock()
		close(x.done)
		if len(c.holder.backlog) > 0 {
			if rest, err := c.sendPage(ctx, c.holder.node, c.holder.backlog); err == nil { // otherwise it is replaced soon
				c.holder.backlog = rest
			}
			c.callSoon()
		}
		whole := c.holder.node
		if len(c.holder.backlog) > 0 {
			whole = 0
		}
		c.whole.Store(int32(whole))
		c.alone.Store(c.wanted && whole == 0)
	}
	c.next.alone = true
	close(c.next.done)
	return nil
}

// deliver sends changes to the holder. If that fails, another node becomes the holder. It returns
// false if there is none.
func (c *Copier) deliver(ctx context.Context, x *changes) bool {
	for c.wanted {
		if others := c.candidates(); c.holder.node == 0 && len(others) > 0 {
			c.holder = holding{node: others[0], backlog: c.ownBlocks(ctx)}
			if !c.former[others[0]] { // it has no copies yet
				c.heard[others[0]] = time.Now()
			}
			c.Logger.Info("another node copies the log", "node", others[0], "blocks", len(c.holder.backlog))
		}
		if c.holder.node == 0 {
			return false
		}
		if len(x.bytes) == 0 && time.Since(c.holder.called) < callLimit || c.call(ctx, c.holder.node, x.bytes) == nil {
			return true
		}
	}
	return c.copies != 2 // with 2, copying begins with the first check
}

// candidates are the nodes that could become the holder in place of the present one.
func (c *Copier) candidates() []uint16 {
	return slices.DeleteFunc(slices.Clone(c.peers), func(n uint16) bool {
		return n == c.holder.node || time.Since(c.avoided[n]) < avoidFor
	})
}

// ownBlocks are all blocks of this log, including those that Committing was told of.
func (c *Copier) ownBlocks(ctx context.Context) []message.ID {
	err := c.Log.SelfCheck(ctx) // waits for the commit that is under way
	blocks, e := c.Log.Blocks()
	if err = cmp.Or(err, e); err != nil {
		c.Logger.Error("the log can't be copied", "err", err)
	}
	return blocks[c.Node]
}

func (c *Copier) dismissHolder() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := c.holder.node; n != 0 {
		c.former[n], c.avoided[n] = true, time.Now()
	}
	c.holder, c.takes = holding{}, 0
}

// call sends changes to a node. If the holder fails, it is dismissed.
func (c *Copier) call(ctx context.Context, node uint16, bytes []byte) error {
	ctx, cancel := context.WithTimeout(ctx, callLimit)
	defer cancel()
	began := time.Now()
	c.mu.Lock()
	sent := c.sent.to.ID // Committing changes it until the first changes are sent: see NewCopier
	c.mu.Unlock()
	last := slices.MaxFunc([]message.ID{sent, c.Log.Issued().ID}, message.ID.Compare)
	body, err := binary.Append(nil, binary.BigEndian, head{last, c.settled, c.Log.Now().Node, c.heard[node].IsZero()})
	if err == nil {
		body, err = c.Net.Call(ctx, node, callFollow, append(body, bytes...))
	}
	if err != nil {
		c.Logger.Info("a node does not copy the log", "node", node, "err", err)
		if node == c.holder.node {
			c.dismissHolder()
		} else if ctx.Err() != nil { // a node that refuses may just not know this one yet
			c.avoided[node] = time.Now()
		}
		return err
	}
	if len(bytes) > 0 {
		c.answers[node] += (time.Since(began) - c.answers[node]) / 8
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.heard[node]) > silentFor { // it may have taken this node for lost, and had others copy what it has
		for _, m := range c.Members() {
			c.former[m.Node] = true
		}
		delete(c.former, c.Node)
	}
	c.heard[node] = time.Now()
	c.replaced = c.replaced || len(body) > 0
	if node == c.holder.node {
		delete(c.former, node)
		c.holder.called, c.takes = time.Now(), c.answers[node]
	}
	return nil
}

// sendPage sends the first blocks of a list to the holder, or has another node delete its copies of
// them. It returns the rest.
func (c *Copier) sendPage(
	ctx context.Context, node uint16, blocks []message.ID,
) (rest []message.ID, err error) {
	var page []byte
	for ; len(blocks) > 0 && len(page) < backlogPage; blocks = blocks[1:] {
		if node != c.holder.node {
			page = wal.AppendForget(page, blocks[0])
			continue
		}
		entries, block, err := c.Log.Block(blocks[0])
		if err != nil {
			return blocks, err
		}
		needed := blocks[0].Node() != node // a node takes no copies of a log that it has lost
		if blocks[0].Node() == c.Node {
			needed = slices.ContainsFunc(entries, func(e message.Entry) bool { return c.Log.Holds(e.Seq) })
		}
		if needed {
			page = append(page, block...)
		}
	}
	return blocks, c.call(ctx, node, page)
}

// clearFormer has former holders delete their copies, once the present one or the store has
// everything.
func (c *Copier) clearFormer(ctx context.Context) {
	others := c.candidates()
	if c.wanted && (c.holder.node == 0 && len(others) > 0 || len(c.holder.backlog) > 0) {
		return
	}
	for _, n := range others {
		if !c.former[n] {
			continue
		}
		blocks, err := c.sendPage(ctx, n, c.ownBlocks(ctx))
		for err == nil && len(blocks) > 0 {
			blocks, err = c.sendPage(ctx, n, blocks)
		}
		if err == nil {
			c.mu.Lock()
			delete(c.former, n)
			c.mu.Unlock()
		}
	}
	if !slices.ContainsFunc(c.candidates(), func(n uint16) bool { return c.former[n] }) {
		c.rounds.Add(1)
	}
}

// check finds out which nodes could be the holder, and whether there is to be one.
func (c *Copier) check() {
	if c.copies == 1 {
		return
	}
	members, others := c.Members(), map[uint16]bool{}
	var after, before []uint16
	for _, m := range members {
		others[m.Node] = true
		if m.Reachable && m.Node > c.Node {
			after = append(after, m.Node)
		} else if m.Reachable && m.Node < c.Node {
			before = append(before, m.Node)
		}
	}
	delete(others, c.Node)
	oldest := c.Log.Stats().Oldest
	c.settled = message.MinIDAt(time.Now().Add(-oldest - calmAfter))
	c.mu.Lock()
	if oldest > lateAfter || len(c.orphans) > 0 {
		c.late = time.Now()
	}
	if c.holder.node != 0 && !slices.Equal(c.holder.orphans, c.orphans) {
		c.holder.backlog, c.holder.orphans = append(c.holder.backlog, c.orphans...), c.orphans
	}
	c.peers = append(after, before...)
	if c.former == nil && len(members) > 0 {
		c.former = others // each may have copies that an earlier process sent
	} else if len(members) > 0 {
		maps.DeleteFunc(c.former, func(n uint16, _ bool) bool { return !others[n] })
	}
	c.wanted = c.copies == 2 || len(others) > 0 && time.Since(c.late) < calmAfter
	c.mu.Unlock()
	answer := c.answers[c.holder.node]
	faster := func(n uint16) bool { return c.answers[n] < answer/2 }
	if !c.wanted || answer > slowAnswer && slices.ContainsFunc(c.candidates(), faster) {
		c.dismissHolder()
	}
}
