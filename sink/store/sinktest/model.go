package sinktest

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// testStoreModel applies the same random sequence of calls to the store and to storeModel, and
// checks that the results agree.
func (s *storeSuite) testStoreModel(t *testing.T) {
	testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
		m := &storeModel{
			storeSuite: s, messageIDByIdempotencyKey: make(map[string]message.ID), indexByID: make(map[message.ID]int),
		}
		for range 2 {
			m.nodes = append(m.nodes, s.newNode())
			m.accounts = append(m.accounts, s.newAccount())
		}
		t.Repeat(map[string]func(*rapid.T){
			"insert":  m.insertBatch,
			"get":     m.checkGet,
			"list":    m.checkListQuery,
			"count":   m.checkCountInRange,
			"missing": m.checkMissingSequences,
		})
	})
}

// storeModel is a reference model of the store's contents. It covers only the accounts and nodes
// that were created for one run of the property test.
type storeModel struct {
	*storeSuite
	nodes                     []*fakeNode
	accounts                  []string
	acceptedRecords           []message.Record      // every accepted record, whether or not it has been inserted
	indexByID                 map[message.ID]int    // index into records
	records                   []message.Record      // the expected contents of the store
	messageIDByIdempotencyKey map[string]message.ID // account and idempotency key → the message that owns the key
}

// insertBatch inserts a batch that mixes new records with previously accepted records. Some of the
// new records share an idempotency key.
func (m *storeModel) insertBatch(t *rapid.T) {
	var batch []message.Record
	for range rapid.IntRange(1, 8).Draw(t, "size") {
		if len(m.acceptedRecords) > 0 && rapid.IntRange(0, 3).Draw(t, "repeat") == 0 {
			batch = append(batch, rapid.SampledFrom(m.acceptedRecords).Draw(t, "repeated record"))
			continue
		}
		n := rapid.SampledFrom(m.nodes).Draw(t, "node")
		if rapid.Bool().Draw(t, "tick") {
			n.advanceClock(time.Millisecond)
		}
		msg := archiveMessage(rapid.SampledFrom(m.accounts).Draw(t, "account"))
		msg.Channel = rapid.SampledFrom(message.Channels).Draw(t, "channel")
		msg.Priority = message.Priority(rapid.IntRange(0, message.NumPriorities-1).Draw(t, "priority"))
		msg.To = rapid.SampledFrom([]string{"", "a", "b"}).Draw(t, "to")
		msg.ClientRef = rapid.SampledFrom([]string{"", "r", "s"}).Draw(t, "client ref")
		msg.IdempotencyKey = rapid.SampledFrom([]string{"", "", "k", "l", "m"}).Draw(t, "key")
		r := n.acceptMessage(msg)
		m.acceptedRecords = append(m.acceptedRecords, r)
		if rapid.IntRange(0, 9).Draw(t, "insert now") > 0 {
			batch = append(batch, r)
		}
	}
	for i, res := range m.insert(t, batch...) {
		m.applyInsert(t, batch[i], res)
	}
}

func (m *storeModel) applyInsert(t *rapid.T, input message.Record, res sink.InsertResult) {
	if index, ok := m.indexByID[input.ID]; ok {
		checkEqual(t, "reinsert",
			res, sink.InsertResult{Outcome: sink.InsertAlreadyStored, State: m.records[index].State})
		return
	}
	outcome, ownerKey := sink.InsertStored, input.Account+"\x00"+input.IdempotencyKey
	if input.IdempotencyKey != "" {
		if _, ok := m.messageIDByIdempotencyKey[ownerKey]; ok {
			outcome = sink.InsertDuplicateKey
		} else {
			m.messageIDByIdempotencyKey[ownerKey] = input.ID
		}
	}
	checkInsertResult(t, input, res, outcome, m.messageIDByIdempotencyKey[ownerKey])
	input.State = res.State
	m.indexByID[input.ID] = len(m.records)
	m.records = append(m.records, input)
}

func (m *storeModel) checkGet(t *rapid.T) {
	if len(m.acceptedRecords) == 0 {
		t.Skip("no records to get")
	}
	r := rapid.SampledFrom(m.acceptedRecords).Draw(t, "record")
	account := rapid.SampledFrom([]string{"", m.accounts[0], m.accounts[1]}).Draw(t, "account")
	got, err := m.store.Get(context.Background(), account, r.ID)
	if index, ok := m.indexByID[r.ID]; ok && (account == "" || account == r.Account) {
		if err != nil {
			t.Fatalf("get: %v", err)
		}
		checkEqual(t, "record", got, m.records[index])
	} else if !errors.Is(err, sink.ErrNotFound) {
		t.Fatalf("get: error %v, want not found", err)
	}
}

func (m *storeModel) checkListQuery(t *rapid.T) {
	q := message.Query{
		Account: rapid.SampledFrom(m.accounts).Draw(t, "account"), Limit: rapid.IntRange(1, 12).Draw(t, "limit"),
	}
	if rapid.Bool().Draw(t, "by status") {
		q.Status = rapid.SampledFrom([]message.Status{
			message.Stored, message.Queued, message.Duplicate, message.Failed,
		}).Draw(t, "status")
	}
	if rapid.Bool().Draw(t, "by channel") {
		q.Channel = rapid.SampledFrom(message.Channels).Draw(t, "channel")
	}
	q.Mode = rapid.SampledFrom([]message.Mode{0, message.LiveOnly, message.TestOnly}).Draw(t, "mode")
	q.OldestFirst = rapid.Bool().Draw(t, "oldest first")
	q.To = rapid.SampledFrom([]string{"", "", "a", "b", "c"}).Draw(t, "to")
	q.ClientRef = rapid.SampledFrom([]string{"", "", "r", "s", "t"}).Draw(t, "client ref")
	if len(m.acceptedRecords) > 0 {
		recordGen := rapid.SampledFrom(m.acceptedRecords)
		if rapid.IntRange(0, 2).Draw(t, "after") == 0 {
			r := recordGen.Draw(t, "after record")
			q.AcceptedAfter = r.AcceptedAt()
		}
		if rapid.IntRange(0, 2).Draw(t, "before") == 0 {
			r := recordGen.Draw(t, "before record")
			q.AcceptedBefore = r.AcceptedAt()
		}
		if rapid.IntRange(0, 2).Draw(t, "cursor") == 0 {
			q.Cursor = recordGen.Draw(t, "cursor at").ID
		}
	}
	checkEqual(t, fmt.Sprintf("page of %+v", q), listFullPage(t, m.store, q), expectedPage(m.records, q))
}

// drawSeqRange draws a node and a range of sequence numbers. The range may extend past the last
// sequence number that the node has issued.
func (m *storeModel) drawSeqRange(t *rapid.T) (n *fakeNode, from, to uint64) {
	n = rapid.SampledFrom(m.nodes).Draw(t, "node")
	from = rapid.Uint64Range(1, n.seq+1).Draw(t, "from")
	return n, from, rapid.Uint64Range(from, n.seq+3).Draw(t, "to")
}

func (m *storeModel) checkCountInRange(t *rapid.T) {
	n, from, to := m.drawSeqRange(t)
	var want sink.MessageCounts
	for _, r := range m.records {
		if r.ID.Node() == n.id && from <= r.Seq && r.Seq <= to {
			want.Stored++
			if r.Status.IsFinal() {
				want.Final++
			}
		}
	}
	got, err := m.store.CountInSequenceRange(context.Background(), n.id, from, to)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	checkEqual(t, fmt.Sprintf("count of %d to %d", from, to), got, want)
}

func (m *storeModel) checkMissingSequences(t *rapid.T) {
	n, from, to := m.drawSeqRange(t)
	limit := rapid.IntRange(1, 5).Draw(t, "limit")
	presentSeqs := make(map[uint64]bool)
	for _, r := range m.records {
		if r.ID.Node() == n.id {
			presentSeqs[r.Seq] = true
		}
	}
	var want []uint64
	for seq := from; seq <= to && len(want) < limit; seq++ {
		if !presentSeqs[seq] {
			want = append(want, seq)
		}
	}
	got, err := m.store.MissingSequences(context.Background(), n.id, from, to, limit)
	if err != nil {
		t.Fatalf("missing: %v", err)
	}
	checkEqual(t, fmt.Sprintf("missing sequence numbers in %d to %d", from, to), got, want)
}
