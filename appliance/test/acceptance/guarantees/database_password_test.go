package guarantees

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
	"forebay/raftstate/fence"
)

// setDatabasePassword makes the server ask role for the given password, and ends role's sessions.
func setDatabasePassword(t *testing.T, pg *pgtest.Postgres, role, password string) {
	rules := fmt.Appendf(nil, "local all %s scram-sha-256\nlocal all all trust\n", role)
	must(t, "write pg_hba.conf", os.WriteFile(filepath.Join(pg.Dir(), "data", "pg_hba.conf"), rules, 0o600))
	pg.ExecSQL("SELECT pg_reload_conf()")
	pg.ExecSQL(fmt.Sprintf("ALTER ROLE %s PASSWORD '%s'", role, password))
	pg.ExecSQL("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1", role)
}

// The node starts with a wrong password, which is then corrected, and later rotated.
func TestRotatedDatabasePasswordNeedsNoRestart(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, urlFile := pgtest.StartPostgres(t), filepath.Join(t.TempDir(), "database_url")
		writeURL := func(password string) {
			must(t, "write the database URL", os.WriteFile(urlFile, []byte(pg.URL()+"&password="+password+"\n"), 0o600))
		}
		setDatabasePassword(t, pg, "forebay", "first")
		writeURL("mistyped")
		f := appliancetest.NewConfigFile(t,
			fmt.Sprintf("database: {url_file: %q, min_pool_size: 1, max_pool_size: 4}\n", urlFile))
		n := appliancetest.StartFromFile(t, f, nil)
		isUp := func(up bool) func() bool {
			return func() bool {
				status, err := n.Admin.Status(t.Context())
				return err == nil && status.Store.Up == up
			}
		}
		for _, password := range []string{"first", "second"} {
			setDatabasePassword(t, pg, "forebay", password)
			appliancetest.Eventually(t, failover.Target, "the database is down", isUp(false))
			id := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
			writeURL(password)
			n.ReloadConfig() // nodes on virtual time do not watch files
			appliancetest.Eventually(t, failover.Target, "the database is up", isUp(true))
			n.WaitForStatus(id, "stored")
			if drift := n.RunningConfig().KeysDifferingFromFiles; len(drift) > 0 {
				t.Errorf("got drift %q, want none", drift)
			}
		}
	})
}

func TestOutboxUsesRotatedDatabasePassword(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.PG.ExecSQL("CREATE ROLE poller LOGIN IN ROLE forebay")
		setDatabasePassword(t, a.PG, "poller", "first")
		var url atomic.Value
		a.DatabaseURL = a.PG.URL() + "&user=poller&password=first"
		url.Store(a.DatabaseURL)
		a.RereadDatabaseURL = func() string { return url.Load().(string) }
		a.RunPoller(a.Node.URL)
		time.Sleep(1234 * time.Millisecond) // between two polls

		url.Store(a.PG.URL() + "&user=poller&password=second")
		setDatabasePassword(t, a.PG, "poller", "second")
		a.InsertMessages("", "after the rotation-", 1)
		a.AwaitNoRows("true")
	})
}

// The node has the schema that the manual advises, and alternates between two roles. At first, the
// operator forgets the manual's statement for the second role.
func TestRotationBetweenTwoDatabaseRolesKeepsData(t *testing.T) {
	testenv.SkipIfShort(t)
	manual := acceptance.ReadManualPages(t, "deployment.md")
	statement := func(prefix string) string {
		match := regexp.MustCompile("`(" + prefix + " [^`]+)`").FindStringSubmatch(manual)
		if match == nil {
			t.Fatalf("the manual has no statement %s", prefix)
		}
		return match[1]
	}
	createSchema, createRole, alterRole := statement("CREATE SCHEMA"), statement("CREATE ROLE"), statement("ALTER ROLE")

	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg, urlFile := pgtest.StartPostgres(t), filepath.Join(t.TempDir(), "database_url")
		// The virtual clock's search path lacks "$user", with which PostgreSQL's default begins.
		pg.ExecSQL(`ALTER DATABASE forebay SET search_path = "$user", public, virtual, pg_catalog`)
		pg.ExecSQL(createSchema)
		pg.ExecSQL(createRole)
		must(t, "write the database URL", os.WriteFile(urlFile, []byte(pg.URL()), 0o600))
		n := appliancetest.StartFromFile(t, appliancetest.NewConfigFile(t,
			fmt.Sprintf("database: {url_file: %q, min_pool_size: 1, max_pool_size: 4}\n", urlFile)), nil)
		rotate := func(from, to string) {
			must(t, "write the database URL", os.WriteFile(urlFile, []byte(pg.URL()+"&user="+to), 0o600))
			n.ReloadConfig() // nodes on virtual time do not watch files
			pg.ExecSQL("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = $1", from)
		}
		var ids []string
		checkOldAndNewMessages := func() {
			ids = append(ids, n.MustSubmit(map[string]any{"channel": "archive", "body": "b"}))
			appliancetest.WaitUntilDrained(t, n.Admin)
			for _, id := range ids {
				n.WaitForStatus(id, "stored")
			}
		}
		checkOldAndNewMessages()
		time.Sleep(fence.MaxFailoverLag + failover.Target) // until then, an empty database may take over

		rotate("forebay", "forebay_clone")
		appliancetest.Eventually(t, time.Minute, "an alert names the schema and the remedy", func() bool {
			status, err := n.Admin.Status(t.Context())
			must(t, "read the status", err)
			alerts := fmt.Sprint(status.Alerts)
			return strings.Contains(alerts, "looked in schema public as role forebay_clone") &&
				strings.Contains(alerts, "SET role")
		})
		pg.ExecSQL(alterRole)
		checkOldAndNewMessages()

		rotate("forebay_clone", "forebay")
		checkOldAndNewMessages()
		rotate("forebay", "forebay_clone")
		checkOldAndNewMessages()
	})
}
