package raftstate

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/wal/compat"
)

func newTestFSM(onFatalError func(error)) *fsm { return newFSM(onFatalError, newMetrics(nil)) }

func snapshotJSON(t interface{ Fatalf(string, ...any) }, m *fsm) string {
	s, err := m.Snapshot()
	if err != nil {
		t.Fatalf("snapshot: %v", err)
	}
	return encodeState(t, s.(state))
}

func encodeState(t interface{ Fatalf(string, ...any) }, s state) string {
	var text strings.Builder
	if err := s.encode(&text); err != nil {
		t.Fatalf("%v", err)
	}
	return text.String()
}

func commandEntry(index uint64, c command) *raft.Log {
	return &raft.Log{Index: index, Type: raft.LogCommand, Data: c.encode()}
}

func applyAll(m *fsm, logs ...*raft.Log) {
	for _, l := range logs {
		if l.Type == raft.LogConfiguration {
			m.StoreConfiguration(l.Index, raft.DecodeConfiguration(l.Data))
		} else {
			m.Apply(l)
		}
	}
}

// If a command cannot be decoded or cannot be executed, it is skipped, and later commands are still
// applied. Normally such a command never reaches the Raft log, because the leader rejects the
// command instead of proposing it.
func TestInvalidRaftCommandIsSkipped(t *testing.T) {
	entries := map[string]command{
		"unknown kind":   {kind: "later", body: []byte("{}")},
		"unknown field":  {kind: "delete_account", body: []byte(`{"id":"a","soft":true}`)},
		"truncated body": {kind: "create_key", body: []byte("{")},
		"no rate": {kind: "settings",
			body: []byte(`{"settings":{"rate_limiting":{"window":"1s","plans":{"basic":{}}}}}`)},
		"no window": {kind: "settings", body: []byte(`{"settings":{}}`)},
	}
	for name, c := range entries {
		if c.validate(compat.V1) == nil {
			t.Errorf("%s: passed validation, want an error", name)
		}
	}
	for name := range commandKinds {
		for _, body := range []string{"", "null", "{}", "[]", "7",
			`{"settings":{"rate_limiting":{"window":"-1s","plans":{"":{}}}}}`,
			`{"items":[{}],"entries":[{}]}`,
			`{"seq":1,"entries":[{"account":"a","spent":-9223372036854775808}]}`} {
			entries[name+" "+body] = command{kind: name, body: []byte(body)}
		}
	}
	overlongKind := command{kind: "x", body: []byte("{}")}.encode()
	// Make the header claim that the kind is 255 bytes long, which is longer than the whole
	// command.
	overlongKind[commandHeaderSize-1] = 255
	for name, c := range entries {
		m := newFSMWithBreakers(t)
		validCommand := command{kind: "update_account", body: []byte(`{"id":"good","plan":"basic","secret":"s"}`)}
		settingsCommand := command{
			kind: "settings", body: mustMarshal(t, replaceSettingsCommand{Settings: settingsWithPlans("basic")}),
		}
		applyAll(m, commandEntry(6, settingsCommand), commandEntry(7, c),
			&raft.Log{Index: 8, Type: raft.LogCommand, Data: withCommandVersion(overlongKind, compat.V1)},
			commandEntry(9, settingsCommand), commandEntry(10, validCommand))
		if _, err := m.Accounts.Account("good", time.Now()); err != nil || m.AppliedIndex != 10 {
			t.Errorf("%s: later commands were not applied", name)
		}
	}
}

// A node must not skip a corrupt Raft log entry. The other nodes apply their intact copies of the
// entry, so a node that skipped the entry would end up with a different state.
func TestCorruptRaftLogEntryIsFatal(t *testing.T) {
	corruptCommand := command{kind: "settings", body: []byte(`{"plans":[]}`)}.encode()
	corruptCommand[len(corruptCommand)/2] ^= 4
	for name, data := range map[string][]byte{"flipped bit": corruptCommand, "short": []byte("x"), "empty": nil} {
		t.Run(name, func(t *testing.T) {
			var fatalErrs []error
			m := newTestFSM(func(err error) { fatalErrs = append(fatalErrs, err) })
			validEntry := commandEntry(8, command{kind: "settings", id: requestID{9}, body: []byte(`{"plans":[]}`)})
			applyAll(m, &raft.Log{Index: 7, Type: raft.LogCommand, Data: data}, validEntry)
			m.Apply(validEntry)
			if len(fatalErrs) != 1 || !strings.Contains(fatalErrs[0].Error(), "entry 7") {
				t.Errorf("got fatal errors %v, want exactly one that names entry 7", fatalErrs)
			}
			if _, err := m.Snapshot(); err == nil {
				t.Error("Snapshot succeeded and would hide the corrupt entry")
			}
		})
	}
}

// withCommandVersion overwrites the version of an encoded command and recomputes its checksum.
func withCommandVersion(b []byte, version byte) []byte {
	b[0] = version
	body := b[:len(b)-commandChecksumSize]
	s := checksum(body)
	return append(body, byte(s>>24), byte(s>>16), byte(s>>8), byte(s))
}

func TestRestoreRejectsInvalidSnapshots(t *testing.T) {
	validSnapshot := snapshotJSON(t, newTestFSM(nil))
	for name, text := range map[string]string{
		"version 99": strings.Replace(validSnapshot, fmt.Sprintf(`"version":%d`, compat.V1), `"version":99`, 1),
		"color":      strings.Replace(validSnapshot, `"cluster_time"`, `"color":1,"cluster_time"`, 1),
		"EOF":        validSnapshot[:len(validSnapshot)-1],
	} {
		if err := newTestFSM(nil).Restore(io.NopCloser(strings.NewReader(text))); err == nil ||
			!strings.Contains(err.Error(), name) {
			t.Errorf("got %v, want an error that names %s", err, name)
		}
	}
}

// The state's timestamp does not move backward when a command with an earlier timestamp is applied.
func TestClusterTimeNeverDecreases(t *testing.T) {
	m := newTestFSM(nil)
	for i, stamp := range []uint64{70, 90, 80} {
		m.Apply(commandEntry(uint64(i+1), command{kind: "settings", id: requestID{byte(i)}, clusterTimeMillis: stamp,
			body: []byte(`{"plans":[]}`)}))
	}
	if m.ClusterTimeMillis != 90 {
		t.Errorf("got %d, want 90", m.ClusterTimeMillis)
	}
}

// slowStore is a Raft log store that simulates a slow disk by delaying every write.
type slowStore struct {
	raft.LogStore
	delay time.Duration
}

func (s slowStore) StoreLogs(logs []*raft.Log) error {
	time.Sleep(s.delay)
	return s.LogStore.StoreLogs(logs)
}

func TestTimedOutChangeReturnsErrUnknownOutcome(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		synctest.Wait()
		node.watchdog.LogStore = slowStore{node.watchdog.LogStore, time.Second}
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		_, err := executeWithResult[account.Result](ctx, node.replicatedState, "update_account",
			accountToCreate{ID: "a", Plan: "basic"}.command())
		if !errors.Is(err, ErrUnknownOutcome) {
			t.Errorf("got %v, want ErrUnknownOutcome", err)
		}
	})
}

// A command with an unsupported version must cause an error. It must not be skipped the way an
// invalid command is.
func TestUnsupportedCommandVersionIsRejected(t *testing.T) {
	newer := withCommandVersion(newCommand("settings", []byte("{}")).encode(), 2)
	_, err := acceptCommand(newer, compat.NewTracker(compat.Range{Oldest: 1, Newest: 1}))
	if !errors.Is(err, compat.ErrIncompatible) {
		t.Errorf("got %v, want compat.ErrIncompatible", err)
	}
}
