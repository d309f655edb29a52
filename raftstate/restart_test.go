package raftstate

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/storage"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestStateSurvivesRestart(t *testing.T) {
	t.Parallel()
	for name, snapshotCount := range map[string]int{"log only": 0, "snapshot": 1, "snapshots and log": 2} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				dir := t.TempDir()
				node := startNode(t, dir).waitUntilReady(t)
				apiKeys := node.createAccountsWithKeys(t, 5)
				for n := range snapshotCount {
					if err := node.Snapshot(t.Context()); err != nil {
						t.Fatalf("snapshot: %v", err)
					}
					if _, err := node.CreateAccount(t.Context(),
						accountToCreate{ID: fmt.Sprintf("later-%d", n), Plan: "premium"}); err != nil {
						t.Fatal(err)
					}
				}
				// Leave the Raft index and the timestamps out of the comparison. They advance at
				// every restart, because a standalone node commits a Raft command with its settings
				// at startup.
				volatileFields := regexp.MustCompile(`"(index|cluster_time|now)":\d+`)
				stateBefore := volatileFields.ReplaceAllString(node.backupJSON(t), "")
				node.stop()

				restartedNode := startNode(t, dir).waitUntilReady(t)
				if diff := gocmp.Diff(stateBefore,
					volatileFields.ReplaceAllString(restartedNode.backupJSON(t), "")); diff != "" {
					t.Errorf("state after restart (-before +after):\n%s", diff)
				}
				for i, apiKey := range apiKeys {
					if p, err := restartedNode.Authenticate(apiKey, noAccountName); err != nil ||
						p.Account != fmt.Sprintf("acct-%d", i) {
						t.Errorf("key %d after restart: got %+v, %v", i, p, err)
					}
				}
			})
		})
	}
}

func TestStandaloneNodeAppliesConfiguredPlansAtStartup(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		node := startNode(t, dir).waitUntilReady(t)
		node.createAccountsWithKeys(t, 1)
		node.stop()

		node = startNode(t, dir, func(c *Config) { c.Settings = settingsWithPlans("enterprise") }).waitUntilReady(t)
		names := slices.Sorted(maps.Keys(node.Plans.AllPlans()))
		if diff := gocmp.Diff([]string{"basic", "enterprise"}, names); diff != "" {
			t.Errorf("plans after a configuration change (-want +got):\n%s", diff)
		}
	})
}

func TestBackupAndRestore(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		apiKeys := node.createAccountsWithKeys(t, 3)
		backup := node.backupJSON(t)
		dir := filepath.Join(t.TempDir(), "raft")
		if err := RestoreBackup(1, dir, "", strings.NewReader(backup[:len(backup)-5]), nil); err == nil {
			t.Error("a truncated backup was restored")
		}
		if _, err := os.Stat(dir); err == nil {
			t.Error("a rejected backup left a directory behind")
		}
		if err := RestoreBackup(1, dir, "", strings.NewReader(backup), nil); err != nil {
			t.Fatal(err)
		}
		for range 2 {
			restarted := startNode(t, dir).waitUntilReady(t)
			if _, err := restarted.Authenticate(apiKeys[2], noAccountName); err != nil {
				t.Errorf("authenticate with a restored key: %v", err)
			}
			if got, want := restarted.ClusterID(), node.ClusterID(); got != want || got == "" {
				t.Errorf("got cluster ID %q, want %q", got, want)
			}
			got, _ := restarted.SigningSecret()
			want, _ := node.SigningSecret()
			if got != want || len(got) < 26 || strings.Contains(node.logOutput()+restarted.logOutput(), got) {
				t.Errorf("got signing secret %q, want %q, and want it absent from the log output", got, want)
			}
			restarted.stop()
		}

		// Revoke a key and delete an account, and then restore the earlier backup. The restore must
		// not bring back the key or the account.
		keys, err := node.Keys("acct-1")
		if err == nil {
			_, err = node.RevokeKey(t.Context(), account.RevokeKey{ID: keys[0].ID})
		}
		if err == nil {
			err = node.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-2"})
		}
		if err != nil {
			t.Fatal(err)
		}
		node.stop()
		dir = filepath.Join(t.TempDir(), "raft")
		if err := RestoreBackup(1, dir, node.cfg.Dir, strings.NewReader(backup), nil); err != nil {
			t.Fatal(err)
		}
		restarted := startNode(t, dir).waitUntilReady(t)
		for i, want := range []error{nil, message.ErrUnknownAPIKey, message.ErrUnknownAPIKey} {
			if _, err := restarted.Authenticate(apiKeys[i], noAccountName); !errors.Is(err, want) {
				t.Errorf("key %d: got %v, want %v", i, err, want)
			}
		}
	})
}

// An older binary does not store a newer command, and does not start if its Raft log already
// contains one.
func TestNewerCommandVersionIsNotStored(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		node := c.follower()
		member := c.nodes[node]
		newerVersionEntry := &raft.Log{Index: member.raft.LastIndex() + 1, Term: 1, Type: raft.LogCommand,
			Data: withCommandVersion(newCommand("later", nil).encode(), byte(compat.Supported().Newest+1))}
		if err := member.watchdog.StoreLogs([]*raft.Log{newerVersionEntry}); !errors.Is(err, compat.ErrIncompatible) {
			t.Errorf("store a newer command: got %v, want a version error", err)
		}
		c.stop(node)
		log, err := raftboltdb.NewBoltStore(filepath.Join(c.dirs[node], storage.LogFile))
		if err == nil {
			newerVersionEntry.Index, _ = log.LastIndex()
			err = errors.Join(log.StoreLog(newerVersionEntry), log.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		checkOpenRejectsVersion(t, c.dirs[node], node)
	})
}

// checkOpenRejectsVersion checks that Open reports a version mismatch for the Raft state in dir.
// That state is not corrupt, so the error must neither report corruption nor advise a restore.
func checkOpenRejectsVersion(t *testing.T, dir string, node uint16) {
	t.Helper()
	err := openAndClose(dir, node)
	if !errors.Is(err, compat.ErrIncompatible) ||
		errors.As(err, new(*storage.CorruptError)) || strings.Contains(fmt.Sprint(err), "forebay restore") {
		t.Errorf("got %v, want compat.ErrIncompatible and no CorruptError", err)
	}
}

func TestSnapshotOfAnotherVersionIsNotReportedAsCorrupt(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := newPopulatedRaftDir(t, true)
		path := filepath.Join(dir, storage.SnapshotFile)
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		content = bytes.Replace(content[:len(content)-crc32.Size], []byte(`"cluster_time"`),
			[]byte(`"color":1,"cluster_time"`), 1)
		if err := os.WriteFile(path, binary.BigEndian.AppendUint32(content, checksum(content)), 0o600); err != nil {
			t.Fatal(err)
		}
		checkOpenRejectsVersion(t, dir, 1)
	})
}

// A new leader must not report itself as active until it has applied the previously committed
// entries. Raft does not persist the commit index. Until the leader has applied those entries, it
// therefore reports an applied index that is too low. A lagging follower that compared its own
// progress with that index would become ready too early.
func TestNewLeaderIsNotActiveBeforeInitialization(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		node, err := Open(Config{
			NodeID: 1, Dir: newPopulatedRaftDir(t, false), Settings: settingsWithPlans("basic"),
			OnFatal: func(error) {},
		})
		if err != nil {
			t.Fatal(err)
		}
		defer node.Close()
		eventually(t, "Raft has elected the node", node.server.isLeader)
		if text, err := node.handlePing(t.Context(), 2, []byte("{}")); err != nil ||
			!strings.Contains(string(text), `"active_leader":false`) {
			t.Errorf("the node reports itself as the active leader before Run has initialized it: %s, %v", text, err)
		}
	})
}

// One of three nodes restarts while the other two stay down. The restarted node must be able to
// look up accounts immediately, because status callbacks need the accounts' callback URLs. Once the
// node is ready, a backup of it must contain the accounts.
func TestRestartWithoutQuorumServesDiskState(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		mustCreateAccount(t, c.nodes[1], "a")
		c.waitForSameState()
		for _, n := range []uint16{1, 2, 3} {
			c.stop(n)
		}
		node := c.start(1)
		if owner, _ := node.AccountAndPlan("a"); owner.ID != "a" {
			t.Error("the account is unknown immediately after the restart")
		}
		node.waitUntilReady(t)
		if !strings.Contains(node.backupJSON(t), `"a":`) {
			t.Errorf("the backup does not contain the account:\n%s", node.backupJSON(t))
		}
	})
}
