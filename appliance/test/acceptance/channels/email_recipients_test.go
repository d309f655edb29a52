package channels

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/httpapi/admin"
	"forebay/raftstate/account"
)

// recipientsFixture is a node with a relay. Its methods take and return the local parts of
// addresses at example.org, separated by spaces.
type recipientsFixture struct {
	*appliancetest.Node
	t     *testing.T
	relay *fakes.SMTPServer
}

func newRecipientsFixture(t *testing.T, options ...appliancetest.Option) recipientsFixture {
	rules := fakes.NewFaultRules(t, 1).
		ForRecipient("gone@example.org", "rcpt 550 5.1.1").
		ForRecipient("unknown@example.org", "rcpt 550").
		ForRecipient("full@example.org", "rcpt 452 4.2.2").
		ForFirstRequestsTo("grey@example.org", 1, "rcpt 450 4.2.0")
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, rules, nil)
	options = append([]appliancetest.Option{acceptance.WithSMTPRelay(relay), withBounceSecrets(t)}, options...)
	return recipientsFixture{appliancetest.Start(t, options...), t, relay}
}

// send submits an email with the first recipient in "to", and the others in "bcc".
func (f recipientsFixture) send(names string, fields map[string]any) (id string) {
	addresses := strings.Fields(strings.ReplaceAll(names+" ", " ", "@example.org "))
	email := emailWith(fields)
	email["to"], email["bcc"] = addresses[0], addresses[1:]
	return f.MustSubmit(email)
}

func (f recipientsFixture) suppress(name string) {
	f.t.Helper()
	path := "/v1/suppressions/" + name + "@example.org"
	if status, text := f.Request(http.MethodPut, path, `{"reason":"manual"}`); status >= 300 {
		f.t.Fatalf("suppress %s: got %d %s", name, status, text)
	}
}

func (f recipientsFixture) bounce(id, name string) {
	f.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email",
		formatBounce("Message-ID: <"+id+"@example.org>\n", name+"@example.org", "5.1.1"),
		"Authorization", "Bearer "+bounceSecret)
}

// check compares, after the given time, "STATUS | who has a copy | who was left out" with want.
func (f recipientsFixture) check(id string, after time.Duration, want string) {
	f.t.Helper()
	time.Sleep(after)
	if got := f.describe(id); got != want {
		f.t.Errorf("got  %s\nwant %s", got, want)
	}
}

func (f recipientsFixture) describe(id string) string {
	var received, leftOut []string
	for _, email := range f.relay.RecentEmails() {
		if strings.Contains(email.Text, id) {
			received = append(received, strings.Fields(email.To)...)
		}
	}
	slices.Sort(received)
	v := f.GetMessage(id)
	for _, r := range v.LeftOut {
		leftOut = append(leftOut, r.Address+":"+r.Status+":"+r.Error.Code)
	}
	text := v.Status + " | " + strings.Join(received, " ") + " | " + strings.Join(leftOut, " ")
	return strings.TrimSpace(strings.ReplaceAll(text, "@example.org", ""))
}

func (f recipientsFixture) checkUsage(want string) {
	f.t.Helper()
	usage, err := f.Admin.Usage(f.t.Context(), "acme", "")
	must(f.t, "get the usage", err)
	counts := map[string]uint64{}
	for _, c := range usage.Data {
		counts[c.Status] += c.Count
	}
	if got := fmt.Sprint(counts); got != "map["+want+"]" {
		f.t.Errorf("usage: got %s, want %s", got, want)
	}
}

func TestEmailGoesToTheRecipientsThatCanGetIt(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, options...)
		const soon = 5 * time.Second
		f.suppress("left")
		f.check(f.send("gone ann unknown left bob Ann", nil), soon, "sent | ann bob | "+
			"gone:failed:invalid_recipient unknown:failed:invalid_recipient "+
			"left:suppressed:suppressed")
		for name, want := range map[string]bool{"gone": true, "unknown": false, "ann": false} {
			if got := isSuppressed(f.Node, name+"@example.org"); got != want {
				t.Errorf("%s: got suppressed = %v", name, got)
			}
		}
		f.checkUsage("failed:2 sent:3 suppressed:1")

		// Nobody remains.
		f.check(f.send("gone left", nil), soon,
			"suppressed |  | gone:suppressed:suppressed left:suppressed:suppressed")
		f.relay.FaultRules.ForRecipient("closed@example.org", "rcpt 550 5.1.1")
		f.check(f.send("left closed", nil), soon,
			"failed |  | left:suppressed:suppressed closed:failed:invalid_recipient")

		// A rejection of the data proves nothing about any one address.
		f.relay.FaultRules.ForRecipient("dora@example.org", "data 550 5.1.1")
		f.check(f.send("ann dora", nil), soon, "failed |  |")
		if isSuppressed(f.Node, "ann@example.org") {
			t.Error("a reply to the data suppressed the first recipient")
		}
		f.checkUsage("failed:5 sent:3 suppressed:4")
	})
}

func TestOnlyDeferredRecipientsAreRetried(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, options...)
		id := f.send("ann grey", nil)
		const waiting = "queued | ann | grey:queued:recipient_rate_limited"
		f.check(id, 5*time.Second, waiting)
		f.checkUsage("queued:1 sent:1")
		f.bounce(id, "grey") // forged, because this recipient has no copy
		f.Node = f.Restart()
		f.check(id, 0, waiting)
		f.check(id, time.Minute, "sent | ann grey |")

		f.check(f.send("full ann", map[string]any{"ttl_seconds": 20}), time.Minute,
			"sent | ann | full:expired:recipient_unreachable")

		id = f.send("ann full", nil)
		f.check(id, 5*time.Second, "queued | ann | full:queued:recipient_unreachable")
		_, err := f.Admin.CancelMessage(t.Context(), id)
		must(t, "cancel", err)
		f.check(id, 0, "canceled | ann | full:canceled:recipient_unreachable")
		if text := f.MustGet("/v1/messages/" + id); !strings.Contains(text, `"maybe_sent":true`) {
			t.Errorf("got %s, want maybe_sent", text)
		}

		id = f.send("ann full", nil)
		time.Sleep(5 * time.Second)
		f.suppress("full")
		f.check(id, 0, "sent | ann | full:suppressed:suppressed")
		f.checkUsage("canceled:1 expired:1 sent:5 suppressed:1")
	})
}

// The relay takes one recipient at a time, which needs more transactions than max_attempts allows.
func TestRelayWithRecipientLimitGetsEveryRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newRecipientsFixture(t, func(c *config.Config) { c.Delivery.MaxAttempts = 2 })
		for i, name := range strings.Fields("a b c d e f") {
			fault := []fakes.Fault{"rcpt 452", "rcpt 452 4.5.3", "rcpt 552"}[i%3]
			f.relay.FaultRules.ForFirstRequestsTo(name+"@example.org", i, fault)
		}
		f.check(f.send("a b c d e f", nil), 8*time.Second, "sent | a b c d e f |")
	})
}

func TestSuppressionLeavesOneRecipientOutOfWaitingEmail(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, options...)
		id := f.send("ann bob", map[string]any{"send_at": time.Now().Add(2 * time.Minute)})
		f.WaitForStatus(id, "scheduled")
		f.suppress("ann")
		f.check(id, time.Minute, "scheduled |  |")
		f.checkUsage("scheduled:2")
		f.check(id, 65*time.Second, "sent | bob | ann:suppressed:suppressed")
		f.checkUsage("sent:1 suppressed:1")

		// This email waits in the dispatcher's cache.
		_, err := f.Admin.ForceBreaker(t.Context(), "email", "open")
		must(t, "open the breaker", err)
		id = f.send("bob carl", nil)
		f.check(id, time.Second, "queued |  |")
		f.suppress("carl")
		_, err = f.Admin.ForceBreaker(t.Context(), "email", "close")
		must(t, "close the breaker", err)
		f.check(id, 3*time.Second, "sent | bob | carl:suppressed:suppressed")

		// The outcome of an attempt in flight must not undo the suppression.
		resume := f.relay.Pause()
		id = f.send("bob grey", nil)
		time.Sleep(time.Second)
		f.suppress("grey")
		resume()
		f.check(id, 2*time.Minute, "sent | bob | grey:suppressed:suppressed")
	})
}

func TestBounceConcernsOnlyItsRecipient(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, options...)
		id := f.send("ann grey", nil)
		time.Sleep(5 * time.Second)
		f.bounce(id, "ann")
		f.check(id, 40*time.Second,
			"queued | ann | ann:undelivered:bounce grey:queued:recipient_rate_limited")
		f.check(id, 20*time.Second, "sent | ann grey | ann:undelivered:bounce")
		f.checkUsage("sent:1 undelivered:1")
		f.bounce(id, "grey")
		f.check(id, 0, "undelivered | ann grey | ann:undelivered:bounce grey:undelivered:bounce")
		f.checkUsage("undelivered:2")
	})
}

func TestFallbackGetsOnlyTheRemainingRecipients(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true},
			fakes.NewFaultRules(t, 1).ForRecipient("bob@example.org", "rcpt 450 4.2.0"), nil)
		spare := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		const settings = "host: %s, port: %d, tls: none, from: noreply@example.org}}\n"
		n, _ := appliancetest.StartWithoutFileWatch(t, fmt.Sprintf(
			"channels: {email: {enabled: true, fallback: spare, "+settings+
				"providers: {spare: {channel: email, "+settings,
			relay.Host(), relay.Port(), spare.Host(), spare.Port()))
		f := recipientsFixture{n, t, relay}
		id := f.send("ann bob", nil)
		f.check(id, 5*time.Second, "queued | ann | bob:queued:recipient_rate_limited")
		_, err := f.Admin.ForceBreaker(t.Context(), "email", "open")
		must(t, "open the breaker", err)
		f.relay = spare
		f.check(id, time.Minute, "sent | bob |")
	})
}

func TestAddressesOfLeftOutRecipientsAreDeletedWithContent(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, options...)
		_, err := admin.Call[any](t.Context(), f.Admin.Client,
			"PUT /plans/brief", map[string]any{"requests_per_minute": 600, "burst": 100,
				"concurrent": 10, "text_retention": "1m"})
		must(t, "create a plan", err)
		_, err = f.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("brief")})
		must(t, "change the plan", err)
		f.suppress("left")
		id := f.send("ann left bob", nil)
		f.check(id, 5*time.Second, "sent | ann bob | left:suppressed:suppressed")
		f.check(id, 3*time.Minute, "sent | ann bob | :suppressed:suppressed")
		if text := f.MustGet("/v1/messages/" + id); strings.Contains(text, "left@") {
			t.Errorf("got %s, want no address from bcc", text)
		}
		// Bob could still have written this.
		f.bounce(id, "ann")
		if isSuppressed(f.Node, "ann@example.org") {
			t.Error("a forgeable bounce suppressed the first recipient")
		}
		f.checkUsage("sent:1 suppressed:1 undelivered:1")
	})
}

func TestFullMailboxInEveryEmailRaisesNoAlert(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newRecipientsFixture(t)
		for range 15 {
			f.check(f.send("ann full", nil), time.Minute, "queued | ann | full:queued:recipient_unreachable")
		}
		if alerts := alertsAbout(t, f.Node, "email"); len(alerts) > 0 {
			t.Errorf("got the alerts %+v", alerts)
		}
	})
}
