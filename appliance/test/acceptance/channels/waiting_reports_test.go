package channels

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// complain posts a feedback report (RFC 5965) about an email, and returns the response's status.
func complain(n *appliancetest.Node, id string) (status int) {
	complaint := "Content-Type: multipart/report; report-type=feedback-report; boundary=b\n\n" +
		"--b\nContent-Type: message/feedback-report\n\nFeedback-Type: abuse\n\n" +
		"--b\nContent-Type: text/rfc822-headers\n\nMessage-ID: <" + id + "@example.org>\n\n--b--\n"
	status, _ = n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", complaint,
		"Authorization", "Bearer "+bounceSecret)
	return status
}

// The complaints wait on one node, and the next emails on another.
func TestComplaintsFromAnOutageTakeEffectBeforeTheEmailsThatWaitedWithThem(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, isRestarted := range []bool{false, true} {
		sim.Run(t, func(t *testing.T) {
			pg := pgtest.StartPostgres(t)
			relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
			c := appliancetest.StartCluster(t, 3, acceptance.WithSMTPRelay(relay), withBounceSecrets(t),
				appliancetest.WithPostgres(pg.URL()))
			hook, sender := c.Followers()[0], c.Nodes[c.Followers()[1]]
			send := func() (ids []string) {
				for i := range 10 {
					ids = append(ids, sender.MustSubmit(acceptance.EmailTo(fmt.Sprintf("p%d@example.org", i))))
				}
				return ids
			}
			first := send()
			for _, id := range first {
				sender.WaitForStatus(id, "sent")
			}

			// The report about an unknown email makes the others wait for it after the outage.
			pg.Stop(pgtest.StopImmediate)
			second := send()
			for _, id := range append(first, "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f") {
				if status := complain(c.Nodes[hook], id); status != http.StatusOK {
					t.Fatalf("a complaint got %d, want 200", status)
				}
			}
			if isRestarted {
				c.Kill(hook)
				c.Start(hook)
			}
			time.Sleep(20 * time.Second)
			pg.Start()

			for _, id := range second {
				sender.WaitForStatus(id, "suppressed")
			}
			time.Sleep(20 * time.Second)
			if count := len(relay.RecentEmails()); count != len(first) {
				t.Errorf("the relay has %d emails, want only the first %d", count, len(first))
			}

			unmatched := 0.0
			for _, n := range c.Nodes {
				unmatched += n.Metric(`forebay_reports_total{outcome="unmatched",source="relay"}`)
			}
			if unmatched != 1 {
				t.Errorf("the unknown email's report was counted %v times", unmatched)
			}
			if rows := appliancetest.SearchPostgres(t, pg.URL(), "(reports)"); len(rows) > 0 {
				t.Errorf("the database has kept reports: %v", rows)
			}
		})
	}
}

func TestDeliveryReportFromAnOutageCancelsAFallbackThatBecameDueInIt(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		f := startReplyFixture(t, appliancetest.WithPostgres(pg.URL()))
		sms := f.MustSubmit(map[string]any{"channel": "sms", "to": acceptance.Patient, "body": "Hello"})
		f.WaitForStatus(sms, "sent")
		smsReport := *f.reportPath.Load() + "?MessageStatus=delivered"

		m := acceptance.WhatsAppSubmission(acceptance.Patient)
		m["ttl_seconds"] = 30
		m["fallback"] = map[string]any{"channel": "sms", "to": acceptance.Patient, "body": "Hello"}
		id := f.MustSubmit(m)
		f.WaitForStatus(id, "sent")
		wamid, _ := f.graphAPI.lastMessage()

		pg.Stop(pgtest.StopImmediate)
		delivered := fmt.Sprintf(`{"id":%q,"status":"delivered","timestamp":"%d"}`, wamid, time.Now().Unix())
		smsStatus, _ := f.RequestWithoutDefaultHeaders(http.MethodGet, smsReport, "")
		if status := postWhatsAppStatus(f.Node, delivered); status != http.StatusOK || smsStatus != http.StatusOK {
			t.Fatalf("the reports got %d and %d, want 200", status, smsStatus)
		}
		time.Sleep(time.Minute)
		pg.Start()

		f.WaitForStatus(id, "delivered")
		time.Sleep(time.Minute)
		if *f.reportPath.Load()+"?MessageStatus=delivered" != smsReport {
			t.Error("the fallback was sent")
		}
		f.checkCount(`forebay_reports_total{outcome="accepted",source="http"}`, 1)
		f.WaitForStatus(sms, "delivered")
	})
}

func TestReportGets503InAnOutageBeforeFinalizing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		pg := pgtest.StartPostgres(t)
		f := startReplyFixture(t, appliancetest.WithPostgres(pg.URL()), acceptance.BeforeFinalizing(t))
		_, wamid := f.sendWhatsApp(f.Node, acceptance.Patient)
		pg.Stop(pgtest.StopImmediate)
		delivered := fmt.Sprintf(`{"id":%q,"status":"delivered","timestamp":"%d"}`, wamid, time.Now().Unix())
		if status := postWhatsAppStatus(f.Node, delivered); status != http.StatusServiceUnavailable {
			t.Errorf("got %d, want 503", status)
		}
	})
}
