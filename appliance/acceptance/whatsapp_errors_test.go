package acceptance

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// graphCode is a row of the table of errors, as who sends sees it.
type graphCode struct {
	code  int
	error string // code of the failure
}

// The rows of Meta's table by what they mean for a message.
var (
	graphRefused = []graphCode{{130403, "blocked"}, {130472, "recipient_unreachable"}, {130497, "blocked"}, {131008, "invalid_content"},
		{131009, "invalid_content"}, {131021, "invalid_recipient"}, {131026, "recipient_unreachable"}, {131047, "window_closed"}, {131049, "recipient_unreachable"},
		{131050, "opted_out"}, {131051, "invalid_content"}, {131052, "invalid_content"}, {131053, "invalid_content"}, {131063, "template_error"}, {132000, "template_error"},
		{132001, "template_error"}, {132005, "template_error"}, {132007, "template_error"}, {132012, "template_error"}, {132016, "template_error"},
		{132018, "template_error"}, {132068, "template_error"}}
	graphTransient = []graphCode{{2, ""}, {131000, ""}, {131016, ""}, {133004, ""}}
	graphUnclear   = []graphCode{{1, "channel_unavailable"}, {100, "invalid_content"}, {135000, "invalid_content"}, {3, "channel_auth"}, {10, "channel_auth"},
		{131005, "channel_auth"}, {368, "channel_restricted"}, {131031, "channel_restricted"}, {131037, "channel_restricted"}, {131048, "channel_restricted"},
		{131064, "channel_restricted"}, {131042, "channel_billing"}, {134011, "channel_billing"}}
	graphSlow = []graphCode{{131057, "channel_unavailable"}, {134101, "template_error"}, {132015, "template_error"}, {132069, "template_error"}}
	graphPace = []graphCode{{130429, "channel_rate_limited"}, {4, "channel_rate_limited"}, {80007, "channel_rate_limited"}, {133016, "channel_rate_limited"}}
	graphPair = []graphCode{{131056, "recipient_rate_limited"}}
	graphStop = []graphCode{{0, ""}, {33, ""}, {190, ""}, {131045, ""}, {133006, ""}, {133010, ""}}
)

// TestEveryErrorOfWhatsApp sends the whole way into every row of Meta's table, by
// the statuses that Meta is known to use: what ends, ends at once and says why;
// what passes is tried again; what slows the number, the recipient or the account
// costs no attempt; what stops the channel lets everything wait until an operator
// has mended it. And in between others go on, and nothing is lost.
func TestEveryErrorOfWhatsApp(t *testing.T) {
	t.Parallel()
	coversEveryRow(t)
	t.Run("messages", func(t *testing.T) { simulate(t, messageErrors) })
	t.Run("slow", func(t *testing.T) { simulate(t, slowErrors) })
	t.Run("refusals", func(t *testing.T) { simulate(t, unclearErrors) })
	t.Run("throttles", func(t *testing.T) { simulate(t, throttleErrors) })
	t.Run("stops", func(t *testing.T) { simulate(t, stopErrors) })
}

// coversEveryRow holds the tables of this test against the channel's.
func coversEveryRow(t *testing.T) {
	source, err := os.ReadFile("../../sink/whatsapp/codes.go")
	must(t, "read the channel's table", err)
	mine := map[string]bool{}
	for _, list := range [][]graphCode{graphRefused, graphTransient, graphUnclear, graphSlow, graphPace, graphPair, graphStop} {
		for _, c := range list {
			mine[strconv.Itoa(c.code)] = true
		}
	}
	rows := regexp.MustCompile(`(?m)^\trow\("(\d+)", [a-zA-Z]+[.,(]`).FindAllStringSubmatch(string(source), -1)
	for _, row := range rows {
		if !mine[row[1]] {
			t.Errorf("code %s is in the channel's table, and is not tried the whole way", row[1])
		}
	}
	if len(rows) != len(mine) {
		t.Errorf("the channel's table has %d rows, %d are tried", len(rows), len(mine))
	}
}

// messageErrors: what is about one message, all at the same time.
func messageErrors(t *testing.T) {
	rules := sinktest.NewFaultRules(t, 1)
	meta := freeWhatsApp(t, 1, rules)
	n := appliancetest.Start(t, withWhatsApp(t, meta))
	meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
	next := 0
	began := time.Now()
	type expected struct {
		code              int
		id, status, error string
		attempts          string
	}
	var all []expected
	sent := func(c graphCode, calls int, fault sinktest.Fault, status, attempts string) {
		to := number(next)
		next++
		rules.FirstForRecipient(to, calls, fault)
		all = append(all, expected{c.code, n.MustSubmit(text(to)), status, c.error, attempts})
	}
	for i, c := range graphRefused {
		sent(c, 99, sinktest.GraphError([]int{400, 403, 500}[i%3], c.code, 0), "failed", "permanent_failure")
	}
	for _, c := range []graphCode{{131026, "recipient_unreachable"}, {131047, "window_closed"}, {131049, "recipient_unreachable"}, {131050, "opted_out"}} {
		sent(c, 99, sinktest.GraphAsyncFailure(c.code), "undelivered", "sent")
	}
	sent(graphCode{132015, "template_error"}, 99, sinktest.FaultHeldForAssessment, "queued", "sent") // reported later, and sent again
	for i, c := range graphTransient {
		sent(c, 2, sinktest.GraphError([]int{400, 500, 503}[i%3], c.code, 0), "went", "temporary_failure temporary_failure sent")
	}
	var healthy []string
	other := func() {
		healthy = append(healthy, n.MustSubmit(text(number(next))))
		next++
	}
	other()

	for _, e := range all {
		var v appliancetest.MessageView
		var outcomes []string
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("code %d makes it %s, by %s", e.code, e.status, e.attempts), func() bool {
			v, outcomes = n.GetMessage(e.id), nil
			for _, a := range v.Attempts {
				outcomes = append(outcomes, a.Outcome)
			}
			status, _ := message.ParseStatus(v.Status)
			return (v.Status == e.status || e.status == "went" && (status == message.Sent || message.Sent.CanReach(status))) && strings.Join(outcomes, " ") == e.attempts
		})
		if e.status != "went" && (v.Error.Code != e.error || v.Error.ChannelCode != strconv.Itoa(e.code)) {
			t.Errorf("code %d: it says %+v, want %s", e.code, v.Error, e.error)
		}
		if e.status == "queued" && (v.HoldReason != "retry" || v.NextAttemptAt.Sub(began) < time.Minute) {
			t.Errorf("code %d: held for %s until %v, want minutes", e.code, v.HoldReason, v.NextAttemptAt)
		}
	}
	for _, id := range healthy {
		appliancetest.Eventually(t, time.Minute, id+" arrives", func() bool { return meta.TimesAccepted(id) > 0 })
		if meta.TimesAccepted(id) != 1 {
			t.Errorf("%s had no fault and arrived %d times", id, meta.TimesAccepted(id))
		}
	}
}

// slowErrors: what takes an operator or WhatsApp a while to mend is tried again after minutes. Nothing
// else is refused here: that would hold these messages, too.
func slowErrors(t *testing.T) {
	rules := sinktest.NewFaultRules(t, 1)
	n := appliancetest.Start(t, withWhatsApp(t, freeWhatsApp(t, 1, rules)))
	began := time.Now()
	for i, c := range graphSlow {
		to := number(i)
		rules.FirstForRecipient(to, 1, sinktest.GraphError(400, c.code, 0))
		id := n.MustSubmit(text(to))
		var v appliancetest.MessageView
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("code %d has been answered", c.code), func() bool {
			v = n.GetMessage(id)
			return v.Status == "queued" && len(v.Attempts) > 0
		})
		if v.Attempts[0].Outcome != "temporary_failure" || v.Error.Code != c.error || v.Error.ChannelCode != strconv.Itoa(c.code) {
			t.Errorf("code %d: %+v, want it later, with %s", c.code, v, c.error)
		}
		if v.HoldReason != "retry" || v.NextAttemptAt.Sub(began) < time.Minute {
			t.Errorf("code %d: held for %s until %v, want minutes", c.code, v.HoldReason, v.NextAttemptAt)
		}
	}
}

// unclearErrors checks that a message is retried after an unclassified error, and that an alert fires
// when all messages get such errors.
func unclearErrors(t *testing.T) {
	rules := sinktest.NewFaultRules(t, 1)
	meta := freeWhatsApp(t, 1, rules)
	n := appliancetest.Start(t, withWhatsApp(t, meta))
	refused := func(i int, c graphCode) string {
		rules.FirstForRecipient(number(i), 99, sinktest.GraphError([]int{400, 403}[i%2], c.code, 0))
		return n.MustSubmit(text(number(i)))
	}
	for i, c := range append([]graphCode{{200, "channel_auth"}, {299, "channel_auth"}}, graphUnclear...) {
		id := refused(i, c)
		var v appliancetest.MessageView
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("code %d is met twice", c.code), func() bool { v = n.GetMessage(id); return len(v.Attempts) > 1 })
		if v.Status != "queued" || v.HoldReason != "retry" || v.Attempts[0].Outcome != "unclassified_failure" || v.Error.Code != c.error {
			t.Errorf("code %d: %+v", c.code, v)
		}
		n.WaitForStatus(n.MustSubmit(text(number(100+i))), "sent") // others go on
	}
	var ids []string
	for i := range 8 {
		ids = append(ids, refused(200+i, graphUnclear[i]))
	}
	appliancetest.Eventually(t, time.Minute, "the retries wait for their budget", func() bool { return n.GetMessage(ids[7]).HoldReason == "retry_budget" })
	appliancetest.EventuallySlow(t, 2*time.Minute, "the alert fires", func() bool { return fires(n.Admin, "messages_rejected") })
	s, err := n.Admin.Status(t.Context())
	must(t, "read the status", err)
	for _, c := range s.Channels {
		if c.Name == "whatsapp" && (len(c.Rejections) == 0 || c.Rejections[0].Scope != "provider" || !strings.Contains(c.Rejections[0].Response, "WhatsApp answered")) {
			t.Errorf("the status has the rejections %+v", c.Rejections)
		}
	}
	for i := range 10 { // the alert for the account lasts until half of its last 20 first attempts are accepted
		n.WaitForStatus(n.MustSubmit(text(number(300+i))), "sent")
	}
	appliancetest.EventuallySlow(t, time.Minute, "the alert ends", func() bool { return !fires(n.Admin, "messages_rejected") })
}

// throttleErrors: too many for the number, the recipient, the account.
func throttleErrors(t *testing.T) {
	rules := sinktest.NewFaultRules(t, 1)
	meta := freeWhatsApp(t, 1, rules)
	n := appliancetest.Start(t, withWhatsApp(t, meta))
	held := func(to string, fault sinktest.Fault, code string) (id string, v appliancetest.MessageView) {
		t.Helper()
		rules.FirstForRecipient(to, 1, fault)
		id = n.MustSubmit(text(to))
		appliancetest.Eventually(t, time.Minute, string(fault)+" holds it", func() bool { v = n.GetMessage(id); return v.HoldReason == "throttled" && v.Error.Code != "" })
		if v.Status != "queued" || v.Error.Code != code || rules.Hits(fault) == 0 {
			t.Errorf("%s: %+v", fault, v)
		}
		return id, v
	}
	arrives := func(id string) {
		t.Helper()
		n.WaitForStatus(id, "sent")
		v := n.GetMessage(id)
		for i, a := range v.Attempts {
			if want := map[bool]string{true: "sent", false: "throttled"}[i == len(v.Attempts)-1]; a.Outcome != want || a.N != i+1 {
				t.Errorf("%s: attempts %+v, want throttled ones and one that went", id, v.Attempts)
			}
		}
		if meta.TimesAccepted(id) != 1 {
			t.Errorf("%s arrived %d times", id, meta.TimesAccepted(id))
		}
	}
	// The pair: its recipient waits, the others do not.
	id, _ := held(number(1), sinktest.GraphErrorWithRetryAfter(429, 131056, retryAfterSeconds), "recipient_rate_limited")
	other := n.MustSubmit(text(number(2)))
	arrives(other)
	if meta.TimesAccepted(id) != 0 {
		t.Error("the recipient's pause was none, or held the others up")
	}
	second := n.MustSubmit(text(number(1)))
	arrives(id)
	arrives(second)
	// The number: as long as only one message was told so, the others go on.
	id, _ = held(number(3), sinktest.GraphErrorWithRetryAfter(400, 130429, retryAfterSeconds), "channel_rate_limited")
	arrives(n.MustSubmit(text(number(4))))
	if meta.TimesAccepted(id) != 0 {
		t.Error("the message did not wait as long as WhatsApp asked")
	}
	arrives(id)
	// The same by other names.
	for i, c := range graphPace[1:] {
		to := number(10 + i)
		rules.FirstForRecipient(to, 1, sinktest.GraphError([]int{400, 429}[i%2], c.code, 0))
		arrives(n.MustSubmit(text(to)))
	}
}

// retryAfterSeconds is the Retry-After of the stand-in's throttling responses.
const retryAfterSeconds = 4

// stopErrors: nothing goes until an operator has acted, no attempt is used up, and
// a reload is enough to go on.
func stopErrors(t *testing.T) {
	rules := sinktest.NewFaultRules(t, 1)
	meta := freeWhatsApp(t, 1, rules)
	token := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(token, []byte(sinktest.WhatsAppToken), 0o600))
	n := appliancetest.StartFromFile(t, appliancetest.NewConfigFile(t, fmt.Sprintf("channels: {whatsapp: {enabled: true, base_url: %q, phone_number_id: %q, access_token_file: %q}}\n"+
		"circuit_breaker: {failure_threshold: 1}\n", meta.URL(), sinktest.WhatsAppNumber, token)), nil)
	codes := append([]graphCode{{-100, ""}}, graphStop...)
	var ids []string
	for i, c := range codes {
		to, fault := number(2*i), sinktest.GraphError([]int{400, 401, 403}[i%3], c.code, 0)
		if c.code == -100 {
			fault = sinktest.GraphError(400, 100, 33) // the phone number's id is wrong
		}
		rules.FirstForRecipient(to, 1, fault)
		id := n.MustSubmit(text(to))
		appliancetest.Eventually(t, time.Minute, string(fault)+" stops the channel", func() bool { return n.GetMessage(id).HoldReason == "channel_stopped" })
		other := n.MustSubmit(text(number(2*i + 1)))
		if i == 0 {
			appliancetest.EventuallySlow(t, time.Minute, "the alert channel_stopped fires", func() bool { return fires(n.Admin, "channel_stopped") })
			wantReadiness(t, n, 200, "degraded")
		}
		if v := n.GetMessage(id); v.Status != "queued" || len(v.Attempts) != 0 || meta.TimesAccepted(id) != 0 || meta.TimesAccepted(other) != 0 {
			t.Errorf("%s: %+v, another message arrived %d times", fault, v, meta.TimesAccepted(other))
		}
		_, err := n.Admin.ReloadConfig(context.Background())
		must(t, "reload", err)
		for _, id := range []string{id, other} {
			v := n.WaitForStatus(id, "sent")
			if len(v.Attempts) != 1 || v.Attempts[0].N != 1 || meta.TimesAccepted(id) != 1 {
				t.Errorf("%s: %+v, arrived %d times", fault, v, meta.TimesAccepted(id))
			}
			ids = append(ids, id)
		}
	}
	ledger(t, meta, ids, 0)
	wantReadiness(t, n, 200, "ready")
	s, err := n.Admin.Status(t.Context())
	must(t, "status", err)
	for _, c := range s.Channels {
		if c.StopReason != "" {
			t.Errorf("channel %s is still stopped for %s", c.Name, c.StopReason)
		}
	}
}
