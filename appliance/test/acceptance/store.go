package acceptance

import (
	"encoding/json"
	"slices"
	"testing"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
)

// StoreFixture is the store that a test's nodes use. It lets the test read the stored messages
// directly.
type StoreFixture struct {
	PG *pgtest.Postgres // nil if the test uses the embedded store
}

// ForEachStore runs a test in real time, once with the embedded store and once with PostgreSQL.
func ForEachStore(t *testing.T, test func(t *testing.T, w StoreFixture)) {
	t.Run("store=embedded", func(t *testing.T) {
		t.Parallel()
		test(t, StoreFixture{})
	})
	t.Run("store=postgres", func(t *testing.T) {
		t.Parallel()
		test(t, StoreFixture{pgtest.StartPostgres(t)})
	})
}

// ProcessEnv returns env plus the environment variables that make a forebay process use the
// fixture's store.
func (w StoreFixture) ProcessEnv(env ...string) []string {
	if w.PG != nil {
		env = append(env, "FOREBAY_DATABASE_URL="+w.PG.URL(), "FOREBAY_DATABASE_MIN_POOL_SIZE=1",
			"FOREBAY_DATABASE_MAX_POOL_SIZE=8")
	}
	return env
}

// ReadRows returns all stored messages. With the embedded store, the node that uses dir must be
// stopped.
func (w StoreFixture) ReadRows(t *testing.T, dir string) []appliancetest.Row {
	t.Helper()
	if w.PG == nil {
		return appliancetest.ReadEmbeddedStoreRows(t, dir)
	}
	return appliancetest.PostgresRows(t, w.PG.URL())
}

// RunVerifyCommand is like appliancetest.CheckNoMessagesMissing, but runs `forebay verify`.
func RunVerifyCommand(t *testing.T, p *appliancetest.Process) {
	t.Helper()
	out, err := p.Command("verify", "--output", "json").CombinedOutput()
	var result recovery.VerificationResult
	if err == nil {
		err = json.Unmarshal(out, &result)
	}
	if err != nil || result.MissingCount != 0 || result.PendingCount != 0 ||
		result.AcceptedCount != result.StoredCount {
		t.Fatalf("forebay verify: %v\n%s\n%s", err, out, p.LogTail())
	}
}

// SimulateWithEachStore runs a test on virtual time, once with the embedded store and once with
// PostgreSQL.
func SimulateWithEachStore(t *testing.T, test func(t *testing.T, options ...appliancetest.Option)) {
	t.Run("store=embedded", func(t *testing.T) {
		RunOnVirtualTime(t, func(t *testing.T) { test(t, appliancetest.WithEmbeddedStore) })
	})
	t.Run("store=postgres", func(t *testing.T) {
		RunOnVirtualTime(t, func(t *testing.T) {
			test(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
		})
	})
}

// ListPossibleRepeats returns the sorted IDs that `forebay message list --may-repeat` prints. It
// requests small pages, to cover the pagination.
func ListPossibleRepeats(t *testing.T, n *appliancetest.Node) (ids []string) {
	t.Helper()
	type listedMessage struct {
		ID string `json:"id"`
	}
	for page := (httpapi.Page[listedMessage]{HasMore: true}); page.HasMore; {
		var err error
		page, err = admin.Call[httpapi.Page[listedMessage]](t.Context(), n.Admin.Client,
			"GET /messages/may-repeat?limit=2&cursor="+page.NextCursor, nil)
		must(t, "list the messages that may repeat", err)
		for _, m := range page.Data {
			ids = append(ids, m.ID)
		}
	}
	slices.Sort(ids)
	return ids
}

// RejectInserts makes the database fail every insert into messages with the given SQLSTATE.
func RejectInserts(pg *pgtest.Postgres, code string) {
	pg.ExecSQL(`CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS
		$$ BEGIN RAISE 'could not extend file: No space left on device' USING ERRCODE = '` + code + `'; END $$`)
	pg.ExecSQL("CREATE TRIGGER refuse BEFORE INSERT ON messages FOR EACH ROW EXECUTE FUNCTION refuse()")
}

// AdoptDatabase makes n take over a database that belongs to another cluster.
func AdoptDatabase(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	AwaitProblem(t, n, "POST /database/adopt", problem.ConfirmationRequired, "another cluster")
	must(t, "adopt the database", n.Admin.TakeDatabaseOwnership(t.Context()))
}

// SimulateWithEachStoreFixture runs a test on virtual time, once with the embedded store and once
// with PostgreSQL. In the PostgreSQL run, the StoreFixture gives the test access to the server.
func SimulateWithEachStoreFixture(
	t *testing.T, test func(t *testing.T, w StoreFixture, options ...appliancetest.Option),
) {
	t.Run("store=embedded", func(t *testing.T) {
		RunOnVirtualTime(t, func(t *testing.T) { test(t, StoreFixture{}, appliancetest.WithEmbeddedStore) })
	})
	t.Run("store=postgres", func(t *testing.T) {
		RunOnVirtualTime(t, func(t *testing.T) {
			pg := pgtest.StartPostgres(t)
			test(t, StoreFixture{pg}, appliancetest.WithPostgres(pg.URL()))
		})
	})
}
