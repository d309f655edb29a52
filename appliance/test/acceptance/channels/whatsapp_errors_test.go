package channels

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

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/wal/message"
)

// whatsAppErrorCase pairs a Graph API error code with the error code that clients see.
type whatsAppErrorCase struct {
	whatsAppCode     int
	messageErrorCode string // expected error.code of the message
}

// Meta's error codes, grouped by their effect on a message.
var (
	permanentWhatsAppErrors = []whatsAppErrorCase{{130403, "blocked"}, {130472, "recipient_unreachable"},
		{130497, "channel_restricted"}, {131008, "invalid_content"},
		{131009, "invalid_content"}, {131021, "recipient_unreachable"}, {131026, "recipient_unreachable"},
		{131047, "window_closed"}, {131049, "recipient_unreachable"},
		{131050, "opted_out"}, {131051, "invalid_content"}, {131052, "invalid_content"}, {131053, "invalid_content"},
		{131062, "invalid_content"}, {131063, "template_error"}, {132000, "template_error"},
		{132001, "template_error"}, {132005, "template_error"}, {132007, "template_error"}, {132012, "template_error"},
		{132016, "template_error"},
		{132018, "template_error"}, {132068, "template_error"}}
	transientWhatsAppErrors    = []whatsAppErrorCase{{2, ""}, {131000, ""}, {131016, ""}, {133004, ""}}
	unclassifiedWhatsAppErrors = []whatsAppErrorCase{{1, "channel_unavailable"}, {100, "invalid_content"},
		{135000, "invalid_content"}, {3, "channel_auth"}, {10, "channel_auth"},
		{131005, "channel_auth"}, {368, "channel_restricted"}, {131031, "channel_restricted"},
		{131037, "channel_restricted"}, {131048, "channel_restricted"},
		{131064, "channel_restricted"}, {131042, "channel_billing"}, {134011, "channel_billing"}}
	whatsAppLongBackoffErrors = []whatsAppErrorCase{
		{131057, "channel_unavailable"}, {134101, "template_error"}, {132015, "template_error"},
		{132069, "template_error"},
	}
	whatsAppRateLimitErrors = []whatsAppErrorCase{
		{130429, "channel_rate_limited"}, {4, "channel_rate_limited"}, {80007, "channel_rate_limited"},
		{133016, "channel_rate_limited"},
	}
	whatsAppRecipientRateLimitErrors = []whatsAppErrorCase{{131056, "recipient_rate_limited"}}
	fatalWhatsAppErrors              = []whatsAppErrorCase{
		{0, ""}, {33, ""}, {190, ""}, {131045, ""}, {133006, ""}, {133010, ""},
	}
)

// TestEveryWhatsAppErrorCodeIsHandled triggers each of Meta's error codes end to end, with the HTTP
// statuses that Meta is known to use. It checks the following:
//
//   - A permanent error fails the message immediately, with a reason.
//   - A transient error is retried.
//   - An attempt does not count toward the attempt limit if Meta throttled the sending phone
//     number, the recipient or the account.
//   - A fatal error stops the channel until an operator fixes the cause.
//   - Other messages are still sent unless the channel is stopped, and no message is lost.
func TestEveryWhatsAppErrorCodeIsHandled(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	checkAllErrorCodesCovered(t)
	t.Run("per-message", func(t *testing.T) { acceptance.RunOnVirtualTime(t, testPerMessageWhatsAppErrors) })
	t.Run("slow retry", func(t *testing.T) { acceptance.RunOnVirtualTime(t, testLongRetryDelayErrors) })
	t.Run("unclassified", func(t *testing.T) {
		acceptance.RunOnVirtualTime(t, testUnclassifiedErrorsAreRetriedAndRaiseAlert)
	})
	t.Run("throttling", func(t *testing.T) { acceptance.RunOnVirtualTime(t, testWhatsAppThrottlingErrors) })
	t.Run("fatal", func(t *testing.T) { acceptance.RunOnVirtualTime(t, testFatalErrorStopsChannelUntilReload) })
}

// checkAllErrorCodesCovered checks that this file's tables list exactly the codes in the WhatsApp
// channel's table.
func checkAllErrorCodesCovered(t *testing.T) {
	source, err := os.ReadFile("../../../../sink/channel/whatsapp/codes.go")
	must(t, "read the channel's table", err)
	tested := map[string]bool{}
	for _, errorCases := range [][]whatsAppErrorCase{
		permanentWhatsAppErrors, transientWhatsAppErrors, unclassifiedWhatsAppErrors, whatsAppLongBackoffErrors,
		whatsAppRateLimitErrors, whatsAppRecipientRateLimitErrors, fatalWhatsAppErrors,
	} {
		for _, c := range errorCases {
			tested[strconv.Itoa(c.whatsAppCode)] = true
		}
	}
	rows := regexp.MustCompile(`(?m)^\tnewRule\("(\d+)",\s+[a-zA-Z]+[.,(]`).FindAllStringSubmatch(string(source), -1)
	for _, row := range rows {
		if !tested[row[1]] {
			t.Errorf("code %s is in the channel's table, but is not tested", row[1])
		}
	}
	if len(rows) != len(tested) {
		t.Errorf("the channel's table has %d rows, %d are tested", len(rows), len(tested))
	}
}

// testPerMessageWhatsAppErrors covers the errors that affect only a single message. It triggers all
// of them concurrently.
func testPerMessageWhatsAppErrors(t *testing.T) {
	rules := fakes.NewFaultRules(t, 1)
	whatsAppServer := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	n := appliancetest.Start(t, acceptance.WithWhatsApp(t, whatsAppServer))
	whatsAppServer.PostUpdatesTo(n.URL + "/hooks/whatsapp")
	nextPhoneIndex := 0
	start := time.Now()
	type expectedOutcome struct {
		code                  int
		id, status, errorCode string
		wantAttempts          string
	}
	var expectations []expectedOutcome
	submitWithFault := func(c whatsAppErrorCase, faultCount int, fault fakes.Fault, status, wantAttempts string) {
		to := acceptance.PhoneNumber(nextPhoneIndex)
		nextPhoneIndex++
		rules.ForFirstRequestsTo(to, faultCount, fault)
		expectations = append(expectations, expectedOutcome{
			c.whatsAppCode, n.MustSubmit(acceptance.WhatsAppSubmission(to)), status, c.messageErrorCode, wantAttempts,
		})
	}
	for i, c := range permanentWhatsAppErrors {
		submitWithFault(c, 99, fakes.WhatsAppErrorFault([]int{400, 403, 500}[i%3], c.whatsAppCode, 0), "failed",
			"permanent_failure")
	}
	for _, c := range []whatsAppErrorCase{
		{131026, "recipient_unreachable"}, {131047, "window_closed"}, {131049, "recipient_unreachable"},
		{131050, "opted_out"},
	} {
		submitWithFault(c, 99, fakes.WhatsAppAsyncFailure(c.whatsAppCode), "undelivered", "sent")
	}
	// WhatsApp accepts this message and reports the failure later, which leads to a retry.
	submitWithFault(whatsAppErrorCase{132069, "template_error"}, 99, fakes.WhatsAppAsyncFailure(132069), "queued",
		"sent temporary_failure")
	// WhatsApp holds this message, and then drops it. Only in a response is that code retried.
	submitWithFault(whatsAppErrorCase{132015, "template_error"}, 99, fakes.FaultFailQualityAssessment, "undelivered",
		"sent")
	for i, c := range transientWhatsAppErrors {
		submitWithFault(c, 2, fakes.WhatsAppErrorFault([]int{400, 500, 503}[i%3], c.whatsAppCode, 0), "sent or later",
			"temporary_failure temporary_failure sent")
	}
	var healthyIDs []string
	submitHealthy := func() {
		healthyIDs = append(healthyIDs,
			n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(nextPhoneIndex))))
		nextPhoneIndex++
	}
	submitHealthy()

	for _, e := range expectations {
		var v appliancetest.MessageView
		var outcomes []string
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("code %d leads to status %s after the attempts %s",
			e.code, e.status, e.wantAttempts), func() bool {
			v, outcomes = n.GetMessage(e.id), nil
			for _, a := range v.Attempts {
				outcomes = append(outcomes, a.Outcome)
			}
			status, _ := message.ParseStatus(v.Status)
			return (v.Status == e.status ||
				e.status == "sent or later" && (status == message.Sent || message.Sent.CanEventuallyBecome(status))) &&
				strings.Join(outcomes, " ") == e.wantAttempts
		})
		if e.status != "sent or later" && (v.Error.Code != e.errorCode || v.Error.ChannelCode != strconv.Itoa(e.code)) {
			t.Errorf("code %d: got error %+v, want %s", e.code, v.Error, e.errorCode)
		}
		if e.status == "queued" && (v.HoldReason != "retry" || v.NextAttemptAt.Sub(start) < time.Minute) {
			t.Errorf("code %d: hold reason %s until %v, want a retry after at least a minute",
				e.code, v.HoldReason, v.NextAttemptAt)
		}
	}
	for _, id := range healthyIDs {
		appliancetest.Eventually(t, time.Minute, id+" arrives", func() bool {
			return whatsAppServer.TimesAccepted(id) > 0
		})
		if whatsAppServer.TimesAccepted(id) != 1 {
			t.Errorf("%s had no fault and arrived %d times", id, whatsAppServer.TimesAccepted(id))
		}
	}
}

// testLongRetryDelayErrors covers errors that take time to fix, whether by an operator or by
// WhatsApp. A message that gets such an error is retried only after several minutes. The test
// triggers no other kinds of error, because those could lengthen the retry delay that the test
// measures.
func testLongRetryDelayErrors(t *testing.T) {
	rules := fakes.NewFaultRules(t, 1)
	n := appliancetest.Start(t, acceptance.WithWhatsApp(t, acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)))
	start := time.Now()
	for i, c := range whatsAppLongBackoffErrors {
		to := acceptance.PhoneNumber(i)
		rules.ForFirstRequestsTo(to, 1, fakes.WhatsAppErrorFault(400, c.whatsAppCode, 0))
		id := n.MustSubmit(acceptance.WhatsAppSubmission(to))
		var v appliancetest.MessageView
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("code %d has been returned", c.whatsAppCode), func() bool {
			v = n.GetMessage(id)
			return v.Status == "queued" && len(v.Attempts) > 0
		})
		if v.Attempts[0].Outcome != "temporary_failure" || v.Error.Code != c.messageErrorCode ||
			v.Error.ChannelCode != strconv.Itoa(c.whatsAppCode) {
			t.Errorf("code %d: got %+v, want a temporary failure with %s", c.whatsAppCode, v, c.messageErrorCode)
		}
		if v.HoldReason != "retry" || v.NextAttemptAt.Sub(start) < time.Minute {
			t.Errorf("code %d: hold reason %s until %v, want a retry after at least a minute",
				c.whatsAppCode, v.HoldReason, v.NextAttemptAt)
		}
	}
}

// testUnclassifiedErrorsAreRetriedAndRaiseAlert checks that a message is retried after an
// unclassified error, and that an alert fires when all messages get such errors.
func testUnclassifiedErrorsAreRetriedAndRaiseAlert(t *testing.T) {
	rules := fakes.NewFaultRules(t, 1)
	whatsAppServer := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	n := appliancetest.Start(t, acceptance.WithWhatsApp(t, whatsAppServer))
	submitFailing := func(i int, c whatsAppErrorCase) string {
		rules.ForFirstRequestsTo(acceptance.PhoneNumber(i), 99,
			fakes.WhatsAppErrorFault([]int{400, 403}[i%2], c.whatsAppCode, 0))
		return n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(i)))
	}
	for i, c := range append([]whatsAppErrorCase{{200, "channel_auth"}, {299, "channel_auth"}},
		unclassifiedWhatsAppErrors...) {
		id := submitFailing(i, c)
		var v appliancetest.MessageView
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("code %d leads to a retry", c.whatsAppCode), func() bool {
			v = n.GetMessage(id)
			return len(v.Attempts) > 1
		})
		if v.Status != "queued" || v.HoldReason != "retry" || v.Attempts[0].Outcome != "unclassified_failure" ||
			v.Error.Code != c.messageErrorCode {
			t.Errorf("code %d: %+v", c.whatsAppCode, v)
		}
		// other messages are unaffected
		n.WaitForStatus(n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(100+i))), "sent")
	}
	var ids []string
	for i := range 12 {
		ids = append(ids, submitFailing(200+i, unclassifiedWhatsAppErrors[i%8]))
	}
	appliancetest.Eventually(t, time.Minute, "the retries wait for the retry budget", func() bool {
		return n.GetMessage(ids[7]).HoldReason == "retry_budget"
	})
	appliancetest.EventuallyWithSlowPolling(t, 2*time.Minute, "the alert fires", func() bool {
		return acceptance.IsAlertFiring(n.Admin, "messages_rejected")
	})
	for i := range 15 {
		n.WaitForStatus(n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(300+i))), "sent")
	}
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert resolves", func() bool {
		return !acceptance.IsAlertFiring(n.Admin, "messages_rejected")
	})
}

// testWhatsAppThrottlingErrors covers WhatsApp's rate limits per phone number, per recipient and
// per account.
func testWhatsAppThrottlingErrors(t *testing.T) {
	rules := fakes.NewFaultRules(t, 1)
	whatsAppServer := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	n := appliancetest.Start(t, acceptance.WithWhatsApp(t, whatsAppServer))
	submitThrottled := func(to string, fault fakes.Fault, code string) (id string, v appliancetest.MessageView) {
		t.Helper()
		rules.ForFirstRequestsTo(to, 1, fault)
		id = n.MustSubmit(acceptance.WhatsAppSubmission(to))
		appliancetest.Eventually(t, time.Minute, string(fault)+" throttles the message", func() bool {
			v = n.GetMessage(id)
			return v.HoldReason == "throttled" && v.Error.Code != ""
		})
		if v.Status != "queued" || v.Error.Code != code || rules.InjectionCount(fault) == 0 {
			t.Errorf("%s: %+v", fault, v)
		}
		return id, v
	}
	awaitSentOnce := func(id string) {
		t.Helper()
		n.WaitForStatus(id, "sent")
		v := n.GetMessage(id)
		for i, a := range v.Attempts {
			if want := map[bool]string{true: "sent", false: "throttled"}[i == len(v.Attempts)-1]; a.Outcome != want ||
				a.N != i+1 {
				t.Errorf("%s: attempts %+v, want throttled attempts followed by a successful one", id, v.Attempts)
			}
		}
		if whatsAppServer.TimesAccepted(id) != 1 {
			t.Errorf("%s arrived %d times", id, whatsAppServer.TimesAccepted(id))
		}
	}
	// WhatsApp's per-recipient ("pair") rate limit delays only the messages to that recipient.
	id, _ := submitThrottled(acceptance.PhoneNumber(1),
		fakes.WhatsAppErrorWithRetryAfter(429, 131056, retryAfterSeconds), "recipient_rate_limited")
	otherRecipientID := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(2)))
	awaitSentOnce(otherRecipientID)
	if whatsAppServer.TimesAccepted(id) != 0 {
		t.Error("the throttled recipient was not delayed, or other recipients were delayed too")
	}
	secondID := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(1)))
	awaitSentOnce(id)
	awaitSentOnce(secondID)
	// Error 130429 means that the sending phone number has exceeded its rate limit. A single
	// message with this error must not delay other messages.
	id, _ = submitThrottled(acceptance.PhoneNumber(3),
		fakes.WhatsAppErrorWithRetryAfter(400, 130429, retryAfterSeconds), "channel_rate_limited")
	awaitSentOnce(n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(4))))
	if whatsAppServer.TimesAccepted(id) != 0 {
		t.Error("the message did not wait as long as WhatsApp asked")
	}
	awaitSentOnce(id)
	// The remaining rate limit error codes must have the same effect as the first code, which was
	// tested above.
	for i, c := range whatsAppRateLimitErrors[1:] {
		to := acceptance.PhoneNumber(10 + i)
		rules.ForFirstRequestsTo(to, 1, fakes.WhatsAppErrorFault([]int{400, 429}[i%2], c.whatsAppCode, 0))
		awaitSentOnce(n.MustSubmit(acceptance.WhatsAppSubmission(to)))
	}
}

// retryAfterSeconds is the Retry-After value in the fake server's throttling responses.
const retryAfterSeconds = 4

// testFatalErrorStopsChannelUntilReload checks that a fatal error stops the channel without using
// up one of the message's attempts, and that a configuration reload resumes delivery.
func testFatalErrorStopsChannelUntilReload(t *testing.T) {
	rules := fakes.NewFaultRules(t, 1)
	whatsAppServer := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte(fakes.WhatsAppToken), 0o600))
	n := appliancetest.StartFromFile(t,
		appliancetest.NewConfigFile(t,
			fmt.Sprintf(
				"channels: {whatsapp: {enabled: true, base_url: %q, phone_number_id: %q, access_token_file: %q, "+
					"app_secret_file: %[3]q}}\n"+
					"circuit_breaker: {failure_threshold: 1}\n", whatsAppServer.URL(), fakes.WhatsAppNumberID,
				tokenFile)),
		nil)
	errorCases := append([]whatsAppErrorCase{{-100, ""}}, fatalWhatsAppErrors...)
	var ids []string
	for i, c := range errorCases {
		to, fault := acceptance.PhoneNumber(2*i), fakes.WhatsAppErrorFault([]int{400, 401, 403}[i%3], c.whatsAppCode, 0)
		if c.whatsAppCode == -100 {
			fault = fakes.WhatsAppErrorFault(400, 100, 33) // invalid phone number ID
		}
		rules.ForFirstRequestsTo(to, 1, fault)
		id := n.MustSubmit(acceptance.WhatsAppSubmission(to))
		appliancetest.Eventually(t, time.Minute, string(fault)+" stops the channel", func() bool {
			return n.GetMessage(id).HoldReason == "channel_stopped"
		})
		otherMessageID := n.MustSubmit(acceptance.WhatsAppSubmission(acceptance.PhoneNumber(2*i + 1)))
		if i == 0 {
			appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert channel_stopped fires", func() bool {
				return acceptance.IsAlertFiring(n.Admin, "channel_stopped")
			})
			acceptance.AwaitReadiness(t, n, 200, "degraded")
		}
		if v := n.GetMessage(id); v.Status != "queued" || len(v.Attempts) != 0 ||
			whatsAppServer.TimesAccepted(id) != 0 || whatsAppServer.TimesAccepted(otherMessageID) != 0 {
			t.Errorf("%s: %+v, another message arrived %d times",
				fault, v, whatsAppServer.TimesAccepted(otherMessageID))
		}
		_, err := n.Admin.ReloadConfig(context.Background())
		must(t, "reload", err)
		for _, id := range []string{id, otherMessageID} {
			v := n.WaitForStatus(id, "sent")
			if len(v.Attempts) != 1 || v.Attempts[0].N != 1 || whatsAppServer.TimesAccepted(id) != 1 {
				t.Errorf("%s: %+v, arrived %d times", fault, v, whatsAppServer.TimesAccepted(id))
			}
			ids = append(ids, id)
		}
	}
	checkWhatsAppReceivedMessages(t, whatsAppServer, ids, 0)
	acceptance.AwaitReadiness(t, n, 200, "ready")
	s, err := n.Admin.Status(t.Context())
	must(t, "status", err)
	for _, c := range s.Channels {
		if c.StopReason != "" {
			t.Errorf("channel %s is still stopped for %s", c.Name, c.StopReason)
		}
	}
}
