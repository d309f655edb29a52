package replication

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"forebay/sink"
	"forebay/sink/store/postgres"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	// idempotencyLookupTimeout is how long a submission waits for the store to look up its
	// idempotency key.
	idempotencyLookupTimeout = 50 * time.Millisecond
	// idempotencyQueryTimeout is how long the lookup's query may run. The query is not canceled as
	// soon as the submission stops waiting, because a cancellation closes the connection, and a new
	// connection costs a busy server far more than finishing the query.
	idempotencyQueryTimeout = time.Second
	// maxConcurrentIdempotencyLookups limits the number of concurrent idempotency key lookups in
	// the store. A lookup can keep running after its submission has stopped waiting for it (see
	// idempotencyLookupTimeout). Without the limit, such abandoned lookups would pile up while the
	// store is slow.
	maxConcurrentIdempotencyLookups = 4
	// peerLookupPauseFactor limits the cost of asking other nodes for keys while the store is up.
	// The store is then slow because the cluster is busy, and more RPCs would make that worse. After
	// a lookup that found no key, the nodes are not asked for this multiple of its duration.
	// Every batch waits for its lookup, so a saturated node loses about one part in this many.
	peerLookupPauseFactor = 100
)

// KeyStore is the database in which idempotency keys are looked up. See postgres.Store for the
// methods.
type KeyStore interface {
	Health() sink.Health
	HasIdempotencyKeys(ctx context.Context) (bool, error)
	LookupIdempotencyKeys(
		ctx context.Context, accounts, keys []string,
	) ([]postgres.IdempotencyClaim, error)
}

// KeyPeers looks up idempotency keys in the WALs of the other nodes.
type KeyPeers interface {
	// LookupKeysOnPeers returns one receipt per key, or none if no node responded in time. With
	// onlyLagging, it asks only the nodes whose messages are slow to reach the store.
	LookupKeysOnPeers(keys []message.IdempotencyKey, onlyLagging bool) []message.Receipt
}

// ReplicatedWAL wraps the WAL of a node that shares its store with other nodes. It adds two things:
// submissions wait for replication, and idempotency keys work across nodes.
//
// A client may send this node a retry of a request that another node has accepted. ReplicatedWAL
// then finds the idempotency key in the store and returns the original response. If the store does
// not respond in time, the other nodes are asked. So is a node whose drain lags. A healthy cluster
// thus spends no RPC on keys, but misses a retry that arrives in the moment before the original is
// stored. A missed retry is accepted as a new message, and is recognized as a duplicate when it is
// inserted into the store. Package tracking makes its ID stand for the original.
//
// A standalone node skips the lookup while its WAL has all of the store's keys; see keyCoverage.
type ReplicatedWAL struct {
	*wal.Log
	replicator             *Replicator
	store                  KeyStore
	peers                  KeyPeers
	isStandalone           bool
	keyCoverage            keyCoverage
	idempotencyLookupSlots chan struct{}             // a semaphore with one element for each lookup in flight
	peerLookupsResumeAt    atomic.Pointer[time.Time] // see peerLookupPauseFactor
}

// NewReplicatedWAL wraps the replicator's WAL. Call NewReplicatedWAL before that WAL receives its
// first message. isStandalone means that no other node can join this one while the process runs.
func NewReplicatedWAL(
	replicator *Replicator, store KeyStore, peers KeyPeers, isStandalone bool,
) *ReplicatedWAL {
	l := &ReplicatedWAL{
		Log:                    replicator.WAL,
		replicator:             replicator,
		store:                  store,
		peers:                  peers,
		isStandalone:           isStandalone,
		idempotencyLookupSlots: make(chan struct{}, maxConcurrentIdempotencyLookups),
	}
	l.SetRemoteIdempotencyLookup(l.receiptsFromCluster)
	return l
}

// DetectNewInstallation lets a standalone node skip key lookups from the start if its WAL is unused
// and the database has no keys. Call it before messages are accepted. If the check fails, keys are
// looked up as after any other start.
func (l *ReplicatedWAL) DetectNewInstallation(ctx context.Context) {
	health := l.store.Health()
	if !l.isStandalone || !health.Up || l.LastIssuedPosition().Seq > 0 {
		return
	}
	// Replicas from a former cluster would add keys to the database when they are drained.
	if blocks, err := l.ListBlockIDsByNode(); err != nil || len(blocks) > 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, idempotencyQueryTimeout)
	defer cancel()
	if hasKeys, err := l.store.HasIdempotencyKeys(ctx); err == nil && !hasKeys {
		l.keyCoverage.markComplete(health.ServerID, l.Limits().IdempotencyTTL)
	}
}

// Submit appends a message to the WAL. It calls done once the message has been written on as many
// nodes as the setting buffer.replicas requires. Messages that are committed together are
// replicated in one RPC, so they share a single wait for replication.
func (l *ReplicatedWAL) Submit(m *message.Message, done func(message.Receipt)) {
	peersNeedKey := l.peersNeedKeyOf(m)
	l.Log.Submit(m, func(r message.Receipt) {
		if peersNeedKey {
			l.StopWaitingForFullBatch()
		}
		l.waitForReplica(&r)
		done(r)
	})
}

// peersNeedKeyOf reports whether m should be drained to the store without delay, because the client
// may retry on another node, which then looks for the idempotency key in the store.
func (l *ReplicatedWAL) peersNeedKeyOf(m *message.Message) bool {
	return m.IdempotencyKey != "" && !l.isStandalone
}

// AppendBatch appends messages to the WAL. It returns once the messages are on as many nodes as the
// setting buffer.replicas requires.
func (l *ReplicatedWAL) AppendBatch(ctx context.Context, msgs []*message.Message, receipts []message.Receipt) error {
	err := l.Log.AppendBatch(ctx, msgs, receipts)
	l.finishAppend(msgs, receipts)
	return err
}

// AppendOrdered is like AppendBatch, but keeps the messages in order after a temporary error; see
// wal.Log.AppendOrdered.
func (l *ReplicatedWAL) AppendOrdered(
	ctx context.Context, msgs []*message.Message, receipts []message.Receipt,
) error {
	err := l.Log.AppendOrdered(ctx, msgs, receipts)
	l.finishAppend(msgs, receipts)
	return err
}

// finishAppend waits until the messages that were just appended are replicated.
func (l *ReplicatedWAL) finishAppend(msgs []*message.Message, receipts []message.Receipt) {
	if slices.ContainsFunc(msgs, l.peersNeedKeyOf) {
		l.StopWaitingForFullBatch()
	}
	for i := range receipts {
		l.waitForReplica(&receipts[i])
	}
}

// LookupIdempotencyKey returns the receipt of the message with the given key, if the WAL knows the
// key. Like Submit, it waits until that message has been replicated.
func (l *ReplicatedWAL) LookupIdempotencyKey(key message.IdempotencyKey) (r message.Receipt, found bool) {
	r, found = l.Log.LookupIdempotencyKey(key)
	l.waitForReplica(&r)
	return r, found
}

// waitForReplica waits until the WAL follower has the message that the receipt r refers to. It sets
// r.Unreplicated if there is no follower. It does nothing if r has an error or if another node
// accepted the message.
func (l *ReplicatedWAL) waitForReplica(r *message.Receipt) {
	if r.Err == nil && r.ID.Node() == l.replicator.Node {
		r.Unreplicated = !l.replicator.WaitUntilReplicated(r.ID)
	}
}

// receiptsFromCluster is like receiptsFromStore, but also asks other nodes where necessary. The
// store's answer takes precedence, because the store decides which message is the original.
func (l *ReplicatedWAL) receiptsFromCluster(keys []message.IdempotencyKey) []message.Receipt {
	receipts := l.receiptsFromStore(keys)
	if l.isStandalone {
		return receipts
	}

	start, resumeAt := time.Now(), l.peerLookupsResumeAt.Load()
	if resumeAt != nil && start.Before(*resumeAt) && l.store.Health().Up {
		return receipts
	}

	storeAnswered := len(receipts) > 0
	fromPeers := l.peers.LookupKeysOnPeers(keys, storeAnswered)
	isFound := func(r message.Receipt) bool { return r.IsIdempotentReplay || r.Err != nil }
	elapsed := time.Since(start)

	// There are no receipts if no node had to be asked, or if all of them timed out.
	wereAsked := len(fromPeers) > 0 || elapsed >= idempotencyLookupTimeout
	if wereAsked && !slices.ContainsFunc(fromPeers, isFound) {
		l.peerLookupsResumeAt.Store(new(time.Now().Add(peerLookupPauseFactor * elapsed)))
	}

	if !storeAnswered {
		return fromPeers
	}
	for i, r := range fromPeers {
		if !isFound(receipts[i]) {
			receipts[i] = r
		}
	}
	return receipts
}

// receiptsFromStore looks up idempotency keys in the store, and returns one receipt per key. If the
// lookup fails, it returns no receipts.
//   - If a key was used for the same request before, the result is the original message's receipt.
//   - If a key was used for a different request, the receipt holds a mismatch error.
//   - If a key has not been used, the receipt is zero.
func (l *ReplicatedWAL) receiptsFromStore(keys []message.IdempotencyKey) []message.Receipt {
	keyClaims := l.lookupIdempotencyKeys(keys)
	receipts := make([]message.Receipt, len(keyClaims))
	for i, c := range keyClaims {
		switch {
		case c.ID.IsZero(): // the key has not been used
		case c.Fingerprint != keys[i].Fingerprint:
			receipts[i].Err = fmt.Errorf("%w: by message %s", message.ErrIdempotencyMismatch, c.ID)
		default:
			receipts[i] = message.Receipt{ID: c.ID, AcceptedAt: c.ID.Time(), IsIdempotentReplay: true}
		}
	}
	return receipts
}

// lookupIdempotencyKeys asks the store which message, if any, has used each idempotency key. It
// returns nil if the lookup is unnecessary, fails or times out.
func (l *ReplicatedWAL) lookupIdempotencyKeys(keys []message.IdempotencyKey) []postgres.IdempotencyClaim {
	health, ttl := l.store.Health(), l.Limits().IdempotencyTTL
	if (l.isStandalone && l.keyCoverage.isComplete(health.ServerID, ttl)) || !health.Up {
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), idempotencyLookupTimeout)
	defer cancel()
	select {
	case l.idempotencyLookupSlots <- struct{}{}:
	case <-ctx.Done():
		return nil
	}

	result := make(chan []postgres.IdempotencyClaim, 1)
	// Run the query in a goroutine, so that this method can return as soon as ctx is done. Nothing
	// here waits for the goroutine, but the store's Close method waits for the query to end.
	go func() {
		defer func() { <-l.idempotencyLookupSlots }()
		accounts, keyTexts := make([]string, len(keys)), make([]string, len(keys))
		for i, key := range keys {
			accounts[i], keyTexts[i] = key.Account, key.Value
		}

		queryCtx, cancel := context.WithTimeout(context.Background(), idempotencyQueryTimeout)
		defer cancel()
		queryCtx = sink.WithReservedConnections(queryCtx) // a late answer is of no use
		claims, err := l.store.LookupIdempotencyKeys(queryCtx, accounts, keyTexts)
		if err != nil {
			claims = nil
		}
		result <- claims
	}()

	select {
	case claims := <-result:
		return claims
	case <-ctx.Done():
		return nil
	}
}
