package channels

import (
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// Node 1 sends, and node 2 gets the reports. Package alerting has more situations.
func TestOperatorIsWarnedOnlyIfNoNodeGetsReports(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := acceptance.NewTenantFixture(t)
		// A report counts for all providers that share its number.
		f.Providers["twin"] = new(*f.Providers["ours"])
		c := acceptance.StartNodes(t, 3, append(options, f.Configure)...)
		operators, own := f.AddTenant(c.Nodes[1], "ann", "ours", "plain"), f.AddTenant(c.Nodes[1], "bob", "wa")
		twins := f.AddTenant(c.Nodes[1], "cat", "twin")
		own.Set("wa", "1")
		send := func(count int) {
			operators.Send("ours", count)
			operators.Send("plain", count)
			twins.Send("twin", count)
			own.Send("wa", count)
			time.Sleep(time.Second)
		}
		report := func() {
			var whatsApp, sms acceptance.TenantRequest
			for _, r := range f.Vendor.RequestsWith(acceptance.ReplySecret) {
				if r.From == "9" {
					whatsApp = r
				} else {
					sms = r
				}
			}
			// Phones that are off get no further than this.
			postToNumber(c.Nodes[2], acceptance.ReplySecret, "9", "statuses", whatsApp.WhatsAppStatus("sent", 0))
			smsRequest{reportURL: sms.Reference, isTwilio: true}.report(c.Nodes[2], "sending")
		}
		wantAlerts := func(when string, want int) {
			t.Helper()
			for provider, want := range map[string]int{"ours": want, "twin": want, "plain": want, "wa": 0} {
				alerts := alertsAbout(t, c.Nodes[1], "provider "+provider)
				if len(alerts) != want || want > 0 &&
					(alerts[0].Name != "reports_failing" || !strings.Contains(alerts[0].Summary, "pay twice")) {
					t.Errorf("%s: got %+v for %s, want %d alerts", when, alerts, provider, want)
				}
			}
		}

		send(10)
		report()
		time.Sleep(10 * time.Second)
		send(9)
		if c.Nodes[2] != c.Nodes[1] {
			c.Kill(2)
			c.Start(2)
		}
		time.Sleep(11 * time.Minute)
		wantAlerts("after reports, a restart and a few messages", 0)

		send(1)
		time.Sleep(9 * time.Minute)
		wantAlerts("while reports may be slow", 0)
		time.Sleep(time.Minute + 10*time.Second)
		wantAlerts("without reports", 1)
		report()
		time.Sleep(90 * time.Second)
		wantAlerts("after the next report", 0)
	})
}
