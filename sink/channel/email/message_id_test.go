package email

import (
	"fmt"
	"net/mail"
	"strings"
	"testing"

	"github.com/go-json-experiment/json"

	"forebay/wal/message"
)

// Whichever headers a client sets, the reports from every source name the client's own message.
func TestReportsIdentifyMessageDespiteClientHeaders(t *testing.T) {
	forged := fmt.Sprintf(`{"order": 7, %q: "%s"}`, mailgunIDVariable, newDelivery(2, "").Record.ID)
	for _, headers := range []map[string]string{
		{"Message-ID": "<ticket-7@example.org>"},
		{"message-id": "<ticket-7@example.org>", "x-mailgun-variables": forged},
		{"x-mailgun-variables": forged},
	} {
		r := newDelivery(1, "a@example.org").Record
		r.Parts = &message.ChannelFields{Headers: headers}
		var text strings.Builder
		_, _ = renderMail(&r, &mail.Address{Address: "b@example.org"}, r.Recipients()).WriteTo(&text)
		sent, err := mail.ReadMessage(strings.NewReader(text.String()))
		if err != nil || len(sent.Header["Message-Id"]) != 1 {
			t.Fatalf("got %v, want one Message-ID in:\n%s", err, &text)
		}
		check := func(reports []Report, err error) {
			t.Helper()
			if err != nil || len(reports) != 1 || reports[0].ID != r.ID || reports[0].ProviderIDs != nil {
				t.Errorf("%v: got %+v, %v; want a report for %s", headers, reports, err, r.ID)
			}
		}
		check(ParseReports([]byte("Content-Type: multipart/report; boundary=b\n\n" +
			"--b\nContent-Type: message/feedback-report\n\nFeedback-Type: abuse\n\n" +
			"--b\nContent-Type: message/rfc822\n\n" + text.String() + "\n--b--\n")))

		var sesHeaders []string
		for name, values := range sent.Header {
			sesHeaders = append(sesHeaders, fmt.Sprintf(`{"name":%q,"value":%q}`, name, values[0]))
		}
		check(parseSESNotification([]byte(`{"delivery":{"recipients":["a@example.org"]},` +
			`"mail":{"messageId":"1","headers":[` + strings.Join(sesHeaders, ",") + `]}}`)))

		variables := sent.Header.Get("X-Mailgun-Variables")
		if headers["x-mailgun-variables"] != "" && !strings.Contains(variables, `"order": 7`) {
			t.Errorf("the client's variable is missing from %s", variables)
		}
		const format = `{"event":"delivered","user-variables":%s,"message":{"headers":{"message-id":%q}}}`
		var event mailgunEvent
		body := fmt.Appendf(nil, format, variables, sent.Header.Get("Message-Id"))
		if err := json.Unmarshal(body, &event, lenientJSON); err != nil {
			t.Fatal(err)
		}
		check(event.toReports())
	}
}

func TestCustomMessageIDNeverBecomesProviderID(t *testing.T) {
	const id = "<id=4ABC@example.org>"
	r := newDelivery(1, "a@example.org").Record
	r.Parts = &message.ChannelFields{Headers: map[string]string{"Message-ID": id}}
	m := renderMail(&r, &mail.Address{Address: "b@example.org"}, r.Recipients())
	for reply, want := range map[string]string{"2.0.0 OK " + id: "", id + " queued as 5DEF": "5DEF"} {
		if got := parseQueueID(withoutCustomMessageID(reply, m)); got != want {
			t.Errorf("%s: got %q, want %q", reply, got, want)
		}
	}
}

func TestReplyWithNothingButAnIDSetsProviderID(t *testing.T) {
	const id = "56761188-7520-42d8-8898-ff6fc54ce618"
	for reply, want := range map[string]string{id: id, "Accepted": "", "2.0.0 OK": ""} {
		if got := parseQueueID(reply); got != want {
			t.Errorf("%s: got %q, want %q", reply, got, want)
		}
	}
}
