package replication

import (
	"context"
	"crypto/rand"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"forebay/sink"
	"forebay/sink/store/postgres"
	"forebay/wal/message"
)

// lookupFixture is a ReplicatedWAL whose KeyStore counts lookups.
type lookupFixture struct {
	*testNode
	wal        *ReplicatedWAL
	health     sink.Health
	hasKeys    bool
	hasKeysErr error
	lookups    int
	onLookup   func(context.Context) // optional
}

func newLookupFixture(t *testing.T, isStandalone bool) *lookupFixture {
	n := newTestNetwork(t)
	f := &lookupFixture{testNode: n.startNode(1, n.newWALDir(), 1)}
	f.health = sink.Health{Up: true, ServerID: "first"}
	f.wal = NewReplicatedWAL(f.replicator, f, f, isStandalone)
	f.setTTL(time.Minute)
	return f
}

func (f *lookupFixture) Health() sink.Health { return f.health }

func (f *lookupFixture) HasIdempotencyKeys(context.Context) (bool, error) {
	return f.hasKeys, f.hasKeysErr
}

func (f *lookupFixture) LookupIdempotencyKeys(
	ctx context.Context, _, keys []string,
) ([]postgres.IdempotencyClaim, error) {
	f.lookups++
	if f.onLookup != nil {
		f.onLookup(ctx)
	}
	return make([]postgres.IdempotencyClaim, len(keys)), nil
}

func (*lookupFixture) LookupKeysOnPeers([]message.IdempotencyKey, bool) []message.Receipt {
	return nil
}

func (f *lookupFixture) setTTL(ttl time.Duration) {
	limits := f.wal.Limits()
	limits.IdempotencyTTL = ttl
	f.wal.Configure(limits)
}

func (f *lookupFixture) expectLookup(want bool) {
	f.t.Helper()
	f.lookups = 0
	m := &message.Message{Account: "a", IdempotencyKey: rand.Text()}
	if _, err := f.wal.Append(f.t.Context(), m); err != nil || (f.lookups > 0) != want {
		f.t.Fatalf("got %d lookups and error %v; want a lookup: %v", f.lookups, err, want)
	}
}

func (f *lookupFixture) expectLookupsFor(d time.Duration) {
	f.t.Helper()
	f.expectLookup(true)
	time.Sleep(d - time.Millisecond)
	f.expectLookup(true)
	time.Sleep(time.Millisecond)
	f.expectLookup(false)
}

func TestStandaloneNodeLooksUpKeysForOneTTLAfterStart(t *testing.T) {
	for name, prepare := range map[string]func(*lookupFixture){
		"used WAL":             func(f *lookupFixture) { f.appendMessages(1) },
		"keys in the database": func(f *lookupFixture) { f.hasKeys = true },
		"database down":        func(f *lookupFixture) { f.health.Up = false },
		"failed query":         func(f *lookupFixture) { f.hasKeysErr = errors.New("failed") },
		"replicas from a former cluster": func(f *lookupFixture) {
			peer := f.startNode(2, f.newWALDir(), 2)
			peer.replicator.WaitUntilReplicated(peer.appendMessages(1)[0])
			peer.shutDown()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newLookupFixture(t, true)
				prepare(f)
				f.wal.DetectNewInstallation(t.Context())
				f.health.Up = true
				f.expectLookupsFor(time.Minute)
			})
		})
	}
}

func TestKeyLookupsResumeAfterTTLIsRaisedOrServerChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLookupFixture(t, true)
		f.wal.DetectNewInstallation(t.Context())
		f.expectLookup(false)
		f.setTTL(time.Second)
		f.expectLookup(false)
		f.setTTL(time.Minute)
		f.expectLookupsFor(time.Minute)
		f.health.ServerID = "restored"
		f.expectLookupsFor(time.Minute)
	})
}

// Canceling a query closes its connection, which makes a slow database slower still.
func TestSlowKeyLookupOutlivesItsSubmission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLookupFixture(t, false)
		start, canceledAfter := time.Now(), make(chan time.Duration)
		f.onLookup = func(ctx context.Context) {
			<-ctx.Done()
			canceledAfter <- time.Since(start)
		}
		f.wal.lookupIdempotencyKeys(make([]message.IdempotencyKey, 1))
		if waited := time.Since(start); waited != 50*time.Millisecond {
			t.Errorf("the submission waited for %v, want 50ms", waited)
		}
		if d := <-canceledAfter; d != time.Second {
			t.Errorf("the query was canceled after %v, want 1s", d)
		}
	})
}

func TestClusterNodeAlwaysLooksUpKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newLookupFixture(t, false)
		f.wal.DetectNewInstallation(t.Context())
		f.expectLookup(true)
		time.Sleep(2 * time.Minute)
		f.expectLookup(true)
	})
}

// slowPeers takes 10 ms to return its receipt.
type slowPeers struct {
	receipt message.Receipt
	timeOut bool // return nothing, after 200 ms
}

func (p *slowPeers) LookupKeysOnPeers([]message.IdempotencyKey, bool) []message.Receipt {
	if p.timeOut {
		time.Sleep(200 * time.Millisecond)
		return nil
	}
	time.Sleep(10 * time.Millisecond)
	return []message.Receipt{p.receipt}
}

func TestPeerLookupsPauseAfterMissWhileStoreIsUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, peers := newLookupFixture(t, false), &slowPeers{}
		f.wal.peers = peers
		expectAsked := func(want bool) {
			t.Helper()
			start := time.Now()
			f.wal.receiptsFromCluster(make([]message.IdempotencyKey, 1))
			if asked := time.Since(start) > 0; asked != want {
				t.Errorf("the peers were asked: %v, want %v", asked, want)
			}
		}
		expectAsked(true)
		f.health.Up = false
		expectAsked(true)
		f.health.Up = true
		time.Sleep(999 * time.Millisecond)
		expectAsked(false)
		time.Sleep(time.Millisecond)
		peers.receipt.IsIdempotentReplay = true
		expectAsked(true)
		expectAsked(true)
		peers.timeOut = true
		expectAsked(true)
		expectAsked(false)
	})
}
