package channels

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/httpapi"
)

// hookSample is an authentic request to a hook.
type hookSample struct {
	route string
	// template is the content. Each of its values is marked as «value». The placeholders $ID,
	// $PROVIDER_ID and $TO stand for the message that the request is about.
	template string
	escape   func(value string) string
	// send sends a new message, and returns it with the function that authenticates content.
	send func() (id string, authenticate func(content string) acceptance.RequestInputs)
}

var markedValuePattern = regexp.MustCompile(`«[^»]*»`)

// longValue is longer than anything that a message may keep of a report. As a number, it overflows.
var longValue = strings.Repeat("7", 20_000)

// invalidValues replace a valid value, for which "«»" stands.
var invalidValues = []string{
	"\x00", "«»\xff", longValue, "«»" + longValue, longValue[:30] + "\xff",
}

var escapeJSON = strings.NewReplacer("\x00", `\u0000`).Replace

// attack replaces each value in turn with each invalid one. Every request is about a new message,
// because a report about a final message changes nothing.
func (s hookSample) attack(t *testing.T, n *appliancetest.Node) {
	prepare := func(template string) (id string, request func() (status int)) {
		id, authenticate := s.send()
		var m httpapi.MessageView
		must(t, "decode the message", json.Unmarshal([]byte(n.MustGet("/v1/messages/"+id)), &m))
		in := authenticate(strings.NewReplacer("«", "", "»", "", "$ID", id, "$TO", m.To,
			"$PROVIDER_ID", strings.TrimPrefix(m.ProviderID, "7 ")).Replace(template))
		method, path, _ := strings.Cut(s.route, " ")
		for parameter, value := range in.PathValues {
			path = strings.Replace(path, parameter, value, 1)
		}
		var header []string
		for name, value := range in.Headers {
			header = append(header, name, value)
		}
		return id, func() int {
			target := path + "?" + in.Query
			status, _ := n.RequestWithoutDefaultHeaders(method, target, in.Body, header...)
			return status
		}
	}
	id, request := prepare(s.template)
	effects := func() string {
		return fmt.Sprint(n.GetMessage(id).Status, n.MustGet("/v1/suppressions?format=csv"),
			n.Metric(`forebay_replies_total{outcome="accepted"}`))
	}
	before := effects()
	if status := request(); status != 200 || effects() == before {
		t.Fatalf("%s: the sample %s has no effect: got %d", s.route, s.template, status)
	}
	for _, span := range markedValuePattern.FindAllStringIndex(s.template, -1) {
		valid := s.template[span[0]:span[1]]
		for _, value := range invalidValues {
			invalid := strings.Replace(s.escape(value), s.escape("«»"), valid, 1)
			id, request := prepare(s.template[:span[0]] + invalid + s.template[span[1]:])
			status := request()
			readStatus, text := n.Request("GET", "/v1/messages/"+id, "")
			if status >= 500 || readStatus != 200 || len(text) > len(longValue)/4 {
				t.Errorf("%s with %.40q for %s: got %d; reading the message got %d and %d bytes",
					s.route, value, valid, status, readStatus, len(text))
			}
		}
	}
}

// sendEmailFor returns a hookSample.send for /hooks/email.
func sendEmailFor(
	n *appliancetest.Node, authenticate func(content string) acceptance.RequestInputs,
) func() (string, func(string) acceptance.RequestInputs) {
	return func() (string, func(string) acceptance.RequestInputs) {
		id := n.MustSubmit(acceptance.EmailTo(strings.ToLower(rand.Text()) + "@example.org"))
		n.WaitForStatus(id, "sent")
		return id, authenticate
	}
}

// emailHookSamples follow RFC 3464, RFC 5965 and "Event Structure" in Mailgun's user manual. The
// bounce mailbox gets the same emails as the relay's hook. Amazon SES needs a real process; see
// TestSESNotificationsWithInvalidValuesAreNotRetried.
func emailHookSamples(n *appliancetest.Node) []hookSample {
	const route = "POST /hooks/email"
	fromRelay := sendEmailFor(n, func(content string) acceptance.RequestInputs {
		return acceptance.RequestInputs{Body: content, Headers: map[string]string{
			"Authorization": "Bearer " + bounceSecret}}
	})
	fromMailgun := sendEmailFor(n, func(content string) acceptance.RequestInputs {
		return acceptance.RequestInputs{Headers: map[string]string{"Content-Type": "application/json"},
			Body: fakes.MailgunReportBody(bounceSecret, time.Now(), rand.Text(), content)}
	})
	report := func(mediaType, fields string) string {
		return "From: «mailer-daemon@example.org»\n" +
			"Content-Type: multipart/report; boundary=b\n\n--b\n\n«Sorry.»\n" +
			"--b\nContent-Type: " + mediaType + "\n\n" + fields + "\n\n" +
			"--b\nContent-Type: text/rfc822-headers\n\nMessage-ID: <«$ID»@«example.org»>\n\n--b--\n"
	}
	unescaped := func(value string) string { return value }
	return []hookSample{
		{route, report("message/delivery-status", "Original-Recipient: rfc822; «$TO»\n"+
			"Final-Recipient: «rfc822»; «$TO»\nAction: «failed»\nStatus: «5.1.1»\n"+
			"Diagnostic-Code: smtp; «550» «User unknown»"), unescaped, fromRelay},
		{route, report("message/feedback-report", "Feedback-Type: «abuse»\n"+
			"Original-Rcpt-To: «$TO»"), unescaped, fromRelay},
		{route, `{"event":"«failed»","severity":"«permanent»","reason":"«bounce»",
			"recipient":"«$TO»","message":{"headers":{"message-id":"«$ID»@example.org"}},
			"user-variables":{"forebay_message_id":"«$ID»"},"delivery-status":{"code":"«550»",
			"enhanced-code":"«5.1.1»","message":"«User unknown»","description":"«None»"}}`,
			escapeJSON, fromMailgun},
	}
}

// whatsAppHookSamples follow Meta's webhook reference.
func whatsAppHookSamples(f *replyFixture) (samples []hookSample) {
	count := 0
	send := func() (string, func(string) acceptance.RequestInputs) {
		count++
		id, _ := f.sendWhatsApp(f.Node, acceptance.PhoneNumber(count))
		_, tag := f.graphAPI.lastMessage()
		return id, func(content string) acceptance.RequestInputs {
			body := strings.ReplaceAll(content, "$TAG", tag)
			return acceptance.RequestInputs{Body: body, Headers: map[string]string{
				"X-Hub-Signature-256": fakes.HubSignature(acceptance.ReplySecret, []byte(body))}}
		}
	}
	for _, updates := range []string{
		`"statuses":[{"id":"«$PROVIDER_ID»","status":"«delivered»","timestamp":"«1770000000»"}]`,
		`"statuses":[{"id":"«$PROVIDER_ID»","status":"failed","timestamp":"1770000000",
			"biz_opaque_callback_data":"«$TAG»","recipient_id":"«49151»","errors":[{"code":131026,
			"message":"«Undeliverable»","error_data":{"details":"«None»"}}]}]`,
		`"messages":[{"id":"«in.$ID»","from":"«49151»","timestamp":"«1770000000»","type":"«text»",
			"context":{"id":"«$PROVIDER_ID»"},"text":{"body":"«Yes»"},"«other»":1}]`,
		`"user_preferences":[{"user_id":"«US.1»","value":"«stop»","detail":"$ID"}]`,
	} {
		samples = append(samples, hookSample{"POST /hooks/whatsapp",
			`{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{
			"metadata":{"phone_number_id":"«7»"},` + updates + `}}]}]}`, escapeJSON, send})
	}
	return samples
}

// smsHookSamples have Twilio's fields, in each of the encodings that the hook takes.
func smsHookSamples(f *replyFixture) []hookSample {
	const route = "/hooks/http/{provider}/{token}"
	replyPath, count := f.replyPath("twilio"), 0
	send := func(isReply, isQuery bool) func() (string, func(string) acceptance.RequestInputs) {
		return func() (string, func(string) acceptance.RequestInputs) {
			count++
			id := f.MustSubmit(smsSubmission("twilio", acceptance.PhoneNumber(count)))
			f.WaitForStatus(id, "sent")
			path := *f.reportPath.Load()
			if isReply {
				path = replyPath
			}
			return id, func(content string) acceptance.RequestInputs {
				in := acceptance.RequestInputs{Body: content, PathValues: map[string]string{
					"{provider}": "twilio", "{token}": path[strings.LastIndex(path, "/")+1:]}}
				if isQuery {
					in.Query, in.Body = content, ""
				}
				return in
			}
		}
	}
	const report = "MessageSid=«SM1»&MessageStatus=«undelivered»&ErrorCode=«30003»&«To»=1"
	const reply = "MessageSid=«$ID»&From=«$TO»&Body=«STOP»&«To»=1"
	return []hookSample{
		{"POST " + route, report, url.QueryEscape, send(false, false)},
		{"POST " + route, reply, url.QueryEscape, send(true, false)},
		{"GET " + route, reply, url.QueryEscape, send(true, true)},
		{"POST " + route, `{"MessageSid":"«$ID»","From":"«$TO»","Body":"«STOP»","«To»":1}`,
			escapeJSON, send(true, false)},
	}
}

func unsubscribeSample(n *appliancetest.Node, relay *fakes.SMTPServer) hookSample {
	return hookSample{"POST /unsubscribe/{token}", "«$MESSAGE».«$MAC» «List-Unsubscribe=One-Click»",
		url.PathEscape, func() (string, func(string) acceptance.RequestInputs) {
			newsletter := acceptance.EmailTo(strings.ToLower(rand.Text()) + "@example.org")
			newsletter["unsubscribe"] = true
			id := n.MustSubmit(newsletter)
			n.WaitForStatus(id, "sent")
			emails := relay.RecentEmails()
			mac := regexp.MustCompile(id + `\.(\w+)`).FindStringSubmatch(emails[len(emails)-1].Text)
			return id, func(content string) acceptance.RequestInputs {
				content = strings.NewReplacer("$MESSAGE", id, "$MAC", mac[1]).Replace(content)
				token, body, _ := strings.Cut(content, " ")
				return acceptance.RequestInputs{Body: body, PathValues: map[string]string{"{token}": token}}
			}
		}}
}

// TestEveryHookToleratesInvalidValues continues TestEveryRequestHasBoundedCost behind the hooks'
// authentication. After a 5xx response, a provider would repeat the same request for days.
func TestEveryHookToleratesInvalidValues(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStoreFixture(t, attackHooks)
}

func attackHooks(t *testing.T, store acceptance.StoreFixture, options ...appliancetest.Option) {
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	f := startReplyFixture(t, append(options, acceptance.WithSMTPRelay(relay), withBounceSecrets(t),
		func(c *config.Config) { c.RateLimiting.Enabled = false })...)
	samples := slices.Concat(emailHookSamples(f.Node), whatsAppHookSamples(f), smsHookSamples(f),
		[]hookSample{unsubscribeSample(f.Node, relay)})
	for route := range httpapi.AccessRules() {
		isSample := func(s hookSample) bool { return s.route == route }
		if strings.HasPrefix(route, "POST /hooks/") && !slices.ContainsFunc(samples, isSample) {
			t.Errorf("%s has no sample", route)
		}
	}
	for _, sample := range samples {
		sample.attack(t, f.Node)
	}
	time.Sleep(time.Minute)
	f.checkCount(`forebay_replies_total{outcome="accepted"}`, float64(len(f.replyBodies("acme"))))
	if store.PG != nil {
		for _, row := range appliancetest.SearchPostgres(t, store.PG.URL(), longValue) {
			if !strings.Contains(row, "reply.received") {
				t.Errorf("the database has %.100s", row)
			}
		}
	}
}
