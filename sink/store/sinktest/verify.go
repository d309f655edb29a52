package sinktest

import (
	"context"
	"math"
	"testing"
	"time"

	"forebay/sink"
	"forebay/wal/message"
)

// testCountInRange checks the two counts that CountInSequenceRange returns for a range of one
// node's sequence numbers: how many messages are stored, and how many of them have a final status.
func (s *storeSuite) testCountInRange(t *testing.T) {
	n, emptyNode := s.newNode(), s.newNode()
	account := s.newAccount()
	var batch []message.Record
	for i := range 100 {
		m := archiveMessage(account)
		if i%4 == 0 {
			// Make every fourth message an email. An email is stored with the status "queued", so
			// it does not count as having a final status.
			m.Channel = message.ChannelEmail
		}
		if r := n.acceptMessage(m); i%10 != 9 {
			batch = append(batch, r)
		}
	}
	s.insert(t, batch...)
	for _, c := range []struct {
		node     *fakeNode
		from, to uint64
	}{{n, 1, 100}, {n, 0, math.MaxUint64}, {n, 1, 1}, {n, 2, 2}, {n, 10, 10}, {n, 9, 11}, {n, 20, 63}, {n, 64, 65},
		{n, 101, 5000},
		{n, 50, 40}, {emptyNode, 1, 100}} {
		var want sink.MessageCounts
		for _, r := range batch {
			if r.ID.Node() == c.node.id && r.Seq >= c.from && r.Seq <= c.to {
				want.Stored++
				if r.Channel == message.ChannelArchive {
					want.Final++
				}
			}
		}
		got, err := s.store.CountInSequenceRange(context.Background(), c.node.id, c.from, c.to)
		if err != nil {
			t.Fatalf("count %d to %d: %v", c.from, c.to, err)
		}
		if got != want {
			t.Errorf("count %d to %d = %+v, want %+v", c.from, c.to, got, want)
		}
	}
}

// testMissingSequenceNumbers checks that MissingSequences returns the gaps in ascending order and
// respects the limit, even for a huge range.
func (s *storeSuite) testMissingSequenceNumbers(t *testing.T) {
	n, emptyNode := s.newNode(), s.newNode()
	account := s.newAccount()
	missingSeqs := []uint64{1, 2, 17, 64, 65, 66, 1000, 1024, 1025, 2500}
	isGap := make(map[uint64]bool)
	for _, seq := range missingSeqs {
		isGap[seq] = true
	}
	var batch []message.Record
	for range 2500 {
		if r := n.acceptMessage(archiveMessage(account)); !isGap[r.Seq] {
			batch = append(batch, r)
		}
	}
	s.insert(t, batch...)
	for _, c := range []struct {
		node     *fakeNode
		from, to uint64
		limit    int
		want     []uint64
	}{
		{n, 1, 2500, 100, missingSeqs}, {n, 1, 2500, 4, missingSeqs[:4]}, {n, 3, 999, 100, missingSeqs[2:6]},
		{n, 65, 65, 100, missingSeqs[4:5]},
		{n, 18, 63, 100, nil}, {n, 2499, 2502, 100, []uint64{2500, 2501, 2502}}, {n, 30, 20, 100, nil},
		{n, 1, 2500, 0, nil},
		{n, 2000, 1 << 40, 3, []uint64{2500, 2501, 2502}}, {emptyNode, 7, 9, 100, []uint64{7, 8, 9}},
		{emptyNode, 1, math.MaxInt64, 2, []uint64{1, 2}},
	} {
		got, err := s.store.MissingSequences(context.Background(), c.node.id, c.from, c.to, c.limit)
		if err != nil {
			t.Fatalf("missing %d to %d: %v", c.from, c.to, err)
		}
		checkEqual(t, "missing", got, c.want)
	}
}

// testFirstSequenceSince checks FirstSequenceSince. Among a node's stored messages, that method
// must find the first one accepted at or after a given time, and return its sequence number. Other
// nodes' messages must not affect the result.
func (s *storeSuite) testFirstSequenceSince(t *testing.T) {
	store := s.store
	n, otherNode, emptyNode := s.newNode(), s.newNode(), s.newNode()
	account := s.newAccount()
	otherNode.clockMillis = n.clockMillis
	var batch []message.Record
	for i := range 20 {
		r := n.acceptMessage(archiveMessage(account))
		if i >= 5 {
			batch = append(batch, r)
		}
		batch = append(batch, otherNode.acceptMessage(archiveMessage(account)))
		n.advanceClock(time.Second)
		otherNode.advanceClock(time.Second)
	}
	s.insert(t, batch...)
	at := func(seq int) time.Time { return batch[0].AcceptedAt().Add(time.Duration(seq-1) * time.Second) }
	for _, c := range []struct {
		node *fakeNode
		t    time.Time
		want uint64
	}{{n, time.Time{}, 6}, {otherNode, time.Time{}, 1}, {n, at(1), 6}, {n, at(6), 6}, {n, at(6).Add(1), 7},
		{n, at(9).Add(-1), 9},
		{n, at(20), 20}, {n, at(20).Add(time.Millisecond), 0}, {emptyNode, time.Time{}, 0}} {
		got, err := store.FirstSequenceSince(context.Background(), c.node.id, c.t)
		if err != nil {
			t.Fatalf("first sequence number since: %v", err)
		}
		if got != c.want {
			t.Errorf("first sequence number of node %d since %v = %d, want %d",
				c.node.id, c.t, got, c.want)
		}
	}
}
