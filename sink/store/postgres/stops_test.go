package postgres

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
	"forebay/sink/store/embedded"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

func (f *fixture) wantStopPositions(t *testing.T, lists, messages uint64) {
	t.Helper()
	if got, err := f.StopPositions(t.Context()); err != nil || got.Lists != lists || got.Messages != messages {
		t.Errorf("got %+v, %v; want the positions %d and %d", got, err, lists, messages)
	}
}

func setStopPositions(t *testing.T, store sink.Store, lists, messages uint64) {
	t.Helper()
	from, err := store.StopPositions(t.Context())
	mustSucceed(t, errors.Join(err,
		store.AdvanceLists(t.Context(), from.Lists, lists, nil), store.AdvanceMessages(t.Context(), from, messages)))
}

func stopStep(account, phoneNumber string) sink.ListStep {
	return sink.ListStep{Entries: []message.Suppression{{Account: account, Address: phoneNumber, Provider: "sms",
		Scope: message.ScopeSMS, Reason: message.ReasonUnsubscribe, CreatedAt: time.Now()}}}
}

func testAdoptionResetsStopPositions(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	owner := startProcess(t, pg, url, "a")
	owner.waitUntilUp(t)
	setStopPositions(t, owner.Store, 7, 5)
	successor := startProcess(t, pg, url, "b")
	successor.wantForeignClusterRejection(t)
	wantCandidate := func(p simulatedProcess, position uint64, predatesJournal bool) {
		t.Helper()
		c, err := p.InspectCandidate(t.Context(), nil, nil, nil)
		if err != nil || c.StopPosition != position || c.PredatesJournal != predatesJournal {
			t.Errorf("got %+v, %v; want position %d, PredatesJournal %v", c, err, position, predatesJournal)
		}
	}
	wantCandidate(owner, 5, false)
	wantCandidate(successor, 0, false)
	owner.stop()

	mustSucceed(t, successor.Adopt(t.Context()))
	successor.wantStopPositions(t, 0, 0)
	setStopPositions(t, successor.Store, 3, 2)
	successor.wantStopPositions(t, 3, 2)

	successor.exec(t, "DROP TABLE stop_positions")
	wantCandidate(successor, 0, true)
}

func testFailedAdvanceChangesNothing(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	f.exec(t, `CREATE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
		CREATE TRIGGER fail BEFORE INSERT ON claims EXECUTE FUNCTION fail()`)
	steps := []sink.ListStep{stopStep("account", "+491"), {OptIn: new(sinktest.NewOptIn("sms", "+492", ""))}}

	if err := f.AdvanceLists(t.Context(), 0, 7, steps); !errors.Is(err, message.ErrUnavailable) {
		t.Errorf("got %v, want an outage", err)
	}
	if n := f.queryInt(t, `SELECT (SELECT count(*) FROM scoped_suppressions) + (SELECT count(*) FROM stop_positions)
		+ (SELECT count(*) FROM suppression_counts)`); n != 0 {
		t.Errorf("%d rows were written", n)
	}
}

func testRejectedEntryIsLogged(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	f.exec(t, "ALTER TABLE scoped_suppressions ADD CONSTRAINT picky CHECK (address <> '+492')")
	steps := []sink.ListStep{stopStep("a", "+491"), stopStep("b", "+492"), stopStep("c", "+493")}

	mustSucceed(t, f.AdvanceLists(t.Context(), 0, 7, steps))

	f.wantStopPositions(t, 7, 0)
	if n := f.queryInt(t, "SELECT count(*) FROM scoped_suppressions"); n != 2 {
		t.Errorf("got %d entries, want 2", n)
	}
	if log := f.log.String(); !strings.Contains(log, "account=b") || !strings.Contains(log, "picky") ||
		strings.Contains(log, "+492") {
		t.Error("the log must name the account and the constraint, but not the address")
	}
}

// The test's own transaction stands for a writer that has locked the list b, and is about to add the
// entries that the steps and the update add too.
func testListsAreLockedBeforeTheirEntries(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	mustSucceed(t, f.UpdateSuppressions(t.Context(), stopStep("b", "+490").Entries, 0))
	start := sinktest.NewOptIn("sms", "+490", "")
	f.exec(t, "BEGIN; SET LOCAL lock_timeout = 100; SELECT FROM suppression_counts WHERE account = 'b' FOR UPDATE")

	var wg sync.WaitGroup
	errs := make([]error, 3)
	wg.Go(func() {
		errs[0] = f.AdvanceLists(t.Context(), 0, 7,
			[]sink.ListStep{stopStep("c", "+491"), stopStep("c", "+491"), stopStep("b", "+491")})
	})
	wg.Go(func() { errs[1] = f.UpdateSuppressions(t.Context(), stopStep("b", "+492").Entries, 0) })
	wg.Go(func() { errs[2] = f.LiftStop(t.Context(), start) })
	eventually(t, "all three wait", func() error {
		if n := f.queryInt(t, `SELECT count(*) FROM pg_stat_activity
			WHERE datname = current_database() AND wait_event_type = 'Lock'`); n != 3 {
			return fmt.Errorf("%d are waiting", n)
		}
		return nil
	})

	f.exec(t, `SELECT FROM scoped_suppressions FOR UPDATE;
		INSERT INTO suppression_counts VALUES ('c', 0);
		INSERT INTO scoped_suppressions SELECT account, address, 'sms', 'sms', 'manual', now()
			FROM unnest('{b,c}'::text[]) account, unnest('{+491,+492}'::text[]) address;
		ROLLBACK`)
	wg.Wait()
	mustSucceed(t, errors.Join(errs...))
	if n := f.queryInt(t, "SELECT sum(entries) FROM suppression_counts"); n != 3 {
		t.Errorf("the lists count %d entries, want 3", n)
	}
}

func TestImportCopiesStopPositions(t *testing.T) {
	testenv.SkipIfShort(t)
	for name, c := range map[string]struct {
		sourceCluster           string
		earlierRow              string
		wantLists, wantMessages uint64
	}{
		"new database":          {sourceCluster: "cluster", wantLists: 7, wantMessages: 5},
		"database used before":  {"cluster", "('cluster', 9, 2)", 7, 2},
		"other cluster's store": {"other", "('cluster', 9, 2)", 0, 0},
	} {
		t.Run(name, func(t *testing.T) {
			x := newImportFixture(t, 1)
			x.cfg.ClusterID = func() string { return c.sourceCluster }
			x.withSource(t, func(s *embedded.Store) { setStopPositions(t, s, 7, 5) })
			x.cfg.ClusterID = func() string { return "cluster" }

			x.withProcess(t, func(f *fixture) {
				if c.earlierRow != "" {
					f.exec(t, "INSERT INTO stop_positions VALUES "+c.earlierRow)
				}
				mustSucceed(t, f.importStep(t))
				if err := f.AdvanceLists(t.Context(), 0, 99, nil); !errors.Is(err, message.ErrUnavailable) {
					t.Errorf("advance before the lists are copied: got %v, want an outage", err)
				}
			})
			x.withProcess(t, func(f *fixture) {
				f.importUntil(t, stageHistory)
				f.wantStopPositions(t, c.wantLists, c.wantMessages)
				setStopPositions(t, f.Store, 20, 10)
				f.importUntil(t, stageVerified)
				f.wantStopPositions(t, 20, 10)
			})
		})
	}
}

func testSendersAreCompleteUntilAnotherAccountWrites(t *testing.T, pg *pgtest.Postgres) {
	const phone = "+15005550006"
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	write := func(account string, state message.State) {
		r := f.gen.record("text")
		r.Channel, r.To, r.Destination = message.ChannelHTTP, phone, "sms"
		r.Account, r.State = account, state
		f.insert(t, r)
	}
	wantComplete := func(want bool) {
		t.Helper()
		got, err := f.ListSenders(t.Context(), "sms", phone)
		if err != nil || !slices.Equal(got.Accounts, []string{"ann"}) || got.IsComplete != want {
			t.Errorf("got %+v and %v, want ann alone, and IsComplete = %v", got, err, want)
		}
	}

	write("ann", message.State{Status: message.Sent, SentAt: time.Now(), CurrentProvider: "sms"})
	write("ann", message.State{Status: message.Queued})
	wantComplete(true)

	write("eve", message.State{Status: message.Queued})
	wantComplete(false)
}
