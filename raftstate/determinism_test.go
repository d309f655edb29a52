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

	"forebay/appliance/test/testenv"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/limiter"
	"forebay/raftstate/stop"
	"forebay/wal/message"
)

// newFSMWithBreakers returns an FSM with a breaker registry attached, as on a running node.
func newFSMWithBreakers(t interface{ Fatalf(string, ...any) }) *fsm {
	m := newFSM(func(err error) { t.Fatalf("fatal: %v", err) }, newMetrics(nil))
	m.breakerRegistry = breaker.New(breaker.Config{
		Node: 1, Members: func() []uint16 { return []uint16{1} }, Settings: breaker.DefaultSettings(),
		Logger: slog.New(slog.DiscardHandler),
	})
	return m
}

// lastLeaseRequestByNode holds the last lease request that the test generated for each node. With
// these requests, the test can generate new requests that mostly continue a node's existing
// session.
type lastLeaseRequestByNode map[uint16]*limiter.Request

// drawCommand draws the kind and body of a random account, lease, settings, breaker or stop command.
func drawCommand(t *rapid.T, sessions lastLeaseRequestByNode) (kind string, body []byte) {
	var cmd any
	id := fmt.Sprintf("a%d", rapid.IntRange(0, 3).Draw(t, "account"))
	node := uint16(rapid.IntRange(1, 3).Draw(t, "node"))
	switch component := rapid.SampledFrom([]string{"account", "account", "lease", "lease", "lease", "lease", "limits",
		"force", "breaker_report", "breaker_report", "stop"}).Draw(t, "component"); component {
	case "account":
		kind = rapid.SampledFrom([]string{"settings", "update_account", "delete_account", "create_key", "revoke_key"}).
			Draw(t,
				"account command")
		cmd = map[string]any{
			"settings": replaceSettingsCommand{Settings: settingsWithPlans("basic", "premium")},
			"update_account": accountToCreate{
				ID: id, Plan: rapid.SampledFrom([]string{"basic", "premium"}).Draw(t, "plan"),
			}.command(),
			"delete_account": account.DeleteAccount{ID: message.AccountID(id)},
			"create_key":     account.Key{ID: "keyaaaaaaaaa", Account: id},
			"revoke_key":     account.RevokeKey{ID: "keyaaaaaaaaa"},
		}[kind]
	case "lease":
		kind, cmd = "lease", drawLeaseRequest(t, node, id, sessions)
	case "limits":
		s := settingsWithPlans("basic", "premium")
		s.RateLimiting.Window = account.Duration(rapid.SampledFrom([]time.Duration{time.Second, time.Minute}).
			Draw(t, "window"))
		s.RateLimiting.EnforceClusterWide = rapid.Bool().Draw(t, "distributed")
		s.CircuitBreaker = breaker.Settings{FailureThreshold: rapid.IntRange(1, 5).Draw(t, "threshold"),
			Timeout:      time.Second,
			RecoveryTime: time.Second}
		kind, cmd = "settings", replaceSettingsCommand{Settings: s}
	case "breaker_report":
		kind, cmd = "breaker_report", breaker.StateReport{Node: node, Updates: []breaker.StateUpdate{{Service: "email",
			Open: rapid.Bool().Draw(t, "open")}}}
	case "stop":
		kind, cmd = kindAddStop, stop.Add{Stops: []stop.Stop{exampleStop(rapid.IntRange(0, 9).Draw(t, "stop"))}}
	case "force":
		kind, cmd = "breaker_force", breaker.Override{Service: "email", Operator: "olga",
			Mode: rapid.SampledFrom([]breaker.OverrideMode{breaker.ForcedOpen, breaker.NoOverride, breaker.NoOverride}).
				Draw(t, "mode")}
	}
	return kind, mustMarshal(t, cmd)
}

func mustMarshal(t rapid.TB, cmd any) []byte {
	body, err := json.Marshal(cmd)
	if err != nil {
		t.Fatal(err)
	}
	return body
}

func drawLeaseRequest(t *rapid.T, node uint16, id string, sessions lastLeaseRequestByNode) limiter.Request {
	req := sessions[node]
	if req == nil || rapid.IntRange(0, 7).Draw(t, "new session") == 0 {
		nextRequest := &limiter.Request{Node: node, Session: 1, Nonce: rapid.Uint64().Draw(t, "nonce")}
		if req != nil {
			nextRequest.Session = req.Session + 1
		}
		req = nextRequest
	} else {
		req.Seq++
		drawCount := func(label string) int64 { return rapid.Int64Range(0, 30).Draw(t, label) }
		req.Reports = []limiter.AccountLeaseReport{{Account: id, SpentTokens: drawCount("spent"),
			UnspentTokens: drawCount("leased"), NeededTokens: drawCount("needed"),
			PrefetchTokens: drawCount("prefetch"),
			WantedSlots:    drawCount("slots")}}
	}
	sessions[node] = req
	req.ReachableNodes = []uint16{1, 2, 3}
	return *req
}

// randomRaftLogs generates Raft logs that mix commands of all components, duplicate commands and
// membership changes.
func randomRaftLogs() *rapid.Generator[[]*raft.Log] {
	return rapid.Custom(func(t *rapid.T) []*raft.Log {
		var logs []*raft.Log
		sessions, clusterTimeMillis := lastLeaseRequestByNode{}, uint64(0)
		appendCommand := func(kind string, body []byte) {
			i := len(logs)
			c := command{kind: kind, id: requestID{byte(i), 2}, clusterTimeMillis: clusterTimeMillis, body: body}
			logs = append(logs, &raft.Log{Index: uint64(i + 1), Type: raft.LogCommand, Data: c.encode()})
		}
		appendCommand("settings",
			mustMarshal(t, replaceSettingsCommand{Settings: settingsWithPlans("basic", "premium")}))
		for range rapid.IntRange(1, 80).Draw(t, "length") {
			clusterTimeMillis += rapid.SampledFrom([]uint64{0, 1, 300, 1100, 61_000}).Draw(t, "wait")
			if rapid.IntRange(0, 6).Draw(t, "repeat") == 0 {
				duplicateEntry := *logs[rapid.IntRange(0, len(logs)-1).Draw(t, "which")]
				duplicateEntry.Index = uint64(len(logs) + 1)
				logs = append(logs, &duplicateEntry)
				continue
			}
			if rapid.IntRange(0, 11).Draw(t, "members") == 0 {
				members := raft.Configuration{Servers: []raft.Server{{ID: serverID(uint16(rapid.IntRange(1, 3).Draw(t,
					"member")))}}}
				logs = append(logs, &raft.Log{Index: uint64(len(logs) + 1), Type: raft.LogConfiguration,
					Data: raft.EncodeConfiguration(members)})
				continue
			}
			appendCommand(drawCommand(t, sessions))
		}
		return logs
	})
}

// Replication depends on the FSM being deterministic, so the same Raft log must always produce
// byte-identical state. It must not matter whether a node applies the whole log or starts from a
// snapshot. Nor must it matter whether callers wait for the results of commands.
func TestFSMIsDeterministic(t *testing.T) {
	t.Parallel()
	testenv.CheckProperty(t, func(t *rapid.T) {
		logs := randomRaftLogs().Draw(t, "log")
		cut := rapid.IntRange(0, len(logs)).Draw(t, "cut")
		fsmWithWaiters, fsmWithoutWaiters, beforeSnapshot, resumedFSM := newFSMWithBreakers(t), newFSMWithBreakers(t),
			newFSMWithBreakers(t), newFSMWithBreakers(t)
		applyAndReportResults(fsmWithWaiters, logs, func(any) {})
		applyAll(fsmWithoutWaiters, logs...)
		applyAll(beforeSnapshot, logs[:cut]...)
		savedSnapshot := snapshotJSON(t, beforeSnapshot)
		applyAll(resumedFSM, logs...) // fill the FSM with state that Restore must then discard
		if err := resumedFSM.Restore(io.NopCloser(strings.NewReader(savedSnapshot))); err != nil {
			t.Fatalf("restore: %v", err)
		}
		if got := snapshotJSON(t, resumedFSM); got != savedSnapshot {
			t.Fatalf("restored state differs:\n%s\n%s", got, savedSnapshot)
		}
		applyAll(resumedFSM, logs[cut:]...)
		want := snapshotJSON(t, fsmWithWaiters)
		for name, m := range map[string]*fsm{"without waiters": fsmWithoutWaiters, "resumed": resumedFSM} {
			if got := snapshotJSON(t, m); got != want {
				t.Fatalf("%s: state differs:\n%s\n%s", name, got, want)
			}
		}
	})
}

// applyAndReportResults applies the Raft log entries to m. For each command, it waits for the
// result as the proposing caller would, and passes the result to onResult.
func applyAndReportResults(m *fsm, logs []*raft.Log, onResult func(any)) {
	for _, l := range logs {
		if l.Type == raft.LogConfiguration {
			applyAll(m, l)
			continue
		}
		resultCh, done := m.subscribeToResult(requestID(l.Data[1:17]))
		m.Apply(l)
		onResult(<-resultCh)
		done()
	}
}

// This test checks that randomRaftLogs reaches the interesting states of every component. It uses
// fixed seeds, so that it cannot fail by chance.
func TestRandomRaftLogsCoverEveryComponent(t *testing.T) {
	t.Parallel()
	outcomeCounts := map[string]int{}
	for seed := range 100 {
		m := newFSMWithBreakers(t)
		applyAndReportResults(m, randomRaftLogs().Example(seed), func(result any) {
			countCommandOutcomes(outcomeCounts, result, m)
		})
	}
	for _, outcome := range []string{"tokens", "rejections", "forced breakers", "open breakers", "accounts"} {
		if outcomeCounts[outcome] == 0 {
			t.Errorf("no generated log produced %s: %v", outcome, outcomeCounts)
		}
	}
	t.Logf("seen: %v", outcomeCounts)
}

func countCommandOutcomes(countsByOutcome map[string]int, result any, m *fsm) {
	if lease, ok := result.(*limiter.Response); ok {
		for _, g := range lease.Grants {
			countsByOutcome["tokens"] += int(g.Tokens)
			if g.Reason != limiter.ReasonNone {
				countsByOutcome["rejections"]++
			}
		}
	}
	if m.Breakers.Overrides["email"].Mode == breaker.ForcedOpen {
		countsByOutcome["forced breakers"]++
	}
	countsByOutcome["open breakers"] += len(m.Breakers.OpenBreakers)
	countsByOutcome["accounts"] += len(m.Accounts.Accounts(time.Now()))
}
