package raftstate

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/limiter"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// newPopulatedFSM returns an FSM with the given number of endpoints, three per account. Each
// account also has an API key and rate limiter usage.
func newPopulatedFSM(tb testing.TB, endpointCount int) *fsm {
	tb.Helper()
	m := newTestFSM(nil)
	m.Accounts.PutPlan(account.PutPlan{
		Plan: account.Plan{Name: "basic", RequestsPerMinute: 1000, Burst: 100, MaxConcurrent: 10},
	})
	m.Limiter.Apply(0, &limiter.Request{Node: 1, Session: 1}, m.accountLimits)
	at := time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)
	for n := range endpointCount {
		name := message.AccountID(fmt.Sprintf("customer-%d", n/3))
		if n%3 == 0 {
			m.Accounts.UpdateAccount(account.UpdateAccount{
				ID: name, FieldChanges: account.FieldChanges{Plan: new("basic")}, WebhookSecret: "whsec_", At: at,
			})
			m.Accounts.CreateKey(account.Key{ID: fmt.Sprintf("key%09d", n), Account: string(name), CreatedAt: at,
				Secrets: []account.HashedSecret{{}}})
			m.Limiter.Apply(int64(n), &limiter.Request{Node: 1, Session: 1, Seq: uint64(n + 1),
				Reports: []limiter.AccountLeaseReport{{Account: string(name), NeededTokens: 3}}}, m.accountLimits)
		}
		r := m.Endpoints.Create(endpoint.Endpoint{CreatedAt: at, ID: fmt.Sprintf("ep_%016d", n),
			Account: string(name),
			URL: secret.URL(fmt.Sprintf("https://hooks.customer-%d.example.org/forebay/events?token=%d",
				n/3, n)),
			EventTypes: []string{"invoice.*", "user.created"},
			Headers:    map[string]secret.Text{"Authorization": secret.Text(strings.Repeat("x", 40))},
			Secret:     secret.Signing{Secret: secret.GenerateSigningSecret()}}, 3)
		if r.Err != nil {
			tb.Fatal(r.Err)
		}
	}
	return m
}

// Changes that are applied after a snapshot is taken, but before it is encoded, must not appear in
// the snapshot.
func TestSnapshotIsIsolatedFromLaterChanges(t *testing.T) {
	m := newPopulatedFSM(t, 30)
	snapshotBefore := snapshotJSON(t, m)
	snapshot, err := m.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	at := time.Date(2026, 12, 2, 0, 0, 0, 0, time.UTC)
	for n := range 10 {
		id, key, endpointID := message.AccountID(fmt.Sprintf("customer-%d", n)), fmt.Sprintf("key%09d", 3*n),
			fmt.Sprintf("ep_%016d", 3*n)
		m.Accounts.UpdateAccount(account.UpdateAccount{
			ID: id, FieldChanges: account.FieldChanges{Name: new("changed")}, At: at,
		})
		m.Accounts.MarkKeysUsed(account.MarkKeysUsed{IDs: []string{key}, At: at})
		m.Accounts.RevokeKey(account.RevokeKey{ID: key, At: at})
		m.Accounts.RotateWebhookSecret(account.RotateWebhookSecret{Account: id, Secret: "whsec_new", At: at})
		m.Endpoints.Update(endpoint.Update{
			ID: endpointID, Headers: map[string]*secret.Text{"Authorization": nil}, At: at,
		})
		m.Endpoints.Delete(endpoint.Delete{ID: fmt.Sprintf("ep_%016d", 3*n+1), At: at})
		m.Limiter.Apply(100_000, &limiter.Request{Node: 1, Session: 1, Seq: uint64(1000 + n),
			Reports: []limiter.AccountLeaseReport{{Account: string(id), SpentTokens: 1, NeededTokens: 5}}},
			m.accountLimits)
	}
	m.Accounts.DeleteAccount(account.DeleteAccount{ID: "customer-1"})
	if got := encodeState(t, snapshot.(state)); got != snapshotBefore {
		t.Error("the snapshot has changed since it was taken")
	}
	if snapshotJSON(t, m) == snapshotBefore {
		t.Error("the live state did not change, so the test proves nothing")
	}
}

// Raft applies no commands while the FSM's Snapshot method runs. Snapshot must therefore return
// quickly and leave the encoding of the state for later. The test measures allocations instead of
// durations, because allocations do not depend on the machine.
func TestCommandsDoNotWaitForSnapshots(t *testing.T) {
	m := newPopulatedFSM(t, 3000)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	s, err := m.Snapshot()
	runtime.ReadMemStats(&after)
	if err != nil {
		t.Fatal(err)
	}
	allocatedBytes, size := after.TotalAlloc-before.TotalAlloc, uint64(len(encodeState(t, s.(state))))
	t.Logf("taking a snapshot allocates %d bytes; its encoding has %d", allocatedBytes, size)
	if allocatedBytes > size/2 {
		t.Error("taking a snapshot allocates more than half of its encoded size")
	}
}

// Snapshot forces Raft to write a snapshot now. It exists only in tests.
func (r *raftServer) Snapshot(ctx context.Context) error {
	err := r.awaitFuture(ctx, func() error { return r.raft.Snapshot().Error() })
	if err != nil && !errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return fmt.Errorf("snapshot raft state: %w", err)
	}
	return nil
}
