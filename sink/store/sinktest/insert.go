package sinktest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/golden"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// testFieldsRoundTrip checks that every field of a message is read back unchanged.
func (s *storeSuite) testFieldsRoundTrip(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
		input := n.acceptMessage(genMessage(account).Draw(t, "message"))
		golden.FillNewFields(&input)
		if rapid.Bool().Draw(t, "keyed") {
			input.IdempotencyKey = fmt.Sprint("key ", input.Seq)
			input.Fingerprint = input.PayloadFingerprint()
		}
		// Simulate a system clock that was set back, which leaves the timestamps in message IDs
		// ahead of the wall clock.
		if rapid.Bool().Draw(t, "clock set back") {
			input.AcceptanceTime.Wall = int64(input.ID.UnixMilli()) - rapid.Int64Range(1, 1e11).Draw(t, "clock step")
		}
		res := s.insert(t, input)[0]
		checkInsertResult(t, input, res, sink.InsertStored, message.ID{})
		input.State = res.State
		checkEqual(t, "record", s.get(t, account, input.ID), input)
	})
}

// testLongFields checks that the longest values that the API accepts fit in the store and in its
// indexes.
func (s *storeSuite) testLongFields(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 2))
	// Use random text, which is incompressible, so that compression cannot hide a size limit.
	randomText := func(n int) string {
		var b strings.Builder
		for b.Len() < n {
			b.WriteRune(rune(0x4e00 + rng.IntN(0x5000)))
		}
		return b.String()
	}
	n, account := s.newNode(), s.newAccount()
	m := archiveMessage(account)
	m.Body, m.To, m.Subject, m.CallbackURL = randomText(256<<10), randomText(8<<10), randomText(8<<10),
		randomText(8<<10)
	m.ClientRef, m.IdempotencyKey = randomText(300), strings.Repeat("k", 255)
	m.Fingerprint = m.PayloadFingerprint()
	pairs := make(map[string]string)
	for range 16 {
		pairs[randomText(180)] = randomText(1500)
	}
	m.Metadata = message.MetadataFromMap(pairs)

	input := n.acceptMessage(m)
	res := s.insert(t, input)[0]
	checkInsertResult(t, input, res, sink.InsertStored, message.ID{})
	input.State = res.State
	checkEqual(t, "record", s.get(t, account, input.ID), input)
	page, err := s.store.List(context.Background(),
		message.Query{Account: account, To: m.To, ClientRef: m.ClientRef, Limit: 2})
	if err != nil {
		t.Fatalf("list: %v", err)
	}
	checkEqual(t, "page", page, message.Page{Records: []message.Record{input}})
}

// testInsertKeepsStateOfAlreadyProcessedRecord inserts a record whose status has already advanced
// beyond "accepted", and checks that the record's whole state is stored.
func (s *storeSuite) testInsertKeepsStateOfAlreadyProcessedRecord(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	testenv.CheckProperty(sim.TB(t), func(t *rapid.T) {
		input := n.acceptMessage(archiveMessage(account))
		input.Channel = message.ChannelEmail
		input.State = genState().Draw(t, "state")
		res := s.insert(t, input)[0]
		checkInsertResult(t, input, res, sink.InsertStored, message.ID{})
		input.State = res.State
		checkEqual(t, "record", s.get(t, account, input.ID), input)
	})
}

// testReinsertIsIdempotent checks that reinserting a stored record returns InsertAlreadyStored and
// changes nothing, even if the record's contents differ.
func (s *storeSuite) testReinsertIsIdempotent(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	a, b := n.acceptMessage(archiveMessage(account)), n.acceptMessage(archiveMessage(account))
	firstResults := s.insert(t, a, b)

	changedRecord := a
	changedRecord.Body, changedRecord.Status = "changed", message.Failed
	c := n.acceptMessage(archiveMessage(account))
	reinsertResults := s.insert(t, c, changedRecord, b, c)
	checkInsertResult(t, c, reinsertResults[0], sink.InsertStored, message.ID{})
	checkEqual(t, "reinserts",
		reinsertResults[1:], []sink.InsertResult{{Outcome: sink.InsertAlreadyStored, State: firstResults[0].State},
			{Outcome: sink.InsertAlreadyStored, State: firstResults[1].State},
			{Outcome: sink.InsertAlreadyStored, State: reinsertResults[0].State}})
	a.State = firstResults[0].State
	checkEqual(t, "record", s.get(t, account, a.ID), a)
}

func (s *storeSuite) testEmptyBatch(t *testing.T) {
	if got := s.insert(t); len(got) != 0 {
		t.Errorf("got results for an empty batch: %v", got)
	}
}

// testUnstorableRecordIsQuarantined inserts a batch in which one record has contents that the store
// cannot hold. That record must be stored with the status failed. The rest of the batch must be
// unaffected.
func (s *storeSuite) testUnstorableRecordIsQuarantined(t *testing.T) {
	if s.makeUnstorable == nil {
		return // skip the test, because this store accepts every record
	}
	n, account := s.newNode(), s.newAccount()
	var batch []message.Record
	isPoisonByIndex := map[int]bool{0: true, 3: true, 4: true, 9: true}
	for i := range 10 {
		r := n.acceptMessage(archiveMessage(account))
		if isPoisonByIndex[i] {
			s.makeUnstorable(&r)
		}
		batch = append(batch, r)
	}
	results := s.insert(t, batch...)
	for i, r := range batch {
		if !isPoisonByIndex[i] {
			checkInsertResult(t, r, results[i], sink.InsertStored, message.ID{})
			r.State = results[i].State
			checkEqual(t, "valid record in a batch with poison records", s.get(t, account, r.ID), r)
			continue
		}
		s.checkQuarantined(t, r, results[i])
	}
	for i, reinsertResult := range s.insert(t, batch...) {
		checkEqual(t, "reinsert",
			reinsertResult, sink.InsertResult{Outcome: sink.InsertAlreadyStored, State: results[i].State})
	}
	counts, err := s.store.CountInSequenceRange(context.Background(), n.id, 1, n.seq)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	checkEqual(t, "counts", counts, sink.MessageCounts{Stored: 10, Final: 10})
}

func (s *storeSuite) checkQuarantined(t *testing.T, input message.Record, res sink.InsertResult) {
	t.Helper()
	if res.Outcome != sink.InsertQuarantined || res.State.Status != message.Failed || res.State.FailedAt.IsZero() ||
		res.State.Error == nil || res.State.Error.Category != "store" || res.State.Error.Retryable {
		t.Errorf("poison record: got %v %+v %+v, want it quarantined with a permanent store error",
			res.Outcome, res.State, res.State.Error)
	}
	checkStoredAt(t, res.State.StoredAt)
	got := s.get(t, input.Account, input.ID)
	checkEqual(t, "state of the poison record", got.State, res.State)
	if got.Seq != input.Seq || got.Account != input.Account || got.Channel != input.Channel ||
		got.Priority != input.Priority {
		t.Errorf("poison record: got %d %q %v %v, want %d %q %v %v",
			got.Seq, got.Account, got.Channel, got.Priority,
			input.Seq, input.Account, input.Channel, input.Priority)
	}
}

// testConcurrentInserts checks that concurrent, overlapping batches store each record exactly once.
func (s *storeSuite) testConcurrentInserts(t *testing.T) {
	const workers, size, batchStride = 6, 60, 15
	n, account := s.newNode(), s.newAccount()
	var records []message.Record
	for range batchStride*(workers-1) + size {
		records = append(records, n.acceptMessage(archiveMessage(account)))
	}
	var mu sync.Mutex
	timesReportedNew := make(map[message.ID]int)
	timesInserted := make(map[message.ID]int)
	var wg sync.WaitGroup
	for w := range workers {
		wg.Go(func() {
			batch := append([]message.Record(nil), records[w*batchStride:w*batchStride+size]...)
			// Odd-numbered workers reverse their batch, so that odd and even workers try to lock
			// the same rows in opposite orders.
			if w%2 == 1 {
				for i, j := 0, len(batch)-1; i < j; i, j = i+1, j-1 {
					batch[i], batch[j] = batch[j], batch[i]
				}
			}
			results, err := s.insertWithRetry(batch)
			if err != nil {
				t.Errorf("insert: %v", err)
				return
			}
			mu.Lock()
			defer mu.Unlock()
			for i, res := range results {
				timesInserted[batch[i].ID]++
				if res.Outcome == sink.InsertStored {
					timesReportedNew[batch[i].ID]++
				}
				if res.State.Status != message.Stored {
					t.Errorf("status of %s = %v, want stored", batch[i].ID, res.State.Status)
				}
			}
		})
	}
	wg.Wait()
	for _, r := range records {
		if timesInserted[r.ID] == 0 || timesReportedNew[r.ID] != 1 {
			t.Errorf("record %d was inserted %d times and reported as new %d times, want new "+
				"exactly once", r.Seq, timesInserted[r.ID], timesReportedNew[r.ID])
		}
	}
	counts, err := s.store.CountInSequenceRange(context.Background(), n.id, 1, n.seq)
	if err != nil {
		t.Fatalf("count: %v", err)
	}
	checkEqual(t, "counts", counts, sink.MessageCounts{Stored: n.seq, Final: n.seq})
}

// insertWithRetry retries an insert that fails with a sink.UnavailableError, which can happen when
// two concurrent transactions conflict or deadlock.
func (s *storeSuite) insertWithRetry(batch []message.Record) (results []sink.InsertResult, err error) {
	for range 20 {
		results, err = s.store.Insert(context.Background(), batch)
		if unavailable := (*sink.UnavailableError)(nil); !errors.As(err, &unavailable) {
			break
		}
	}
	return results, err
}

// testCanceledContext checks that a call with a canceled context returns context.Canceled and has
// no effect.
func (s *storeSuite) testCanceledContext(t *testing.T) {
	n, account := s.newNode(), s.newAccount()
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	r := n.acceptMessage(archiveMessage(account))
	_, insertErr := s.store.Insert(ctx, []message.Record{r})
	_, getErr := s.store.Get(ctx, account, r.ID)
	_, listErr := s.store.List(ctx, message.Query{Account: account, Limit: 1})
	_, countErr := s.store.CountInSequenceRange(ctx, n.id, 1, 1)
	_, missingErr := s.store.MissingSequences(ctx, n.id, 1, 1, 1)
	for name, err := range map[string]error{
		"insert": insertErr, "get": getErr, "list": listErr, "count": countErr, "missing": missingErr,
	} {
		if !errors.Is(err, context.Canceled) {
			t.Errorf("%s: error %v, want context canceled", name, err)
		}
	}
	checkInsertResult(t, r, s.insert(t, r)[0], sink.InsertStored, message.ID{})
}

// testHealthStatusIsUp checks that a running store reports that it is up, and reports its kind.
func (s *storeSuite) testHealthStatusIsUp(t *testing.T) {
	if h := s.store.Health(); !h.Up || !h.DownSince.IsZero() || h.Kind == "" || h.Detail != "" {
		t.Errorf("got health %+v, want up, with a kind and no detail", h)
	}
}

// testIdempotencyKeys checks that the first message with an idempotency key owns the key. If the
// same account uses the key again, the later message becomes a duplicate, regardless of which node
// accepted that message. Other accounts can use the same key.
func (s *storeSuite) testIdempotencyKeys(t *testing.T) {
	n1, n2 := s.newNode(), s.newNode()
	account, otherAccount := s.newAccount(), s.newAccount()
	firstRecord := n1.acceptMessage(messageWithIdempotencyKey(account, "key"))
	checkInsertResult(t, firstRecord, s.insert(t, firstRecord)[0], sink.InsertStored, message.ID{})

	duplicateRecord := n2.acceptMessage(messageWithIdempotencyKey(account, "key"))
	otherAccountRecord := n2.acceptMessage(messageWithIdempotencyKey(otherAccount, "key"))
	longerKeyRecord := n2.acceptMessage(messageWithIdempotencyKey(account, "key2"))
	batch := []message.Record{duplicateRecord, otherAccountRecord, longerKeyRecord}
	results := s.insert(t, batch...)
	checkInsertResult(t, duplicateRecord, results[0], sink.InsertDuplicateKey, firstRecord.ID)
	checkInsertResult(t, otherAccountRecord, results[1], sink.InsertStored, message.ID{})
	checkInsertResult(t, longerKeyRecord, results[2], sink.InsertStored, message.ID{})
	for i, r := range batch {
		r.State = results[i].State
		checkEqual(t, "record", s.get(t, r.Account, r.ID), r)
	}
	// Reinserting the first message or its duplicate must change nothing. A third message with the
	// same key must be recorded as a duplicate of the first message, not of the second.
	thirdRecord := n1.acceptMessage(messageWithIdempotencyKey(account, "key"))
	reinsertResults := s.insert(t, duplicateRecord, firstRecord, thirdRecord)
	checkEqual(t, "reinsert of the duplicate",
		reinsertResults[0], sink.InsertResult{Outcome: sink.InsertAlreadyStored, State: results[0].State})
	if reinsertResults[1].Outcome != sink.InsertAlreadyStored || reinsertResults[1].State.Status != message.Stored {
		t.Errorf("reinsert of the first message: got %v %v, want InsertExisting and stored",
			reinsertResults[1].Outcome, reinsertResults[1].State.Status)
	}
	checkInsertResult(t, thirdRecord, reinsertResults[2], sink.InsertDuplicateKey, firstRecord.ID)

	// A message that reuses the key with a different payload is stored with an error, so that the
	// client does not assume that the new payload was delivered.
	changedMessage := messageWithIdempotencyKey(account, "key")
	changedMessage.Body += " and more"
	changedMessage.Fingerprint = changedMessage.PayloadFingerprint()
	mismatchedRecord := n2.acceptMessage(changedMessage)
	state := s.insert(t, mismatchedRecord)[0].State
	if state.Status != message.Duplicate || state.DuplicateOf != firstRecord.ID || state.Error == nil ||
		state.Error.Code != "idempotency_mismatch" {
		t.Errorf("different payload with the same key: got %+v, want a duplicate with "+
			"idempotency_mismatch", state)
	}
	checkEqual(t, "state of the mismatched duplicate",
		s.get(t, account, mismatchedRecord.ID).State, state)
}

// testIdempotencyKeysInOneBatch checks a batch in which several records have the same idempotency
// key. The record that comes first in the batch owns the key, even if another record has an earlier
// acceptance time.
func (s *storeSuite) testIdempotencyKeysInOneBatch(t *testing.T) {
	n1, n2 := s.newNode(), s.newNode()
	account := s.newAccount()
	olderMessage := n1.acceptMessage(messageWithIdempotencyKey(account, "key"))
	n2.advanceClock(time.Second)
	newerMessage := n2.acceptMessage(messageWithIdempotencyKey(account, "key"))
	otherKeyRecord := n2.acceptMessage(messageWithIdempotencyKey(account, "another"))
	results := s.insert(t, newerMessage, otherKeyRecord, olderMessage, newerMessage)
	checkInsertResult(t, newerMessage, results[0], sink.InsertStored, message.ID{})
	checkInsertResult(t, otherKeyRecord, results[1], sink.InsertStored, message.ID{})
	checkInsertResult(t, olderMessage, results[2], sink.InsertDuplicateKey, newerMessage.ID)
	checkEqual(t, "reinsert",
		results[3], sink.InsertResult{Outcome: sink.InsertAlreadyStored, State: results[0].State})
}

// testIdempotencyKeyRace has several nodes concurrently insert messages with the same idempotency
// keys. For each key, exactly one message must be stored as the original. All other messages with
// that key must be stored as duplicates of it.
func (s *storeSuite) testIdempotencyKeyRace(t *testing.T) {
	const nodeCount, keyCount = 6, 12
	account := s.newAccount()
	type outcome struct {
		record message.Record
		result sink.InsertResult
	}
	var mu sync.Mutex
	outcomesByKey := make(map[string][]outcome)
	var wg sync.WaitGroup
	for range nodeCount {
		n := s.newNode()
		wg.Go(func() {
			var batch []message.Record
			for k := range keyCount {
				batch = append(batch,
					n.acceptMessage(messageWithIdempotencyKey(account, fmt.Sprint("key ", (k*int(n.id))%keyCount))))
			}
			results, err := s.insertWithRetry(batch)
			if err != nil {
				t.Errorf("insert: %v", err)
				return
			}
			mu.Lock()
			defer mu.Unlock()
			for i, r := range batch {
				outcomesByKey[r.IdempotencyKey] = append(outcomesByKey[r.IdempotencyKey], outcome{r, results[i]})
			}
		})
	}
	wg.Wait()
	for key, outcomes := range outcomesByKey {
		var keyOwnerID message.ID
		for _, o := range outcomes {
			if o.result.State.Status == message.Stored {
				if !keyOwnerID.IsZero() {
					t.Errorf("%s has two owners", key)
				}
				keyOwnerID = o.record.ID
			}
		}
		for _, o := range outcomes {
			if o.record.ID != keyOwnerID &&
				(o.result.State.Status != message.Duplicate || o.result.State.DuplicateOf != keyOwnerID) {
				t.Errorf("%s: %s is %v of %s, want a duplicate of %s",
					key, o.record.ID, o.result.State.Status, o.result.State.DuplicateOf, keyOwnerID)
			}
		}
	}
}

// testIdempotencyKeyExpiry checks that two messages with the same key are duplicates only if they
// were accepted less than the idempotency TTL apart. The acceptance times come from the message
// IDs, not from the store's clock. The result therefore does not depend on when a backlog is
// drained. In particular, an old message that is inserted late does not take the key from a much
// newer message.
func (s *storeSuite) testIdempotencyKeyExpiry(t *testing.T) {
	if s.idempotencyTTL == 0 {
		return // this test needs the suite option WithIdempotencyTTL
	}
	n, account := s.newNode(), s.newAccount()
	lateRecord := n.acceptMessage(messageWithIdempotencyKey(account, "key"))
	n.advanceClock(s.idempotencyTTL)
	first := n.acceptMessage(messageWithIdempotencyKey(account, "key"))
	n.advanceClock(s.idempotencyTTL - time.Millisecond)
	recordBeforeExpiry := n.acceptMessage(messageWithIdempotencyKey(account, "key"))
	n.advanceClock(time.Millisecond)
	recordAfterExpiry := n.acceptMessage(messageWithIdempotencyKey(account, "key"))
	n.advanceClock(time.Millisecond)
	later := n.acceptMessage(messageWithIdempotencyKey(account, "key"))
	results := s.insert(t, first, lateRecord, recordBeforeExpiry, recordAfterExpiry, later)
	checkInsertResult(t, first, results[0], sink.InsertStored, message.ID{})
	checkInsertResult(t, lateRecord, results[1], sink.InsertStored, message.ID{})
	checkInsertResult(t, recordBeforeExpiry, results[2], sink.InsertDuplicateKey, first.ID)
	checkInsertResult(t, recordAfterExpiry, results[3], sink.InsertStored, message.ID{})
	checkInsertResult(t, later, results[4], sink.InsertDuplicateKey, recordAfterExpiry.ID)
}
