package raftstate

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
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

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/storage"
	"forebay/wal/disk"
	"forebay/wal/message"
)

func TestRestartKeepsAll(t *testing.T) {
	t.Parallel()
	for name, snapshots := range map[string]int{"log alone": 0, "snapshot": 1, "snapshots and log": 2} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				dir := t.TempDir()
				w := open(t, dir).wait(t)
				texts := w.populate(t, 5)
				for n := range snapshots {
					if err := w.Snapshot(t.Context()); err != nil {
						t.Fatalf("snapshot: %v", err)
					}
					if _, err := w.CreateAccount(t.Context(),
						newAccount{ID: fmt.Sprintf("later-%d", n), Tier: "premium"}); err != nil {
						t.Fatal(err)
					}
				}
				// A start sets the settings anew, and so goes on with the time.
				moment := regexp.MustCompile(`"(index|stamp|now)":\d+`)
				before := moment.ReplaceAllString(w.dump(t), "")
				w.stop()

				again := open(t, dir).wait(t)
				if diff := gocmp.Diff(before, moment.ReplaceAllString(again.dump(t), "")); diff != "" {
					t.Errorf("state after restart (-before +after):\n%s", diff)
				}
				for i, text := range texts {
					if p, err := again.Authenticate(text, noName); err != nil || p.Account != fmt.Sprintf("acct-%d", i) {
						t.Errorf("key %d after restart: got %+v, %v", i, p, err)
					}
				}
			})
		})
	}
}

func TestConfiguredPlansCountAtAStart(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		w := open(t, dir).wait(t)
		w.populate(t, 1)
		w.stop()

		w = open(t, dir, func(c *Config) { c.Settings = settings("enterprise") }).wait(t)
		names := slices.Sorted(maps.Keys(w.Plans.All()))
		if diff := gocmp.Diff([]string{"basic", "enterprise"}, names); diff != "" {
			t.Errorf("plans after a changed configuration (-want +got):\n%s", diff)
		}
	})
}

func TestDumpAndRestore(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		w := open(t, t.TempDir()).wait(t)
		texts := w.populate(t, 3)
		dump := w.dump(t)
		dir := filepath.Join(t.TempDir(), "raft")
		if err := RestoreBackup(1, dir, "", strings.NewReader(dump[:len(dump)-5])); err == nil {
			t.Error("a dump that is cut short was restored")
		}
		if _, err := os.Stat(dir); err == nil {
			t.Error("a dump that was refused left a directory")
		}
		if err := RestoreBackup(1, dir, "", strings.NewReader(dump)); err != nil {
			t.Fatal(err)
		}
		for range 2 {
			again := open(t, dir).wait(t)
			if _, err := again.Authenticate(texts[2], noName); err != nil {
				t.Errorf("a restored key: %v", err)
			}
			if got, want := again.ClusterID(), w.ClusterID(); got != want || got == "" {
				t.Errorf("the accounts are those of %q, want %q", got, want)
			}
			if got, want := again.SigningSecret(), w.SigningSecret(); got != want || len(got) < 26 || strings.Contains(w.logged()+again.logged(), got) {
				t.Errorf("links are signed with %q, want %q, which is logged nowhere", got, want)
			}
			again.stop()
		}

		// What was revoked or deleted since then stays so.
		keys, err := w.Keys("acct-1")
		if err == nil {
			_, err = w.RevokeKey(t.Context(), account.RevokeKey{ID: keys[0].ID})
		}
		if err == nil {
			err = w.DeleteAccount(t.Context(), account.DeleteAccount{ID: "acct-2"})
		}
		if err != nil {
			t.Fatal(err)
		}
		w.stop()
		dir = filepath.Join(t.TempDir(), "raft")
		if err := RestoreBackup(1, dir, w.cfg.Dir, strings.NewReader(dump)); err != nil {
			t.Fatal(err)
		}
		again := open(t, dir).wait(t)
		for i, want := range []error{nil, message.ErrUnknownAPIKey, message.ErrUnknownAPIKey} {
			if _, err := again.Authenticate(texts[i], noName); !errors.Is(err, want) {
				t.Errorf("key %d: got %v, want %v", i, err, want)
			}
		}
	})
}

// TestACommandOfANewerVersion is not proposed while a member does not know it. An older program does not
// take it into its log, and does not start on a log that has it.
func TestACommandOfANewerVersion(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		leader := c.nodes[c.leader()]
		if err := leader.checkVersionSupported(maxCommandVersion); err != nil {
			t.Errorf("one that all know: %v", err)
		}
		if err := leader.checkVersionSupported(maxCommandVersion + 1); err == nil || !strings.Contains(err.Error(), "upgrade that node first") {
			t.Errorf("one that others do not know: %v", err)
		}
		node := c.follower()
		w := c.nodes[node]
		newer := &raft.Log{Index: w.raft.LastIndex() + 1, Term: 1, Type: raft.LogCommand,
			Data: reversion(newCommand("later", nil).encode(), maxCommandVersion+1)}
		if err := w.watchdog.StoreLogs([]*raft.Log{newer}); err == nil ||
			!strings.Contains(err.Error(), "this program knows 4: another version of forebay wrote it") {
			t.Errorf("store it: %v", err)
		}
		c.stop(node)
		log, err := raftboltdb.NewBoltStore(filepath.Join(c.dirs[node], storage.LogFile))
		if err == nil {
			newer.Index, _ = log.LastIndex()
			err = errors.Join(log.StoreLog(newer), log.Close())
		}
		if err != nil {
			t.Fatal(err)
		}
		wantVersion(t, c.dirs[node], node)
	})
}

// wantVersion wants a start to say that another version wrote the state. It is whole: nobody must be told to replace it.
func wantVersion(t *testing.T, dir string, node uint16) {
	t.Helper()
	err := reopen(dir, node)
	if !errors.Is(err, storage.ErrVersion) && !strings.Contains(fmt.Sprint(err), "install that again") ||
		errors.As(err, new(*storage.CorruptError)) || strings.Contains(fmt.Sprint(err), "forebay restore") {
		t.Errorf("got %v, want storage.ErrVersion and no damage", err)
	}
}

// TestASnapshotOfAnotherVersion is whole, too.
func TestASnapshotOfAnotherVersion(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := closedDir(t, true)
		path := filepath.Join(dir, storage.SnapshotFile)
		var content map[string]any
		if err := disk.ReadChecksummedJSON(path, &content); err != nil {
			t.Fatal(err)
		}
		text, err := base64.StdEncoding.DecodeString(content["state"].(string))
		if err != nil {
			t.Fatal(err)
		}
		content["state"] = bytes.Replace(text, []byte(`"cluster_time"`), []byte(`"colour":1,"cluster_time"`), 1)
		if err := disk.WriteChecksummedJSON(path, content); err != nil {
			t.Fatal(err)
		}
		wantVersion(t, dir, 1)
	})
}

// TestANewLeaderDoesNotSayWhoHasCaughtUp before it has applied what was committed before:
// raft does not keep how far that goes, and a node that is behind would be ready at once.
func TestANewLeaderDoesNotSayWhoHasCaughtUp(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		g, err := Open(Config{NodeID: 1, Dir: closedDir(t, false), Settings: settings("basic"), Fatal: func(error) {}})
		if err != nil {
			t.Fatal(err)
		}
		defer g.Close()
		eventually(t, "raft leads", g.server.isLeader)
		if text, err := g.handlePing(t.Context(), 2, []byte("{}")); err != nil || !strings.Contains(string(text), `"caught_up":false`) {
			t.Errorf("it says that it leads, and has not taken the lead: Run does: %s, %v", text, err)
		}
	})
}

// TestAloneAfterARestart: one of three nodes starts while the others are away. It knows at once where
// callbacks go, and what it writes into a backup once it serves is all that it serves by.
func TestAloneAfterARestart(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		c := newCluster(t, 3).startAll(1, 2, 3)
		create(t, c.nodes[1], "a")
		c.agree()
		for _, n := range []uint16{1, 2, 3} {
			c.stop(n)
		}
		w := c.start(1)
		if owner, _ := w.AccountAndPlan("a"); owner.ID != "a" {
			t.Error("it does not know the account at its start")
		}
		w.wait(t)
		if !strings.Contains(w.dump(t), `"a":`) {
			t.Errorf("a backup lacks the account:\n%s", w.dump(t))
		}
	})
}
