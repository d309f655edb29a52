package channels

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/fakes/step"
)

// The relay of startSlowRelay takes relayDelay for each email. With the default number of
// connections, it thus takes 80 emails a second.
const (
	relayDelay       = 100 * time.Millisecond
	relayConnections = 8
)

func startSlowRelay(t *testing.T, limit fakes.ConnLimit, rules *fakes.FaultRules) *fakes.SMTPServer {
	options := fakes.SMTPOptions{NoTLS: true, NoAuth: true, ConnLimit: limit,
		StepFault: step.Fault{At: step.ContentStep, Delay: relayDelay}}
	return fakes.NewSMTPServer(t, options, rules, nil)
}

// submitEmails submits a batch of emails, each of which newEmail makes from its number.
func submitEmails(t *testing.T, n *appliancetest.Node, count int, newEmail func(int) map[string]any) {
	t.Helper()
	var lines strings.Builder
	for i := range count {
		must(t, "encode an email", json.MarshalWrite(&lines, newEmail(i)))
		lines.WriteString("\n")
	}

	_, response := n.Request("POST", "/v1/messages/batch", lines.String(),
		"Content-Type", "application/x-ndjson")
	if got := strings.Count(response, `"id"`); got != count {
		t.Fatalf("%d of %d emails were accepted: %.500s", got, count, response)
	}
}

func numberedEmail(i int) map[string]any {
	return acceptance.EmailTo(fmt.Sprintf("u%d@example.org", i))
}

// awaitEmails fails the test unless the relay accepts count different emails within the timeout.
func awaitEmails(t *testing.T, relay *fakes.SMTPServer, count int, timeout time.Duration) {
	t.Helper()
	start := time.Now()
	for len(relay.AcceptedCounts()) < count && time.Since(start) < timeout {
		time.Sleep(relayDelay)
	}

	got := len(relay.AcceptedCounts())
	t.Logf("%d emails in %v, on %d connections", got, time.Since(start), relay.ConnectionCount())
	if got != count {
		t.Fatalf("the relay has %d of %d emails after %v", got, count, timeout)
	}
}

func TestEmailKeepsLeavingThroughRelayWithLimitPerConnection(t *testing.T) {
	testenv.SkipIfShort(t)
	const (
		count   = 500
		named   = "452 4.4.5 Maximum number of messages per session exceeded."
		unnamed = "452 4.4.5 Limit exceeded."
	)
	atRelaysPace := count*relayDelay/relayConnections + time.Second

	for _, c := range []struct {
		command, reply string
		timeout        time.Duration
	}{
		{"MAIL", named, atRelaysPace},
		{"RCPT", named, atRelaysPace},
		{"DATA", named, atRelaysPace},
		{"RCPT", "550 5.7.1 Too many recipients in this connection", atRelaysPace},
		// These replies look like throttling, a failure of the relay and a rejected recipient.
		{"DATA", unnamed, 2 * time.Minute},
		{"DATA", "451 4.3.0 Try again", time.Minute},
		{"RCPT", "452 4.5.3 Too many recipients", time.Minute},
	} {
		t.Run(c.command+" "+c.reply, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				relay := startSlowRelay(t, fakes.ConnLimit{Command: c.command, Count: 10, Reply: c.reply}, nil)
				n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))

				submitEmails(t, n, count, numberedEmail)
				awaitEmails(t, relay, count, c.timeout)

				if got := relay.TotalAccepted(); got != count {
					t.Errorf("the relay has accepted %d emails, want %d", got, count)
				}
			})
		})
	}
}

// A relay may count the recipients that it defers. The connection is then exhausted although it
// has never carried an email, and retries keep it from idling.
func TestConnectionThatRejectionsHaveExhaustedIsReplaced(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const limit = 3
		rules := fakes.NewFaultRules(t, 1).ForFirstRequests(limit, "rcpt 451 4.3.0")
		relay := startSlowRelay(t, fakes.ConnLimit{Command: "RCPT", Count: limit, Reply: "451 4.3.0 No"}, rules)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSMTPRelay(relay))

		n.MustSubmit(numberedEmail(0))
		awaitEmails(t, relay, 1, time.Minute)
	})
}

// Providers limit logins more strictly than emails, so a rejection must not cost one.
func TestRejectionsDoNotCauseFloodOfLogins(t *testing.T) {
	testenv.SkipIfShort(t)
	const count = 1000
	for name, c := range map[string]struct {
		fault          fakes.Fault
		share          float64
		maxConnections int
	}{
		"greylisting of all":     {"rcpt 450 4.2.0", 1, 4 * relayConnections},
		"greylisting of a third": {"rcpt 450 4.2.0", 1.0 / 3, count / 8},
		"a minute of 451":        {"data 451 4.3.0", 1, 4 * relayConnections},
	} {
		t.Run(name, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				rules := fakes.NewFaultRules(t, 1)
				relay := startSlowRelay(t, fakes.ConnLimit{}, rules)
				n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))
				submitEmails(t, n, 2*relayConnections, numberedEmail)
				awaitEmails(t, relay, 2*relayConnections, time.Second)

				rules.WithProbability(c.share, c.fault)
				submitEmails(t, n, count, numberedEmail)
				time.Sleep(time.Minute)

				rejections, connections := rules.InjectionCount(c.fault), relay.ConnectionCount()
				t.Logf("%d rejections on %d connections", rejections, connections)
				if rejections < count/4 || connections > c.maxConnections {
					t.Errorf("want at least %d rejections, on at most %d connections", count/4, c.maxConnections)
				}

				rules.Clear()
				awaitEmails(t, relay, 2*relayConnections+count, 3*time.Minute)
			})
		})
	}
}
