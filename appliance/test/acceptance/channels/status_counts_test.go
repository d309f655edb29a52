package channels

import (
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
)

func fetchStatus(t *testing.T, n *appliancetest.Node) monitor.Status {
	t.Helper()
	s, err := n.Admin.Status(t.Context())
	must(t, "get the status", err)
	return s
}

func TestEveryNodeCountsAnAccountsMessagesOfTheLastMinute(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		check := func(when string, node uint16, want int64, wantPartial bool) {
			t.Helper()
			limiter, busiest := fetchStatus(t, c.Nodes[node]).Limiter, int64(0)
			for _, account := range limiter.TopAccounts {
				busiest += account.MessagesInWindow
			}
			usage := fetchAccountActivity(t, c.Nodes[node], "").Data[0].Usage
			if busiest != want || usage.RateUsed != want ||
				limiter.AreTopAccountsPartial != wantPartial || usage.IsRatePartial != wantPartial {
				t.Errorf("%s, node %d: got %+v and %+v, want %d, partial: %v",
					when, node, limiter, usage, want, wantPartial)
			}
		}

		time.Sleep(time.Minute)
		for i := range uint16(95) {
			c.Nodes[2+i%2].MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		}
		time.Sleep(3 * time.Second)
		for node := range c.Nodes {
			check("after 3 s", node, 95, false)
		}
		if quota := fetchAccountActivity(t, c.Nodes[1], "").Data[0].Usage.Quotas[0]; !quota.IsPartial {
			t.Errorf("got %+v, although other nodes have yet to report their usage", quota)
		}
		time.Sleep(50 * time.Second)
		check("after 53 s", 1, 95, false)
		time.Sleep(10 * time.Second)
		check("after 63 s", 1, 0, false)

		c.Nodes[2].MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		c.Stop(3)
		time.Sleep(15 * time.Second)
		check("without node 3", 1, 1, true)
		c.Start(3)
		time.Sleep(3 * time.Second)
		check("after the restart", 1, 1, true)
		time.Sleep(time.Minute)
		check("a minute later", 1, 0, false)
		if hour := fetchDeliveries(t, c.Nodes[1]).Hour; !slices.Contains(hour.UncountedNodes, 3) {
			t.Errorf("got %+v, want an hour that lacks node 3", hour)
		}
	})
}

// Too few messages fail for an alert, and another node than the failing one gets the success.
func TestEveryNodeShowsAFailingProviderUntilAMessageArrives(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1).WithProbability(1, fakes.WhatsAppErrorFault(500, 131000, 0))
		provider := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		c := appliancetest.StartCluster(t, 3, acceptance.WithWhatsApp(t, provider),
			acceptance.WithoutBreakers)
		sendCode := func(node uint16, person int) {
			code := acceptance.WhatsAppSubmission(acceptance.PhoneNumber(person))
			code["priority"], code["ttl_seconds"] = "critical", 20
			c.Nodes[node].MustSubmit(code)
		}
		check := func(when string, want int) {
			t.Helper()
			for id, n := range c.Nodes {
				s := fetchStatus(t, n)
				isAboutProvider := func(a monitor.Alert) bool { return a.Subject == "whatsapp" }
				if len(s.FailingProviders) != want || slices.ContainsFunc(s.Alerts, isAboutProvider) {
					t.Errorf("%s, node %d: got %+v and the alerts %+v, want %d and no alert",
						when, id, s.FailingProviders, s.Alerts, want)
				}
			}
		}

		sendCode(2, 1)
		sendCode(2, 2)
		time.Sleep(5 * time.Second)
		check("while a retry may cure it", 0)
		time.Sleep(90 * time.Second)
		check("after the codes have expired", 1)

		rules.Clear()
		sendCode(3, 3)
		time.Sleep(6 * time.Second)
		check("after a success", 0)
		c.Stop(3)
		time.Sleep(15 * time.Second)
		check("without the node that had the success", 0)
	})
}

func TestAlertNamesNoOtherCauseAfterTheDatabaseIsRepaired(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t, pgtest.WithFsync())
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), acceptance.WithSMTPRelay(relay))
		pg.Kill()
		n.MustSubmit(acceptance.EmailTo("ann@example.org"))
		time.Sleep(2 * time.Minute)

		pg.Start()
		for second := range 20 {
			for _, a := range fetchStatus(t, n).Alerts {
				if !a.HasEnded && !strings.Contains(a.Summary, "is not responding") {
					t.Errorf("%d s after the repair: %s", second, a.Summary)
				}
			}
			time.Sleep(time.Second)
		}
	})
}
