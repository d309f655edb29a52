package channels

import (
	"encoding/base64"
	"fmt"
	"net/mail"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/standard-webhooks/standard-webhooks/libraries/go"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

type emailServiceFixture struct {
	*appliancetest.Node
	t     *testing.T
	relay *fakes.SMTPServer
}

func startEmailServiceFixture(t *testing.T, options ...appliancetest.Option) emailServiceFixture {
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	options = append(options, acceptance.WithSMTPRelay(relay), withBounceSecrets(t), acceptance.WithEmailServiceKeys(t))
	return emailServiceFixture{appliancetest.Start(t, options...), t, relay}
}

// send sends an email, and fills in an event with what the relay knows: $to, $queueID, ${HEADER}.
func (f emailServiceFixture) send(event, to string, cc ...string) (id, body string) {
	submission := acceptance.EmailTo(to)
	submission["cc"] = append([]string{}, cc...)
	id = f.MustSubmit(submission)
	f.WaitForStatus(id, "sent")
	emails := f.relay.RecentEmails()
	m, err := mail.ReadMessage(strings.NewReader(emails[len(emails)-1].Text))
	must(f.t, "parse the email", err)
	m.Header["To"] = []string{to}
	m.Header["Queueid"] = []string{fmt.Sprint("Q", f.relay.TotalAccepted())}
	return id, os.Expand(event, m.Header.Get)
}

func (f emailServiceFixture) post(body string, header []string) (status int) {
	status, _ = f.RequestWithoutDefaultHeaders("POST", "/hooks/email", body, header...)
	return status
}

func (f emailServiceFixture) count(source, outcome string) float64 {
	return f.Metric(fmt.Sprintf("forebay_reports_total{outcome=%q,source=%q}", outcome, source))
}

func basicAuthHeaders(password string) []string {
	return []string{"Content-Type", "application/json",
		"Authorization", "Basic " + base64.StdEncoding.EncodeToString([]byte("u:"+password))}
}

var emailServiceHeaders = map[string]func(at time.Time, body string) []string{
	"postmark": func(time.Time, string) []string { return basicAuthHeaders(bounceSecret) },
	"resend":   fakes.ResendHeaders,
	"sendgrid": fakes.SendGridHeaders,
}

// postmarkEvent follows the types in models/webhooks/payload of the npm package postmark.
func postmarkEvent(recordType, bounceType string) string {
	addressField := "Email"
	if recordType == "Delivery" {
		addressField = "Recipient"
	}
	return fmt.Sprintf(`{"RecordType":%q,"Type":%q,%q:"$to","ID":42,"ServerID":23,
		"MessageID":"883953f4-6105-42a2-a16a-77a8eac79483","Details":"smtp;550 5.1.1 No such user",
		"Metadata":{"forebay-id":"${X-PM-Metadata-forebay-id}"}}`,
		recordType, bounceType, addressField)
}

// resendEvent follows EmailBouncedEventData in https://github.com/resend/resend-openapi.
func resendEvent(eventType, bounceType string) string {
	return fmt.Sprintf(`{"type":"email.%s","created_at":"2026-11-22T23:41:12.126Z","data":{
		"email_id":"56761188-7520-42d8-8898-ff6fc54ce618","to":["Ann <$to>"],"subject":"Grüße",
		"headers":[{"name":"Forebay-Message-Id","value":"${Forebay-Message-Id}"}],
		"bounce":{"type":%q,"subType":"General","diagnosticCode":["smtp; 550 5.1.1 unknown"]}}}`,
		eventType, bounceType)
}

// sendGridEvent follows SendGrid's "Event Webhook Reference". A spam report has only SendGrid's ID.
func sendGridEvent(event, bounceType string) string {
	ids := `"smtp-id":"${Message-ID}","sg_message_id":"other.filter0001.16648.5515E0B88.0"`
	if event == "spamreport" {
		ids = `"sg_message_id":"$queueID.filter0001.16648.5515E0B88.0"`
	}
	return fmt.Sprintf(`[{"email":"$to","timestamp":1513299569,"event":%q,"type":%q,%s,
		"status":"5.1.1","reason":"550 5.1.1 unknown"}]`+"\r\n", event, bounceType, ids)
}

var hardBounceEvents = map[string]string{
	"postmark": postmarkEvent("Bounce", "HardBounce"),
	"resend":   resendEvent("bounced", "Permanent"),
	"sendgrid": sendGridEvent("bounce", "bounce"),
}

func TestEmailServiceEventsAreApplied(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startEmailServiceFixture(t)
		const resendDelivery = `{"type":"email.delivered","data":{"to":["$to"],`
		for i, c := range []struct {
			source, event, wantStatus string
			wantSuppressed            bool
		}{
			{"postmark", hardBounceEvents["postmark"], "undelivered", true},
			{"postmark", postmarkEvent("Delivery", ""), "delivered", false},
			{"postmark", postmarkEvent("SpamComplaint", "SpamComplaint"), "undelivered", true},
			{"postmark", postmarkEvent("Bounce", "SoftBounce"), "undelivered", false},
			{"postmark", postmarkEvent("Bounce", "Transient"), "sent", false},
			{"postmark", postmarkEvent("Bounce", "AutoResponder"), "sent", false},
			{"postmark", "not JSON", "sent", false},
			{"resend", hardBounceEvents["resend"], "undelivered", true},
			{"resend", resendDelivery + `"email_id":"$queueID"}}`, "delivered", false},
			{"resend", resendDelivery + `"message_id":"${Message-ID}"}}`, "delivered", false},
			{"resend", resendEvent("complained", ""), "undelivered", true},
			{"resend", resendEvent("bounced", "Transient"), "undelivered", false},
			{"resend", resendEvent("suppressed", ""), "undelivered", false},
			{"resend", resendEvent("failed", ""), "undelivered", false},
			{"resend", resendEvent("delivery_delayed", ""), "sent", false},
			{"resend", "not JSON", "sent", false},
			{"sendgrid", hardBounceEvents["sendgrid"], "undelivered", true},
			{"sendgrid", sendGridEvent("delivered", ""), "delivered", false},
			{"sendgrid", sendGridEvent("spamreport", ""), "undelivered", true},
			{"sendgrid", sendGridEvent("bounce", "blocked"), "undelivered", false},
			{"sendgrid", sendGridEvent("dropped", ""), "undelivered", false},
			{"sendgrid", sendGridEvent("deferred", ""), "sent", false},
			{"sendgrid", "not JSON", "sent", false},
		} {
			to := fmt.Sprint(i, "@example.org")
			id, body := f.send(c.event, to)
			code := f.post(body, emailServiceHeaders[c.source](time.Now(), body))
			status, suppressed := f.GetMessage(id).Status, isSuppressed(f.Node, to)
			if code != 200 || status != c.wantStatus || suppressed != c.wantSuppressed {
				t.Errorf("%s: got %d, %s, suppressed = %t", body, code, status, suppressed)
			}
		}
		for source := range emailServiceHeaders {
			if got := f.count(source, "unreadable"); got != 1 {
				t.Errorf("%s: counted %v unreadable reports, want 1", source, got)
			}
		}
	})
}

func TestEmailServiceEventWithoutAuthenticationChangesNothing(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := startEmailServiceFixture(t)
		for source, sign := range emailServiceHeaders {
			id, body := f.send(hardBounceEvents[source], "ann@example.org")
			unsigned, wantCode := []string{"Content-Type", "application/json"}, 403
			headers := [][]string{sign(time.Now(), "[]"), sign(time.Now().Add(-25*time.Hour), body)}
			switch source {
			case "postmark": // which would not retry after 401 or 403
				headers, wantCode = [][]string{unsigned, basicAuthHeaders("wrong")}, 429
			case "sendgrid":
				headers = append(headers, unsigned)
			}
			for _, header := range headers {
				if code := f.post(body, header); code != wantCode {
					t.Errorf("%s, %q: got %d, want %d", source, header, code, wantCode)
				}
			}
			count, status := f.count(source, "rejected"), f.GetMessage(id).Status
			if int(count) != len(headers) || status != "sent" {
				t.Errorf("%s: counted %v rejections, status %s", source, count, status)
			}
		}
		body := fakes.MailgunReportBody(bounceSecret, time.Now(), "a", `{"event":"opened"}`)
		if code := f.post(body, basicAuthHeaders("for a proxy")); code != 200 {
			t.Errorf("Mailgun got %d with a Basic password", code)
		}
	})
}

func TestEmailServiceWithoutKeyIsRejected(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := emailServiceFixture{Node: appliancetest.Start(t)}
		var signer standardwebhooks.Webhook // has the empty secret
		resend := fakes.ResendHeaders(time.Now(), "{}")
		resend[len(resend)-1], _ = signer.Sign("msg_1", time.Now(), []byte("{}"))
		got := []int{f.post("{}", basicAuthHeaders("")), f.post("{}", resend),
			f.post("[]", fakes.SendGridHeaders(time.Now(), "[]"))}
		if !slices.Equal(got, []int{429, 403, 403}) {
			t.Errorf("got %v", got)
		}
	})
}

func TestEmailServiceBatchIsAppliedDespiteUnreadableEvents(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startEmailServiceFixture(t, options...)
		bounce := strings.Trim(hardBounceEvents["sendgrid"], "[]\r\n")
		first, firstEvents := f.send(bounce+","+strings.ReplaceAll(bounce, "$to", "cc@example.org"),
			"ann@example.org", "cc@example.org")
		last, lastEvent := f.send(bounce, "bob@example.org")
		const foreign = `{"event":"delivered","email":"x@example.org","sg_message_id":"x.0"},`
		body := `[7,{"event":"a","event":"b"},` + firstEvents + "," + strings.Repeat(foreign, 250) +
			`{"event":"bounce","email":"ann@example.org","sg_message_id":""},` + lastEvent + "]"
		start := time.Now()
		code := f.post(body, fakes.SendGridHeaders(start, body))
		got := fmt.Sprintln(code, time.Since(start).Truncate(time.Second),
			f.count("sendgrid", "unreadable"), f.GetMessage(first).Status,
			f.GetMessage(last).Status, f.count("sendgrid", "unmatched"))
		if want := "200 1s 3 undelivered undelivered 250\n"; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

// checkBounceIsExplained checks what the account and an operator see in the first attempt.
func (f emailServiceFixture) checkBounceIsExplained(id, response, cause string) {
	f.t.Helper()
	got := f.MustGet("/v1/messages/" + id)
	if !strings.Contains(got, `"response":"`+response+`"`) || strings.Contains(got, `"cause"`) {
		f.t.Errorf("got %s, want the response %q", got, response)
	}
	v, err := admin.Call[httpapi.MessageView](f.t.Context(), f.Admin.Client,
		"GET /messages/"+id, nil)
	must(f.t, "get the message", err)
	if got := v.Attempts[0].Cause; got != "the email bounced: "+cause {
		f.t.Errorf("got the cause %q, want %q", got, cause)
	}
}

func TestBounceIsExplainedInItsAttempt(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startEmailServiceFixture(t, options...)
		const why = `"$to refuses 'Hello' as spam"`
		const resend = `{"data":{"to":["$to"],"message_id":"${Message-ID}",`
		const sendGrid = `[{"email":"$to","smtp-id":"${Message-ID}","reason":` + why
		for i, c := range []struct{ source, event string }{
			{"postmark", strings.Replace(postmarkEvent("Bounce", "Blocked"),
				`"smtp;550 5.1.1 No such user"`, why, 1)},
			{"resend", resend + `"failed":{"reason":` + why + `}},"type":"email.failed"}`},
			{"resend", resend + `"suppressed":{"message":` + why + `}},"type":"email.suppressed"}`},
			{"resend", resend + `"bounce":{"message":` + why + `}},"type":"email.bounced"}`},
			{"sendgrid", sendGrid + `,"event":"dropped"}]`},
			{"sendgrid", sendGrid + `,"event":"bounce"}]`},
		} {
			for _, cc := range [][]string{nil, {"cc@example.org"}} {
				to := fmt.Sprint(i, "@example.org")
				id, body := f.send(c.event, to, cc...)
				f.post(body, emailServiceHeaders[c.source](time.Now(), body))
				f.checkBounceIsExplained(id, to+" refuses 'Hello' as spam", "… refuses '…' as spam")
			}
		}
	})
}

// postPostmarkEvent posts an event about an email, which need not have been sent.
func (f emailServiceFixture) postPostmarkEvent(id, to, recordType, bounceType string) {
	f.t.Helper()
	body := strings.NewReplacer("$to", to, "${X-PM-Metadata-forebay-id}", id).
		Replace(postmarkEvent(recordType, bounceType))
	if code := f.post(body, basicAuthHeaders(bounceSecret)); code != 200 {
		f.t.Errorf("%s: got %d, want 200", recordType, code)
	}
}

func TestEarlyAndLateBouncesAreExplained(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startEmailServiceFixture(t, options...)
		const to, why = "ann@example.org", "smtp;550 5.1.1 No such user"
		id := f.MustSubmit(acceptance.EmailTo(to))
		f.postPostmarkEvent(id, to, "Bounce", "SoftBounce") // before the attempt is recorded
		f.checkBounceIsExplained(id, why, why)

		id, _ = f.send("", to)
		f.postPostmarkEvent(id, to, "Delivery", "")
		f.postPostmarkEvent(id, to, "Bounce", "SoftBounce")
		f.checkBounceIsExplained(id, why, why)
		if v := f.GetMessage(id); v.Status != "delivered" || !v.Final || v.Error.Code != "" {
			t.Errorf("the bounce has changed the delivered email to %+v", v)
		}
	})
}

func TestComplaintAboutNewsletterBlocksOnlyNewsletters(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startEmailServiceFixture(t, options...)
		const to = "ann@example.org"
		newsletter := acceptance.EmailTo(to)
		newsletter["headers"] = map[string]string{"List-Unsubscribe": "<https://example.org/u>"}
		for _, submission := range []map[string]any{newsletter, acceptance.EmailTo(to)} {
			id := f.MustSubmit(submission)
			f.WaitForStatus(id, "sent")
			f.postPostmarkEvent(id, to, "SpamComplaint", "SpamComplaint")
			f.WaitForStatus(f.MustSubmit(submission), "suppressed")
		}
	})
}

func TestCauseOfBounceHidesForwardingTarget(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := startEmailServiceFixture(t, options...)
		const why = "550 ann.private@example.net over quota, see /help?u=ann%40example.net"
		id, body := f.send(strings.Replace(postmarkEvent("Bounce", "SoftBounce"),
			"smtp;550 5.1.1 No such user", why, 1), "ann@example.org")
		f.post(body, basicAuthHeaders(bounceSecret))
		f.checkBounceIsExplained(id, why, "550 … over quota, see …")
	})
}
