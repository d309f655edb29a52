package channels

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/emersion/go-smtp"

	"forebay/appliance/config"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
)

func newLoginCodeMessage(to string) map[string]any {
	m := acceptance.WhatsAppSubmission(to)
	m["priority"], m["ttl_seconds"] = "critical", 300
	return m
}

// TestInvalidPhoneNumbersDoNotDelayLoginCodes submits a login code for a nonexistent phone number
// every two seconds. The same account's codes for valid numbers must still be sent immediately, and
// the operator must be alerted to the failures.
func TestInvalidPhoneNumbersDoNotDelayLoginCodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1)
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)))
		var lastInvalidID string
		for i := range 80 { // the retry budget is spent on second retries, which wait for a minute
			rules.ForRecipient(acceptance.PhoneNumber(i), fakes.WhatsAppErrorFault(400, 100, 0))
			lastInvalidID = n.MustSubmit(newLoginCodeMessage(acceptance.PhoneNumber(i)))
			validMessageID := ""
			if i%5 == 4 {
				validMessageID = n.MustSubmit(newLoginCodeMessage(acceptance.PhoneNumber(100 + i)))
			}
			time.Sleep(2 * time.Second)
			if validMessageID != "" && n.GetMessage(validMessageID).Status != "sent" {
				t.Fatalf("after %d invalid numbers, a code for a valid number is %+v, want sent",
					i, n.GetMessage(validMessageID))
			}
		}
		if v := n.GetMessage(lastInvalidID); v.HoldReason != "retry_budget" {
			t.Errorf("code for an invalid number: got hold reason %q, want retry_budget", v.HoldReason)
		}
		wantRejectionAlert(t, n, "invalid_content 100")
	})
}

// TestAlertWhenTheOnlyRecipientIsRejected checks that an alert fires when all messages go to one
// recipient and the provider rejects that recipient. This happens, for example, when all messages
// are posted to a single chat and the chat's token has been revoked.
func TestAlertWhenTheOnlyRecipientIsRejected(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		rules := fakes.NewFaultRules(t, 1).ForRecipient(acceptance.PhoneNumber(0),
			fakes.WhatsAppErrorFault(400, 100, 0))
		n := appliancetest.Start(t, acceptance.WithWhatsApp(t, acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)))
		for range 10 {
			n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(0)))
		}
		time.Sleep(40 * time.Second)
		wantRejectionAlert(t, n, "10 recent messages have failed")
	})
}

func wantRejectionAlert(t *testing.T, n *appliancetest.Node, summary string) {
	t.Helper()
	synctest.Wait() // the monitor may evaluate its rules at this same instant
	s, err := n.Admin.Status(t.Context())
	must(t, "read the status", err)
	if !slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
		return a.Name == "messages_rejected" && strings.Contains(a.Summary, summary)
	}) {
		t.Errorf("no alert contains %q: %+v", summary, s.Alerts)
	}
}

// TestCriticalMessagesProbeAnOpenBreakerEarly checks that critical messages are sent soon after a
// provider's outage ends, without waiting for the circuit breaker's recovery time. It runs three
// nodes with the default breaker settings.
func TestCriticalMessagesProbeAnOpenBreakerEarly(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		provider := acceptance.NewFlakyServer(t)
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("token"), 0o600))
		c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile = true, provider.URL,
				fakes.WhatsAppNumberID, tokenFile
			w.AppSecretFile = tokenFile
		})
		nodes := []uint16{1, 2, 3}
		provider.FailRequestsFromNodes(nodes...)
		for i := range 15 {
			c.Nodes[nodes[i%3]].MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i)))
		}
		time.Sleep(2 * time.Second)
		for _, n := range nodes {
			if b := breakerStatus(t, c.Nodes[n], "whatsapp"); b.State != "open" {
				t.Fatalf("the breaker is %s on node %d, want open", b.State, n)
			}
		}
		requestsBefore := provider.RequestCount()
		time.Sleep(10 * time.Second)
		if probeCount := provider.RequestCount() - requestsBefore; probeCount > 0 {
			t.Errorf("%d probes before the recovery time, without a critical message", probeCount)
		}

		var loginCodeIDs []string
		for _, n := range nodes {
			loginCodeIDs = append(loginCodeIDs,
				c.Nodes[n].MustSubmit(newLoginCodeMessage(acceptance.PhoneNumber(100+int(n)))))
		}
		var probeTimes []time.Time
		for end := time.Now().Add(25 * time.Second); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
			for requestsBefore+len(probeTimes) < provider.RequestCount() {
				probeTimes = append(probeTimes, time.Now())
			}
		}
		if len(probeTimes) != 5 {
			t.Errorf("%d early probes in 25 s, want 5 from all nodes together", len(probeTimes))
		}
		for i := 1; i < len(probeTimes); i++ {
			if gap := probeTimes[i].Sub(probeTimes[i-1]); gap < 5*time.Second {
				t.Errorf("early probe %d came %v after the previous one", i, gap)
			}
		}

		provider.FailRequestsFromNodes()
		// The breaker's next scheduled probe is more than 7 s away. If the breaker closes during
		// this sleep, an early probe must have closed it.
		time.Sleep(7 * time.Second)
		for i, id := range loginCodeIDs {
			if v := c.Nodes[nodes[i]].GetMessage(id); v.Status != "sent" {
				t.Errorf("7 s after the outage, the code on node %d is %+v", nodes[i], v)
			}
		}
	})
}

// concurrencyLimitedRelay is an SMTP relay that needs 200 ms per email and handles three emails at
// a time. Like Microsoft 365, it rejects an email over that limit only after it has received the
// email's content:
// https://learn.microsoft.com/exchange/troubleshoot/send-emails/smtp-submission-improvements
type concurrencyLimitedRelay struct{ inFlightCount, acceptedCount, rejectedCount atomic.Int32 }

func (*concurrencyLimitedRelay) Mail(string, *smtp.MailOptions) error { return nil }
func (*concurrencyLimitedRelay) Rcpt(string, *smtp.RcptOptions) error { return nil }
func (*concurrencyLimitedRelay) Reset()                               {}
func (*concurrencyLimitedRelay) Logout() error                        { return nil }

func (r *concurrencyLimitedRelay) Data(mail io.Reader) error {
	if _, err := io.Copy(io.Discard, mail); err != nil {
		return err
	}
	defer r.inFlightCount.Add(-1)
	if r.inFlightCount.Add(1) > 3 {
		r.rejectedCount.Add(1)
		return &smtp.SMTPError{
			Code: 432, EnhancedCode: smtp.EnhancedCode{4, 3, 2}, Message: "Concurrent connections limit exceeded.",
		}
	}
	time.Sleep(200 * time.Millisecond)
	r.acceptedCount.Add(1)
	return nil
}

func TestEmailAdaptsToRelayConcurrencyLimit(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay, listener := &concurrencyLimitedRelay{}, sim.Listen(t)
		server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) { return relay, nil }))
		go func() { _ = server.Serve(listener) }()
		t.Cleanup(func() { _ = server.Close() })
		n := appliancetest.Start(t, func(c *config.Config) {
			e, address := &c.Channels.Email, listener.Addr().(*net.TCPAddr)
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, address.IP.String(), address.Port, "none",
				"noreply@example.org"
		})
		start := time.Now()
		for i := range 150 {
			n.MustSubmit(acceptance.EmailTo(fmt.Sprintf("a%d@example.org", i)))
		}
		// Wait until 11 s after the start. On three connections, 150 emails of 200 ms each take 10
		// s.
		time.Sleep(11*time.Second - time.Since(start))
		if accepted, rejected := relay.acceptedCount.Load(), relay.rejectedCount.Load(); accepted != 150 ||
			rejected < 1 || rejected > 8 {
			t.Errorf("%d of 150 emails in 11 s, with %d rejections; want all, and 1 to 8", accepted, rejected)
		}
	})
}
