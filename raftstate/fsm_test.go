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

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/storage"
)

func bareFSM(fatal func(error)) *fsm { return newFSM(fatal, newMetrics(nil)) }

func stateOf(t interface{ Fatalf(string, ...any) }, m *fsm) string {
	s, err := m.Snapshot()
	if err != nil {
		t.Fatalf("snapshot: %v", err)
	}
	return encoded(t, s.(state))
}

func encoded(t interface{ Fatalf(string, ...any) }, s state) string {
	var text strings.Builder
	if err := s.encode(&text); err != nil {
		t.Fatalf("%v", err)
	}
	return text.String()
}

func logOf(index uint64, c command) *raft.Log {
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

// TestNoEntryEndsANode: what cannot be read or carried out is skipped, and what follows is applied. Who
// proposes it is refused before.
func TestNoEntryEndsANode(t *testing.T) {
	entries := map[string]command{
		"unknown kind":  {kind: "later", body: []byte("{}")},
		"unknown field": {kind: "delete_account", body: []byte(`{"id":"a","soft":true}`)},
		"half a body":   {kind: "create_key", body: []byte("{")},
		"no rate":       {kind: "settings", body: []byte(`{"settings":{"rate_limiting":{"window":"1s","plans":{"basic":{}}}}}`)},
		"no window":     {kind: "settings", body: []byte(`{"settings":{}}`)},
	}
	for name, c := range entries {
		if c.validate() == nil {
			t.Errorf("%s: may be proposed", name)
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
	long := command{kind: "x", body: []byte("{}")}.encode()
	long[commandHeaderSize-1] = 255 // a name that is longer than all
	for name, c := range entries {
		m := wholeFSM(t)
		good := command{kind: "update_account", body: []byte(`{"id":"good","plan":"basic","secret":"s"}`)}
		plans := command{kind: "settings", body: jsonOf(t, configureCommand{Settings: settings("basic")})}
		applyAll(m, logOf(6, plans), logOf(7, c), &raft.Log{Index: 8, Type: raft.LogCommand, Data: reversion(long, minCommandVersion)},
			logOf(9, plans), logOf(10, good))
		if _, err := m.Accounts.Account("good", time.Now()); err != nil || m.Index != 10 {
			t.Errorf("%s: what came after it was not applied", name)
		}
	}
}

// TestADamagedEntryStopsTheNode: the others have it whole, so it must not be skipped.
func TestADamagedEntryStopsTheNode(t *testing.T) {
	flipped := command{kind: "settings", body: []byte(`{"plans":[]}`)}.encode()
	flipped[len(flipped)/2] ^= 4
	for name, data := range map[string][]byte{"flipped bit": flipped, "short": []byte("x"), "empty": nil} {
		t.Run(name, func(t *testing.T) {
			var fatal []error
			m := bareFSM(func(err error) { fatal = append(fatal, err) })
			good := logOf(8, command{kind: "settings", id: requestID{9}, body: []byte(`{"plans":[]}`)})
			applyAll(m, &raft.Log{Index: 7, Type: raft.LogCommand, Data: data}, good)
			m.Apply(good)
			if len(fatal) != 1 || !strings.Contains(fatal[0].Error(), "entry 7") {
				t.Errorf("fatal was called with %v, want once, naming entry 7", fatal)
			}
			if _, err := m.Snapshot(); err == nil {
				t.Error("a snapshot was taken that hides the entry")
			}
		})
	}
}

// reversion gives an encoded command another version and the right sum.
func reversion(b []byte, version byte) []byte {
	b[0] = version
	body := b[:len(b)-commandChecksumSize]
	s := checksum(body)
	return append(body, byte(s>>24), byte(s>>16), byte(s>>8), byte(s))
}

func TestSnapshotsThatAreRefused(t *testing.T) {
	saved := stateOf(t, bareFSM(nil))
	for name, text := range map[string]string{
		"version 99": strings.Replace(saved, fmt.Sprintf(`"version":%d`, snapshotVersion), `"version":99`, 1),
		"colour":     strings.Replace(saved, `"cluster_time"`, `"colour":1,"cluster_time"`, 1),
		"EOF":        saved[:len(saved)-1],
	} {
		if err := bareFSM(nil).Restore(io.NopCloser(strings.NewReader(text))); err == nil ||
			!strings.Contains(err.Error(), name) {
			t.Errorf("got %v, want an error that names %s", err, name)
		}
	}
}

// TestStampsNeverDecrease, whatever comes late.
func TestStampsNeverDecrease(t *testing.T) {
	m := bareFSM(nil)
	for i, stamp := range []uint64{70, 90, 80} {
		m.Apply(logOf(uint64(i+1), command{kind: "settings", id: requestID{byte(i)}, stamp: stamp,
			body: []byte(`{"plans":[]}`)}))
	}
	if m.Stamp != 90 {
		t.Errorf("got %d, want 90", m.Stamp)
	}
}

// slowStore is a Raft log on a disk that delays every write.
type slowStore struct {
	raft.LogStore
	delay time.Duration
}

func (s slowStore) StoreLogs(logs []*raft.Log) error {
	time.Sleep(s.delay)
	return s.LogStore.StoreLogs(logs)
}

func TestDeadlineLeavesTheOutcomeUnknown(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		synctest.Wait()
		w.watchdog.LogStore = slowStore{w.watchdog.LogStore, time.Second}
		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()
		_, err := executeWithResult[account.Result](ctx, w.replicatedState, "update_account", newAccount{ID: "a", Tier: "basic"}.command())
		if !errors.Is(err, ErrUnknownOutcome) {
			t.Errorf("got %v, want ErrUnknownOutcome", err)
		}
	})
}

// TestCommandsOfOtherVersions: they are refused, and not skipped like those that make no sense.
func TestCommandsOfOtherVersions(t *testing.T) {
	for _, version := range []byte{minCommandVersion - 1, maxCommandVersion + 1} {
		err := checkCommand(reversion(newCommand("settings", []byte("{}")).encode(), version))
		if !errors.Is(err, storage.ErrVersion) {
			t.Errorf("version %d: got %v, want ErrVersion", version, err)
		}
	}
}
