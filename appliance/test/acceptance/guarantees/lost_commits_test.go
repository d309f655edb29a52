package guarantees

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/raftstate/failover"
)

// alertsNamed returns the firing alerts with the given name.
func alertsNamed(t *testing.T, n *appliancetest.Node, name string) []monitor.Alert {
	t.Helper()
	status, err := n.Admin.Status(t.Context())
	must(t, "read the status", err)
	return slices.DeleteFunc(status.Alerts, func(a monitor.Alert) bool { return a.Name != name })
}

// withNoSilencedAlerts needs a database with pgtest.WithFsync, or database_unsafe always fires.
func withNoSilencedAlerts(c *config.Config) { c.Alerts.Silenced = nil }

// A person texts STOP just before a failover. The STOP survives in either case, but an alert says if
// the failover has lost commits.
func TestFailoverRaisesAlertOnlyIfItLosesCommits(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, isSynchronous := range []bool{true, false} {
		t.Run(fmt.Sprint("synchronous=", isSynchronous), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				pg, f := pgtest.StartPostgres(t, pgtest.WithFsync()), acceptance.NewTenantFixture(t)
				n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), f.Configure, withNoSilencedAlerts)
				ann := f.AddTenant(n, "ann", "sms")
				replyURL := ann.Set("sms", "1").ReplyURL
				standby := pg.StartStandby()
				ann.WaitForStatus(ann.Send("sms", 1)[0], "sent")
				time.Sleep(2 * failover.HeartbeatInterval) // until the verifier knows the first server
				if !isSynchronous {
					pg.DetachStandby(standby)
					pg.ExecSQL("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_replication")
				}

				stoppedAt := time.Now()
				if status := acceptance.PostSMSFrom(n, replyURL, 1, "STOP"); status != 200 {
					t.Fatalf("STOP: got %d, want 200", status)
				}
				time.Sleep(5 * time.Second)
				offer := map[string]any{"channel": "sms", "to": acceptance.PhoneNumber(1), "body": "Sale"}
				ann.WaitForStatus(ann.MustSubmit(offer), "suppressed")
				pg.FailOver(standby)
				time.Sleep(failover.Target + 5*time.Second)

				ann.WaitForStatus(ann.MustSubmit(offer), "suppressed")
				alerts := alertsNamed(t, n, "database_unsafe")
				if isSynchronous {
					if len(alerts) > 0 {
						t.Errorf("got the alerts %+v, want none", alerts)
					}
					return
				}

				// The oldest lost message is the reply STOP itself.
				want := "at least since " + stoppedAt.UTC().Format("2 January 2006, 15:04:05 UTC")
				if len(alerts) != 1 || alerts[0].Severity != "warning" || !strings.Contains(alerts[0].Summary, want) {
					t.Errorf("got the alerts %+v, want a warning with %q", alerts, want)
				}
			})
		})
	}
}
