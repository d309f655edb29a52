package raftstate

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// crowded returns a state with so many endpoints, three in each account, all of which have a key and send.
func crowded(tb testing.TB, endpoints int) *fsm {
	tb.Helper()
	m := bareFSM(nil)
	m.Accounts.PutPlan(account.PutPlan{Plan: account.Plan{Name: "basic", RequestsPerMinute: 1000, Burst: 100, Concurrent: 10}})
	m.Limiter.Apply(0, &limiter.Request{Node: 1, Session: 1}, m.limitsOf)
	at := time.Date(2026, 12, 1, 0, 0, 0, 0, time.UTC)
	for n := range endpoints {
		name := message.AccountID(fmt.Sprintf("customer-%d", n/3))
		if n%3 == 0 {
			m.Accounts.UpdateAccount(account.UpdateAccount{ID: name, Changes: account.Changes{Plan: new("basic")}, WebhookSecret: "whsec_", At: at})
			m.Accounts.CreateKey(account.Key{ID: fmt.Sprintf("key%09d", n), Account: string(name), CreatedAt: at,
				Secrets: []account.Secret{{}}})
			m.Limiter.Apply(int64(n), &limiter.Request{Node: 1, Session: 1, Seq: uint64(n + 1),
				Reports: []limiter.Report{{Account: string(name), Needed: 3}}}, m.limitsOf)
		}
		r := m.Endpoints.Create(endpoint.Endpoint{CreatedAt: at, ID: fmt.Sprintf("ep_%016d", n),
			Account: string(name), URL: fmt.Sprintf("https://hooks.customer-%d.example.org/forebay/events?token=%d", n/3, n),
			EventTypes: []string{"invoice.*", "user.created"}, Headers: map[string]string{"Authorization": strings.Repeat("x", 40)},
			Secret: message.WebhookSecret{Secret: message.GenerateWebhookSecret()}}, 3)
		if r.Err != nil {
			tb.Fatal(r.Err)
		}
	}
	return m
}

// TestSnapshotsAreOfOneMoment: what changes after a snapshot was taken, and before it is written, is not in it.
func TestSnapshotsAreOfOneMoment(t *testing.T) {
	m := crowded(t, 30)
	before := stateOf(t, m)
	taken, err := m.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	at := time.Date(2026, 12, 2, 0, 0, 0, 0, time.UTC)
	for n := range 10 {
		id, key, to := message.AccountID(fmt.Sprintf("customer-%d", n)), fmt.Sprintf("key%09d", 3*n), fmt.Sprintf("ep_%016d", 3*n)
		m.Accounts.UpdateAccount(account.UpdateAccount{ID: id, Changes: account.Changes{Name: new("changed")}, At: at})
		m.Accounts.MarkKeysUsed(account.MarkKeysUsed{IDs: []string{key}, At: at})
		m.Accounts.RevokeKey(account.RevokeKey{ID: key, At: at})
		m.Accounts.RotateWebhookSecret(account.RotateWebhookSecret{Account: id, Secret: "whsec_new", At: at})
		m.Endpoints.Update(endpoint.Update{ID: to, Headers: map[string]*string{"Authorization": nil}, At: at})
		m.Endpoints.Delete(endpoint.Delete{ID: fmt.Sprintf("ep_%016d", 3*n+1), At: at})
		m.Limiter.Apply(100_000, &limiter.Request{Node: 1, Session: 1, Seq: uint64(1000 + n),
			Reports: []limiter.Report{{Account: string(id), Spent: 1, Needed: 5}}}, m.limitsOf)
	}
	m.Accounts.DeleteAccount(account.DeleteAccount{ID: "customer-1"})
	if got := encoded(t, taken.(state)); got != before {
		t.Error("the snapshot has changed since it was taken")
	}
	if stateOf(t, m) == before {
		t.Error("nothing has changed: nothing is proved")
	}
}

// TestCommandsDoNotWaitForSnapshots: Raft applies no command while a snapshot is taken, so taking
// one must not include encoding the state, as it once did. The test compares allocations, which do
// not depend on the machine. BenchmarkSnapshot has the times.
func TestCommandsDoNotWaitForSnapshots(t *testing.T) {
	m := crowded(t, 3000)
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	s, err := m.Snapshot()
	runtime.ReadMemStats(&after)
	if err != nil {
		t.Fatal(err)
	}
	allocated, size := after.TotalAlloc-before.TotalAlloc, uint64(len(encoded(t, s.(state))))
	t.Logf("taking a snapshot allocates %d bytes; its encoding has %d", allocated, size)
	if allocated > size/2 {
		t.Error("taking a snapshot allocates more than half of its encoded size")
	}
}

// BenchmarkSnapshot has the time for which all commands wait (taken), and as a control the time that the encoding takes.
func BenchmarkSnapshot(b *testing.B) {
	m := crowded(b, 100_000)
	b.Run("taken", func(b *testing.B) {
		for b.Loop() {
			if _, err := m.Snapshot(); err != nil {
				b.Fatal(err)
			}
		}
	})
	b.Run("encoded", func(b *testing.B) {
		for b.Loop() {
			b.ReportMetric(float64(len(stateOf(b, m)))/1e6, "MB")
		}
	})
}
