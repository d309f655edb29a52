package replication

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"forebay/raftstate/peernet"
	"forebay/sink/retry"
	"forebay/wal/message"
)

const (
	ownerTimeout   = time.Minute      // an owner that has been silent for longer counts as lost
	rescueInterval = 5 * time.Second  // between two scans for copies that no other node will give to the store
	maxRescuePause = 30 * time.Second // between two scans while the store is down, however slow they are
)

// Holder keeps copies of other nodes' logs, in the log of this one.
type Holder struct {
	Config
	copier *Copier // of this node
	began  time.Time

	mu     sync.Mutex // guards owners
	owners map[uint16]owner
}

// owner is what a node last said of its log, and when.
type owner struct {
	head
	heard time.Time
}

func NewHolder(c *Copier) *Holder {
	h := &Holder{Config: c.Config, copier: c, began: time.Now(), owners: map[uint16]owner{}}
	c.Net.Handle(callFollow, h.follow)
	return h
}

// follow answers callFollow.
func (h *Holder) follow(ctx context.Context, from uint16, body []byte) ([]byte, error) {
	var said head
	n, err := binary.Decode(body, binary.BigEndian, &said)
	if err != nil {
		return nil, fmt.Errorf("read what node %d says of its log: %w", from, err)
	}
	h.mu.Lock()
	h.owners[from] = owner{said, time.Now()}
	h.mu.Unlock()
	if changes := body[n:]; len(changes) > 0 {
		err = h.Log.WriteCopies(ctx, from, h.Log.Now().Node.Sub(said.Now), changes)
	}
	if err != nil || !said.First || !said.Issued.IsZero() {
		return nil, err
	}
	blocks, err := h.Log.Blocks()
	return make([]byte, min(len(blocks[from]), 1)), err
}

// Run gives the store the copies that nobody else will give to it, until ctx ends. While the store
// is down, it has them copied to another node.
func (h *Holder) Run(ctx context.Context) error {
	var pausedUntil time.Time // applies only while the store is down
	for retry.Wait(ctx, rescueInterval) == nil {
		began, up := time.Now(), h.Up()
		if !up && began.Before(pausedUntil) {
			continue
		}
		rest, err := h.rescue(ctx, up, func(_ uint16, since time.Duration) bool { return since > ownerTimeout })
		if err != nil && ctx.Err() == nil {
			h.Logger.Error("the store does not take all copies that this node has of another one's messages; trying again",
				"err", err)
		}
		h.copier.adopt(rest)
		if !up { // the WAL grows, and with it the time that a scan takes
			pausedUntil = time.Now().Add(min(20*time.Since(began), maxRescuePause))
		}
	}
	return nil
}

// Release gives the store the copies of all nodes that do not answer, as this one is about to stop.
// It returns a node of which the store has not taken all messages by the given time, or 0.
func (h *Holder) Release(ctx context.Context, by time.Time) uint16 {
	offering, cancel := context.WithDeadline(ctx, by)
	defer cancel()
	rest, _ := h.rescue(offering, h.Up(), func(node uint16, _ time.Duration) bool {
		asking, cancel := context.WithTimeout(ctx, callLimit)
		defer cancel()
		_, err := h.Net.Call(asking, node, callFollow, nil)
		return errors.Is(err, peernet.ErrUnreachable)
	})
	if len(rest) == 0 {
		return 0
	}
	return rest[0].Node()
}

// rescue finds the copies that their owners will not give to the store, offers them to it if it is
// up, and returns those that it has not taken. isLost says whether an owner is, given the time
// since it was last heard.
func (h *Holder) rescue(
	ctx context.Context, up bool, isLost func(uint16, time.Duration) bool,
) (rest []message.ID, err error) {
	blocks, err := h.Log.Blocks()
	delete(blocks, h.Node)
	for node, list := range blocks {
		h.mu.Lock()
		o, known := h.owners[node]
		h.mu.Unlock()
		if !known {
			o.heard, o.Issued = h.began, message.ID{0: 0xff} // it may still have its whole log
		}
		if isLost(node, time.Since(o.heard)) {
			o.Issued = message.ID{}
			if up {
				h.Logger.Warn("a node is silent: this one gives its messages to the store, from their copies",
					"node", node, "blocks", len(list))
			}
		}
		// The owner itself takes care of what its log has. It no longer has what the store took
		// long ago, and, if it has lost its log or came back with an older one, what lies behind
		// the end of that.
		list = slices.DeleteFunc(list, func(last message.ID) bool {
			return last.Compare(o.Settled) > 0 && last.Compare(o.Issued) <= 0
		})
		for some := range slices.Chunk(list, 1000) {
			if up {
				e := h.offer(ctx, some)
				if e == nil {
					continue
				}
				err = errors.Join(err, fmt.Errorf("node %d: %w", node, e))
			}
			rest = append(rest, some...)
		}
	}
	return rest, err
}

// offer gives the messages of blocks to the store, and deletes the blocks. If the store refuses
// some, it gets them in halves, so that one bad message holds up no others.
func (h *Holder) offer(ctx context.Context, blocks []message.ID) error {
	var entries []message.Entry
	for _, last := range blocks {
		some, _, err := h.Log.Block(last)
		if err != nil {
			return err
		}
		entries = append(entries, some...)
	}
	err := h.Offer(ctx, entries)
	if half := len(blocks) / 2; err != nil && half > 0 && ctx.Err() == nil {
		return errors.Join(h.offer(ctx, blocks[:half]), h.offer(ctx, blocks[half:]))
	} else if err != nil {
		return err
	}
	return h.Log.Drop(ctx, blocks)
}
