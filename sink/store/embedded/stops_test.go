package embedded

import (
	"bytes"
	"errors"
	"fmt"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/dgraph-io/badger/v4"

	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func (f *fixture) wantStopPositions(lists, messages uint64) {
	f.t.Helper()
	got, err := f.StopPositions(f.t.Context())
	if want := (sink.StopPositions{Lists: lists, Messages: messages}); err != nil || got != want {
		f.t.Errorf("got %+v, %v; want %+v", got, err, want)
	}
}

func stopStep(account, phoneNumber string) sink.ListStep {
	return sink.ListStep{Entries: []message.Suppression{{Account: account, Address: phoneNumber, Provider: "sms",
		Scope: message.ScopeSMS, Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}}}
}

func TestStopPositionsBelongToOneCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		clusterID := "first"
		f := newFixture(t, func(c *Config) { c.ClusterID = func() string { return clusterID } })
		writeStopPositions(f)
		f.reopen()
		f.wantStopPositions(7, 5)

		clusterID = "second"
		f.wantStopPositions(0, 0)
		if err := f.AdvanceLists(t.Context(), 0, 2, nil); err != nil {
			t.Fatal(err)
		}
		f.wantStopPositions(2, 0)
	})
}

func TestRestoreSetsStopPositionsBackAndSalvageResetsThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		writeStopPositions(f)
		var backup bytes.Buffer
		restored, salvaged := filepath.Join(t.TempDir(), "store"), filepath.Join(t.TempDir(), "store")
		err := errors.Join(f.Backup(t.Context(), &backup), f.AdvanceLists(t.Context(), 7, 9, nil),
			Restore(&backup, restored), Salvage(t.Context(), f.copyDirSimulatingCrash(), salvaged))
		if err != nil {
			t.Fatal(err)
		}

		f.cfg.Dir = restored
		f.reopen()
		f.wantStopPositions(7, 5)
		f.cfg.Dir = salvaged
		f.reopen()
		f.wantStopPositions(0, 0)
	})
}

func TestStopPositionsWaitForFinalizedUpgrade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, func(c *Config) {
			c.Format = compat.NewTracker(compat.Range{Oldest: compat.V4, Newest: compat.V5})
		})
		for _, err := range []error{
			f.AdvanceLists(t.Context(), 0, 1, nil), f.AdvanceMessages(t.Context(), sink.StopPositions{}, 1),
		} {
			if !errors.Is(err, compat.ErrNotFinalized) {
				t.Errorf("got %v, want %v", err, compat.ErrNotFinalized)
			}
		}
		f.wantStopPositions(0, 0)
	})
}

func TestAdvanceListsIsOneDurableTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		commits := 0
		f := newFixture(t, func(c *Config) {
			c.MemTableSize, c.OnCommit = 8<<20, func(uint64) { commits++ }
		})
		var steps []sink.ListStep
		for i := range 2000 {
			steps = append(steps, stopStep("account", fmt.Sprintf("+49151%08d", i)))
		}
		steps = append(steps, sink.ListStep{OptIn: new(sinktest.NewOptIn("sms", "+4915100000000", ""))})
		if err := f.AdvanceLists(t.Context(), 0, 7, steps); err != nil || commits != 1 {
			t.Fatalf("got %d commits, %v; want 1", commits, err)
		}

		f.cfg.Dir = f.copyDirSimulatingCrash()
		f.reopen()
		f.wantStopPositions(7, 0)
		if list, err := f.ListSuppressions(t.Context(), "account", "", 5000); len(list) != 1999 {
			t.Errorf("got %d entries, %v; want 1999", len(list), err)
		}
	})
}

func TestStartOfManyAccountsDoesNotBlockTheLists(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		var steps []sink.ListStep
		for i := range 2000 {
			steps = append(steps, stopStep(fmt.Sprint("account", i), "+491"))
		}
		start := []sink.ListStep{{OptIn: new(sinktest.NewOptIn("sms", "+491", ""))}}
		err := errors.Join(f.AdvanceLists(t.Context(), 0, 1, steps), f.AdvanceLists(t.Context(), 1, 2, start))
		if err != nil {
			t.Fatal(err)
		}

		f.wantStopPositions(2, 0)
		for _, step := range steps {
			if list, err := f.ListSuppressions(t.Context(), step.Account(), "", 1); err != nil || len(list) > 0 {
				t.Fatalf("got %v, %v; want no entry", list, err)
			}
		}
	})
}

func TestCorruptValuesDoNotBlockTheLists(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		writeStopPositions(f)
		f.updateBadgerDirectly(func(txn *badger.Txn) error {
			return errors.Join(txn.Set(listsPositionKey, []byte("corrupt")),
				txn.Set(suppressionKey("account", ""), []byte("corrupt")))
		})
		f.wantStopPositions(0, 5)
		if n, err := f.CountSuppressions(t.Context(), "account"); err != nil || n != 0 {
			t.Errorf("got a count of %d, %v; want 0", n, err)
		}

		if err := f.AdvanceLists(t.Context(), 0, 9, []sink.ListStep{stopStep("account", "+491")}); err != nil {
			t.Fatal(err)
		}
		f.wantStopPositions(9, 5)
		if list, err := f.ListSuppressions(t.Context(), "account", "", 10); len(list) != 1 {
			t.Errorf("got %v, %v; want 1 entry", list, err)
		}
	})
}
