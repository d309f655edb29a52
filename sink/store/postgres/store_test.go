package postgres

import (
	"context"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// startSharedServer starts a PostgreSQL server for a group of tests. Each test gets its own database.
func startSharedServer(t *testing.T) *pgtest.Postgres {
	// Turn autovacuum off. It runs on the real clock, so it would take locks at unpredictable
	// points in the tests.
	return pgtest.StartPostgres(t, pgtest.WithSetting("autovacuum", "off"))
}

// TestStoreConformance runs the suites that both stores must pass.
func TestStoreConformance(t *testing.T) {
	pg := startSharedServer(t)
	t.Run("suite", func(t *testing.T) { testStoreSuite(t, pg) })
	t.Run("queue", func(t *testing.T) { testQueueSuite(t, pg) })
	t.Run("fairness", func(t *testing.T) { testFairnessSuite(t, pg) })
	t.Run("retention suite", func(t *testing.T) { testRetentionSuite(t, pg) })
}

// TestStoreScenarios covers what is specific to PostgreSQL, such as locks, partitions and migrations.
func TestStoreScenarios(t *testing.T) {
	testenv.SkipIfShort(t)
	pg := startSharedServer(t)
	for _, c := range []struct {
		name string
		test func(*testing.T, *pgtest.Postgres)
	}{
		{"queue takeover", testFrozenNodeQueueIsTakenOver},
		{"former owner keeps the status", testFormerOwnerCannotQueueOrMarkMessage},
		{"repeated outcome keeps the retry", testRepeatedOutcomeKeepsRetry},
		{"lost queue does not return at once", testLostQueueDoesNotReturnAtOnce},
		{"late requeue keeps the attempts", testLateRequeueKeepsNewerAttempt},
		{"due message after takeover", testDueMessageIsCheckedAfterTakeover},
		{"due message cannot be checked", testDueMessageWaitsUntilItCanBeChecked},
		{"batches are shared among accounts", testBatchesAreSharedAmongAccounts},
		{"most searches by time skip the past", testMostSearchesByTimeSkipThePast},
		{"search by time finds the past after takeover", testSearchByTimeFindsThePastAfterTakeover},
		{"slow search from the head is rare", testSlowSearchFromTheHeadIsRare},
		{"slow search by group takes half of the time", testSlowSearchByGroupTakesHalfOfTheTime},
		{"promotion does not deadlock with expiry", testPromotionDoesNotDeadlockWithExpiry},
		{"outcomes do not deadlock with reports", testOutcomesDoNotDeadlockWithReports},
		{"lists are locked before their entries", testListsAreLockedBeforeTheirEntries},
		{"failed advance changes nothing", testFailedAdvanceChangesNothing},
		{"senders are complete until another account writes", testSendersAreCompleteUntilAnotherAccountWrites},
		{"rejected entry is logged", testRejectedEntryIsLogged},
		{"adoption resets stop positions", testAdoptionResetsStopPositions},
		{"frozen node loses its locks", testFrozenNodeLosesItsLocks},
		{"released queue", testReleasedQueueIsTakenOverAtNextCheck},
		{"restart reclaims queue", testRestartReclaimsQueue},
		{"insert during takeover", testInsertDuringTakeover},
		{"queue lost repeatedly", testInsertFailsWhileNodeKeepsLosingQueueOwnership},
		{"store without queue", testStoreWithoutNodeIDCreatesNoDeliveryQueue},
		{"large batch of outcomes", testLargeBatchOfOutcomes},
		{"read loads no more than the byte limit", testReadLoadsNoMessagesBeyondByteLimit},
		{"lost commit responses", testLostCommitResponses},
		{"pending delivery blocks retention", testPendingDeliveryBlocksRetention},
		{"look up idempotency keys", testLookupIdempotencyKeys},
		{"concurrent lookups share queries", testConcurrentLookupsShareQueries},
		{"callback after queue loss", testCallbackGoesToNewQueueAfterTakeover},
		{"quarantined message gets callback", testQuarantinedMessageGetsCallback},
		{"concurrent migration", testConcurrentMigration},
		{"upgrade expands and contracts", testUpgradeExpandsAndContracts},
		{"next release applies contract migration", testNextReleaseAppliesContractMigration},
		{"only the owner migrates", testOnlyOwnerMigrates},
		{"restored database is migrated", testRestoredDatabaseIsMigrated},
		{"incompatible database stops Run", testRunFailsOnIncompatibleDatabase},
		{"metrics", testMetricsCoverQueriesAndPool},
		{"server ID is set when up", testServerIDIsSetWhenUp},
		{"rejected rows are quarantined", testRejectedRowsAreQuarantined},
		{"rejected outcome loses provider text", testOutcomeIsStoredWithoutTextThatDatabaseRejects},
		{"bad rows are quarantined", testBadRowsAreQuarantined},
		{"unstorable rows are rejected", testUnstorableRowsAreRejected},
		{"rejected account does not block others", testRejectedAccountDoesNotBlockOthers},
		{"invalid text is sanitized", testInvalidTextIsSanitized},
		{"locked table", testInsertIntoLockedTableTimesOut},
		{"flood leaves connections for delivery", testFloodLeavesConnectionsForDelivery},
		{"partitions on demand", testInsertCreatesMissingPartitions},
		{"retention", testOnlyFullyExpiredPartitionsAreDropped},
		{"sweep is bounded", testSweepOfPinnedPartitionIsBounded},
		{"sweep keeps unseen rows", testSweepKeepsRowsThatItHasNotSeen},
		{"no write waits during a dump", testMaintenanceDoesNotBlockWritesDuringDump},
		{"load does not postpone a drop", testSteadyLoadDoesNotPostponeDrop},
		{"content expires before row", testExpiredContentIsErasedButRowIsKept},
		{"event content outlives deliveries", testEventContentIsRetainedUntilLastDeliveryEnds},
		{"dropped messages are not missing", testDroppedMessagesAreNotReportedAsMissing},
		{"retention uses earlier clock", testRetentionUsesEarlierOfNodeAndDatabaseClocks},
		{"heartbeat publishes attempt timeout", testHeartbeatPublishesAttemptTimeout},
		{"expired claims are deleted", testExpiredIdempotencyClaimsAreDeleted},
		{"retention scans resume", testRetentionScansResume},
		{"old removals leave the access journal", testOldRemovalsLeaveAccessJournal},
		{"usage roll-up", testUsageRollUp},
		{"database belongs to one cluster", testDatabaseBelongsToOneCluster},
		{"commits are durable", testSynchronousCommitOffIsOverridden},
		{"insert waits for synchronous standby", testInsertWaitsForSynchronousStandby},
		{"recreated database is migrated", testRecreatedDatabaseIsMigrated},
	} {
		t.Run(c.name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) { c.test(t, pg.ShareWithSimulation(t)) })
		})
	}
}

// TestInsertStatementCountIsIndependentOfBatchSize checks that inserting 1,000 messages takes as
// many statements as inserting one, with and without idempotency keys.
func TestInsertStatementCountIsIndependentOfBatchSize(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var statements statementCounter
		f := newFixture(t, nil)
		c, err := f.cfg.poolConfig()
		if err != nil {
			t.Fatal(err)
		}
		c.ConnConfig.Tracer = &statements
		pool, err := pgxpool.NewWithConfig(t.Context(), c)
		if err != nil {
			t.Fatal(err)
		}
		f.pool.Swap(pool).Close()
		for i, count := range []int{1, 1000} {
			statementsBefore := statements.Load()
			batch := f.gen.records(count)
			f.insert(t, batch...)
			batch = f.gen.records(count)
			for i := range batch {
				batch[i].IdempotencyKey = batch[i].ID.String()
			}
			f.insert(t, batch...)
			if n := statements.Load() - statementsBefore; n != 3 {
				t.Errorf("round %d: %d statements for two batches of %d messages, "+
					"want one COPY per batch and one statement for the keys", i+1, n, count)
			}
		}
		f.wantAllStoredOnce(t)
	})
}

// statementCounter is a pgx tracer that counts the statements that write messages and idempotency
// keys.
type statementCounter struct{ atomic.Int64 }

func (n *statementCounter) TraceQueryStart(
	ctx context.Context, _ *pgx.Conn, q pgx.TraceQueryStartData,
) context.Context {
	if strings.HasPrefix(q.SQL, "/* insert */") || strings.HasPrefix(q.SQL, "/* claim_keys */") {
		n.Add(1)
	}
	return ctx
}
func (n *statementCounter) TraceQueryEnd(context.Context, *pgx.Conn, pgx.TraceQueryEndData) {}
func (n *statementCounter) TraceCopyFromStart(
	ctx context.Context, _ *pgx.Conn, _ pgx.TraceCopyFromStartData,
) context.Context {
	n.Add(1)
	return ctx
}
func (n *statementCounter) TraceCopyFromEnd(context.Context, *pgx.Conn, pgx.TraceCopyFromEndData) {}

// testStoreSuite runs the conformance suite for sink.Store.
func testStoreSuite(t *testing.T, pg *pgtest.Postgres) {
	sinktest.RunStoreSuite(t, func(t *testing.T, hooks sink.StoreHooks) sinktest.QueueStore {
		s := newStore(t, pg.ShareWithSimulation(t).NewDatabase(), &logBuffer{}, func(c *Config) {
			c.Node, c.IdempotencyTTL, c.Hooks, c.Format = 7, time.Minute, hooks, sinktest.NewestFormat()
		})
		s.searchTimeout = -1 // A negative timeout makes every search time out after its first step.
		return s
	}, sinktest.WithIdempotencyTTL(time.Minute),
		sinktest.WithUnstorableRecord(func(r *message.Record) { r.ClientRef = incompressibleText(8000) }))
}

// incompressibleText returns n random characters. With a large n, the text is too long for an index
// entry.
func incompressibleText(n int) string {
	text := make([]byte, n)
	for i := range text {
		text[i] = byte('!' + rand.N('~'-'!'))
	}
	return string(text)
}

// testRecreatedDatabaseIsMigrated checks that a running store sets up its tables again after the
// database is dropped and recreated.
func testRecreatedDatabaseIsMigrated(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, func(c *Config) { c.Node = 7 })
	f.insert(t, f.gen.webhookRecords(1)...)
	config, err := pgx.ParseConfig(f.url)
	if err != nil {
		t.Fatal(err)
	}
	pg.ExecSQL("DROP DATABASE " + config.Database + " WITH (FORCE)")
	// CREATE DATABASE takes an unpredictable amount of real time. That is harmless in this
	// virtual-time test, because the test does not depend on the statement's duration.
	pg.ExecSQL("CREATE DATABASE " + config.Database + " TEMPLATE template0 OWNER " + config.User)
	laterBatch := f.gen.webhookRecords(1)
	eventually(t, "the store accepts messages again", func() error {
		_, err := f.Insert(t.Context(), laterBatch)
		return err
	})
	if _, err := f.Get(t.Context(), "", laterBatch[0].ID); err != nil {
		t.Error(err)
	}
}

// testSynchronousCommitOffIsOverridden checks that transactions change synchronous_commit from
// "off" to "local", because with "off" a crash could lose commits. Any other value of
// synchronous_commit must be left unchanged.
func testSynchronousCommitOffIsOverridden(t *testing.T, pg *pgtest.Postgres) {
	url := pg.NewDatabase()
	for setting, want := range map[string]string{
		"off": "local", "local": "local", "on": "on", "remote_apply": "remote_apply",
	} {
		f := newUnstartedFixture(t, pg, url+"&synchronous_commit="+setting, nil)
		sinktest.StartStore(t, f.Store)
		var got string
		if err := f.queryRowInTx(t.Context(), "show", "SELECT current_setting('synchronous_commit')", nil,
			&got); err != nil || got != want {
			t.Errorf("with synchronous_commit = %s, transactions use %s, error %v, want %s", setting, got, err, want)
		}
	}
}

// testInsertWaitsForSynchronousStandby checks that a message counts as stored only once the
// configured synchronous standby has it. Otherwise Forebay's WAL would discard the message too
// early, and a database failover would lose the message.
func testInsertWaitsForSynchronousStandby(t *testing.T, pg *pgtest.Postgres) {
	f := newFixtureOnServer(t, pg, nil)
	setStandbyNames := func(standbyNames string) {
		pg.ExecSQL("ALTER SYSTEM SET synchronous_standby_names = '" + standbyNames + "'")
		reloadConfig(pg)
	}
	// The function insert cancels its context as soon as the commit is waiting for the standby. It
	// cannot use a timeout instead, because the virtual clock does not advance during that wait.
	insert := func(batch []message.Record) error {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		result := make(chan error, 1)
		go func() {
			_, err := f.Insert(ctx, batch)
			result <- err
		}()
		for len(result) == 0 {
			if f.queryInt(t, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'") > 0 {
				cancel()
				break
			}
		}
		return <-result
	}
	defer setStandbyNames("")
	setStandbyNames("gone")
	batch := f.gen.records(3)
	for insert(batch) == nil { // repeat until the new setting takes effect and commits wait for the standby
		if f.gen.seq > 3000 {
			t.Fatal("messages count as stored without the standby")
		}
		batch = f.gen.records(3)
	}
	if n := f.queryInt(t, "SELECT count(*) FROM messages WHERE id = '"+batch[0].ID.String()+"'"); n != 1 {
		t.Fatalf("%d rows on the primary, want 1", n)
	}
	if err := insert(batch); err == nil {
		t.Error("a reinserted message counts as stored although only the primary has it")
	}
	setStandbyNames("")
	f.insert(t, batch...)
}
