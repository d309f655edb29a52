package channels

import (
	"fmt"
	"net/http"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// smsSite is a node that sends an SMS to a new recipient once per interval.
type smsSite struct {
	*appliancetest.Node
	t        *testing.T
	vendors  *smsVendors
	pager    *acceptance.AlertReceiver
	interval time.Duration
	count    int
	refusals atomic.Int64
}

// A test whose vendor sends no reports must not ask for them, or reports_failing fires.
func startSMSSite(t *testing.T, interval time.Duration, asksForReports bool) *smsSite {
	settings := fmt.Sprintf("preset: twilio, reports: {enabled: %t}", asksForReports)
	s := &smsSite{t: t, vendors: newSMSVendors(t, "sms", settings),
		pager: acceptance.NewAlertReceiver(t), interval: interval}
	s.Node = s.vendors.start(appliancetest.WithEmbeddedStore, func(c *config.Config) {
		c.Alerts.WebhookURL = message.Secret(s.pager.URL)
		c.Delivery.MaxDelay = 5 * time.Minute // or the retries after a restart could take hours
	})
	return s
}

// refuse makes the provider refuse all messages, with the given error code of Twilio.
func (s *smsSite) refuse(status, code int) {
	s.vendors.onRequest(func(w http.ResponseWriter, _ smsRequest) bool {
		s.refusals.Add(1)
		acceptance.RespondJSON(w, status, fmt.Sprintf(`{"code": %d}`, code))
		return true
	})
}

func (s *smsSite) repair() {
	s.t.Helper()
	if s.refusals.Swap(0) == 0 {
		s.t.Fatal("control: nothing was refused")
	}
	s.vendors.onRequest(func(http.ResponseWriter, smsRequest) bool { return false })
}

// send sends at least count messages, for at least the duration d.
func (s *smsSite) send(count int, d time.Duration) {
	for range max(count, int(d/s.interval)) {
		time.Sleep(s.interval)
		s.burst(1)
	}
	time.Sleep(time.Second)
}

func (s *smsSite) burst(count int) {
	for range count {
		s.count++
		s.MustSubmit(smsSubmission("sms", acceptance.PhoneNumber(s.count)))
	}
}

// want waits, and checks the notifications since its last call.
func (s *smsSite) want(situation string, wait time.Duration, want ...string) {
	s.t.Helper()
	time.Sleep(wait)
	if got := s.pager.Take(); !slices.Equal(got, want) {
		s.t.Errorf("%s: got the notifications %q, want %q", situation, got, want)
	}
}

const (
	rejectionsFiring   = "alert.firing messages_rejected"
	rejectionsResolved = "alert.resolved messages_rejected"
)

func TestLastingHarmIsReportedUntilItEndsAndNothingElseIs(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for _, perHour := range []int{1, 100, 10_000} {
		t.Run(fmt.Sprint(perHour, " an hour"), func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				s := startSMSSite(t, time.Hour/time.Duration(perHour), false)
				s.checkHarmlessFaults()
				s.checkLastingFault()
				s.checkRecurringFault()
			})
		})
	}
}

func (s *smsSite) checkHarmlessFaults() {
	for _, code := range []int{21211, 21408, 21612} {
		s.refuse(http.StatusBadRequest, code)
		s.burst(3)
		s.want("mistyped numbers", 70*time.Second)
		s.repair()
	}
	s.Node = s.Restart()
	s.refuse(http.StatusTooManyRequests, 0)
	s.burst(3)
	time.Sleep(10 * time.Second)
	s.repair()
	s.want("a restart and a short fault", 2*time.Minute)
}

func (s *smsSite) checkLastingFault() {
	s.refuse(http.StatusPaymentRequired, 0)
	s.burst(1)
	s.send(2, 20*time.Second)
	s.want("no credit", 70*time.Second, rejectionsFiring)
	s.Node = s.Restart()
	s.want("only retries after a restart", 10*time.Minute, rejectionsFiring)
	s.repair()
	s.burst(1)
	s.send(0, time.Minute)
	s.want("new credit", 4*time.Minute, rejectionsResolved)
}

// The fault lasts for 40 seconds in every 90, or for three messages in every four. At one message
// an hour, each recurrence is an incident of its own.
func (s *smsSite) checkRecurringFault() {
	for i, start := 0, time.Now(); i < 3 && time.Since(start) < time.Hour; i++ {
		s.refuse(http.StatusBadRequest, 21608)
		s.send(3, 40*time.Second)
		s.repair()
		s.send(1, 50*time.Second)
	}
	s.burst(5)
	s.want("a recurring fault", 10*time.Minute, rejectionsFiring, rejectionsResolved)
}

func TestLastingHarmDoesNotEndBeforeSlowReportsAreDue(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		s := startSMSSite(t, time.Minute, true)
		fail := func(count int) {
			s.burst(count)
			time.Sleep(2 * time.Minute)
			for i := range count {
				requests := s.vendors.requestsFor(acceptance.PhoneNumber(s.count - i))
				requests[0].report(s.Node, "undelivered 30034")
			}
		}
		s.send(1, 0)
		time.Sleep(time.Minute)
		fail(3)
		s.want("three reports", 20*time.Minute, rejectionsFiring)
		fail(1)
		fail(1)
		s.want("acceptances that fail later", 2*time.Minute)
		s.send(7, 0)
		s.want("acceptances that stand", 0, rejectionsResolved)
	})
}

// The nodes take turns, so neither sees three failed recipients.
func TestThreeReportedFailuresInAClusterRaiseAlert(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		v := newSMSVendors(t, "sms", "preset: twilio")
		c := appliancetest.StartCluster(t, 2, v.configure)
		v.assignProviders(c.Nodes[1])
		for i, step := range []struct {
			recipient int
			report    string
			want      bool
		}{
			{1, "undelivered 30034", false}, {2, "delivered", false},
			{3, "undelivered 30034", false}, {3, "undelivered 30034", false},
			{4, "undelivered 21408", false}, {5, "undelivered 30007", false},
			{6, "undelivered 30034", false}, {7, "undelivered 30034", true},
			{8, "delivered", false},
		} {
			time.Sleep(time.Second)
			n, to := c.Nodes[uint16(1+i%2)], acceptance.PhoneNumber(step.recipient)
			n.WaitForStatus(n.MustSubmit(smsSubmission("sms", to)), "sent")
			requests := v.requestsFor(to)
			requests[len(requests)-1].report(n, step.report)
			time.Sleep(8 * time.Second)
			if got := acceptance.IsAlertFiring(c.Nodes[2].Admin, "messages_rejected"); got != step.want {
				t.Errorf("after %+v: firing = %v", step, got)
			}
		}
	})
}
