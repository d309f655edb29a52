package raftstate

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/limiter"
	"forebay/wal/message"
)

// wholeFSM is an FSM with every part that an appliance's has.
func wholeFSM(t interface{ Fatalf(string, ...any) }) *fsm {
	m := newFSM(func(err error) { t.Fatalf("fatal: %v", err) }, newMetrics(nil))
	m.breakerRegistry = breaker.New(breaker.Config{
		Node: 1, Members: func() []uint16 { return []uint16{1} }, Settings: breaker.DefaultSettings(),
		Logger: slog.New(slog.DiscardHandler),
	})
	return m
}

// sessions remembers what the leases of a log have come to, so that most of them
// are the next one of an open session.
type sessions map[uint16]*limiter.Request

// wholeEntry draws the kind and body of a command of any part.
func wholeEntry(t *rapid.T, open sessions) (kind string, body []byte) {
	var cmd any
	id := fmt.Sprintf("a%d", rapid.IntRange(0, 3).Draw(t, "account"))
	node := uint16(rapid.IntRange(1, 3).Draw(t, "node"))
	switch what := rapid.SampledFrom([]string{"account", "account", "lease", "lease", "lease", "lease", "limits",
		"force", "breaker_report", "breaker_report"}).Draw(t, "part"); what {
	case "account":
		kind = rapid.SampledFrom([]string{"settings", "update_account", "delete_account", "create_key", "revoke_key"}).Draw(t,
			"account command")
		cmd = map[string]any{
			"settings":       configureCommand{Settings: settings("basic", "premium")},
			"update_account": newAccount{ID: id, Tier: rapid.SampledFrom([]string{"basic", "premium"}).Draw(t, "tier")}.command(),
			"delete_account": account.DeleteAccount{ID: message.AccountID(id)},
			"create_key":     account.Key{ID: "keyaaaaaaaaa", Account: id},
			"revoke_key":     account.RevokeKey{ID: "keyaaaaaaaaa"},
		}[kind]
	case "lease":
		kind, cmd = "lease", leaseOf(t, node, id, open)
	case "limits":
		s := settings("basic", "premium")
		s.RateLimiting.Window = account.Duration(rapid.SampledFrom([]time.Duration{time.Second, time.Minute}).Draw(t, "window"))
		s.RateLimiting.Distributed = rapid.Bool().Draw(t, "distributed")
		s.CircuitBreaker = breaker.Settings{FailureThreshold: rapid.IntRange(1, 5).Draw(t, "threshold"), Timeout: time.Second,
			RecoveryTime: time.Second}
		kind, cmd = "settings", configureCommand{Settings: s}
	case "breaker_report":
		kind, cmd = "breaker_report", breaker.Report{Node: node, Updates: []breaker.Update{{Service: "email",
			Open: rapid.Bool().Draw(t, "closed")}}}
	case "force":
		kind, cmd = "breaker_force", breaker.Override{Service: "email", Operator: "olga",
			Mode: rapid.SampledFrom([]breaker.Mode{breaker.ForcedOpen, breaker.Auto, breaker.Auto}).Draw(t, "to")}
	}
	return kind, jsonOf(t, cmd)
}

func jsonOf(t rapid.TB, cmd any) []byte {
	body, err := json.Marshal(cmd)
	if err != nil {
		t.Fatal(err)
	}
	return body
}

func leaseOf(t *rapid.T, node uint16, id string, open sessions) limiter.Request {
	q := open[node]
	if q == nil || rapid.IntRange(0, 7).Draw(t, "new session") == 0 {
		next := &limiter.Request{Node: node, Session: 1, Nonce: rapid.Uint64().Draw(t, "nonce")}
		if q != nil {
			next.Session = q.Session + 1
		}
		q = next
	} else {
		q.Seq++
		n := func(what string) int64 { return rapid.Int64Range(0, 30).Draw(t, what) }
		q.Reports = []limiter.Report{{Account: id, Spent: n("spent"), Held: n("held"), Needed: n("want"), Prefetch: n("ahead"),
			WantedSlots: n("slots")}}
	}
	open[node] = q
	q.ReachableNodes = []uint16{1, 2, 3}
	return *q
}

// wholeLogs draws logs in which the commands of all parts meet, some repeated.
func wholeLogs() *rapid.Generator[[]*raft.Log] {
	return rapid.Custom(func(t *rapid.T) []*raft.Log {
		var logs []*raft.Log
		open, stamp := sessions{}, uint64(0)
		add := func(kind string, body []byte) {
			i := len(logs)
			c := command{kind: kind, id: requestID{byte(i), 2}, stamp: stamp, body: body}
			logs = append(logs, &raft.Log{Index: uint64(i + 1), Type: raft.LogCommand, Data: c.encode()})
		}
		add("settings", jsonOf(t, configureCommand{Settings: settings("basic", "premium")}))
		for range rapid.IntRange(1, 80).Draw(t, "length") {
			stamp += rapid.SampledFrom([]uint64{0, 1, 300, 1100, 61_000}).Draw(t, "wait")
			if rapid.IntRange(0, 6).Draw(t, "repeat") == 0 {
				again := *logs[rapid.IntRange(0, len(logs)-1).Draw(t, "which")]
				again.Index = uint64(len(logs) + 1)
				logs = append(logs, &again)
				continue
			}
			if rapid.IntRange(0, 11).Draw(t, "members") == 0 {
				members := raft.Configuration{Servers: []raft.Server{{ID: serverID(uint16(rapid.IntRange(1, 3).Draw(t,
					"member")))}}}
				logs = append(logs, &raft.Log{Index: uint64(len(logs) + 1), Type: raft.LogConfiguration,
					Data: raft.EncodeConfiguration(members)})
				continue
			}
			add(wholeEntry(t, open))
		}
		return logs
	})
}

// TestSameLogSameState is what replicas rest on: a log alone, or from any snapshot on,
// whoever waits for an answer, comes to the same bytes, whichever parts its commands are of.
func TestSameLogSameState(t *testing.T) {
	t.Parallel()
	rapid.Check(t, func(t *rapid.T) {
		logs := wholeLogs().Draw(t, "log")
		cut := rapid.IntRange(0, len(logs)).Draw(t, "cut")
		single, unasked, before, resumed := wholeFSM(t), wholeFSM(t), wholeFSM(t), wholeFSM(t)
		applyAwaited(single, logs, func(any) {})
		applyAll(unasked, logs...)
		applyAll(before, logs[:cut]...)
		saved := stateOf(t, before)
		applyAll(resumed, logs...) // of a life that the snapshot must wipe out
		if err := resumed.Restore(io.NopCloser(strings.NewReader(saved))); err != nil {
			t.Fatalf("restore: %v", err)
		}
		if got := stateOf(t, resumed); got != saved {
			t.Fatalf("restored state differs:\n%s\n%s", got, saved)
		}
		applyAll(resumed, logs[cut:]...)
		want := stateOf(t, single)
		for name, m := range map[string]*fsm{"unasked": unasked, "resumed": resumed} {
			if got := stateOf(t, m); got != want {
				t.Fatalf("%s came to another state:\n%s\n%s", name, got, want)
			}
		}
	})
}

// applyAwaited applies a log while a caller waits for the result of each command.
func applyAwaited(m *fsm, logs []*raft.Log, onResult func(any)) {
	for _, l := range logs {
		if l.Type == raft.LogConfiguration {
			applyAll(m, l)
			continue
		}
		applied, done := m.watchResult(requestID(l.Data[1:17]))
		m.Apply(l)
		onResult(<-applied)
		done()
	}
}

// TestRandomLogsReachEveryPart checks the generator of TestSameLogSameState. It uses fixed examples,
// so that it cannot fail by chance.
func TestRandomLogsReachEveryPart(t *testing.T) {
	t.Parallel()
	seen := map[string]int{}
	for seed := range 100 {
		m := wholeFSM(t)
		applyAwaited(m, wholeLogs().Example(seed), func(result any) { count(seen, result, m) })
	}
	for _, what := range []string{"tokens", "refusals", "held breakers", "closed gates", "accounts"} {
		if seen[what] == 0 {
			t.Errorf("no log came to %s: %v", what, seen)
		}
	}
	t.Logf("seen: %v", seen)
}

func count(seen map[string]int, answer any, m *fsm) {
	if lease, ok := answer.(*limiter.Response); ok {
		for _, g := range lease.Grants {
			seen["tokens"] += int(g.Tokens)
			if g.Reason != limiter.Allowed {
				seen["refusals"]++
			}
		}
	}
	if m.Breakers.Overrides["email"].Mode == breaker.ForcedOpen {
		seen["held breakers"]++
	}
	seen["closed gates"] += len(m.Breakers.Open)
	seen["accounts"] += len(m.Accounts.Accounts(time.Now()))
}
