package acceptance

import (
	"encoding/base64"
	"encoding/json"
	"io"
	"math/rand/v2"
	"net/http"
	"net/mail"
	"net/url"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/appliancetest"
	"forebay/appliance/testenv/sim"
	"forebay/appliance/tracking"
	"forebay/httpapi/admin"
	"forebay/sink/sinktest"
)

func lastMail(relay *sinktest.SMTPServer) sinktest.Email {
	all := relay.RecentEmails()
	return all[len(all)-1]
}

// TestRecipientsWithNames: a name shows in the mail, and everything else goes by the address.
func TestRecipientsWithNames(t *testing.T) {
	simulate(t, func(t *testing.T) {
		relay := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, withMail(relay))
		const ann = "Ann Example <ann@example.org>"
		order := mailTo(ann)
		order["cc"] = []string{"Größe, Bob <bob@example.org>"}
		order["bcc"] = []string{"Hidden <eve@example.org>"}
		order["reply_to"] = `"Billing \"EU\"" <billing@example.org>`
		id := n.MustSubmit(order)
		n.WaitForStatus(id, "sent")
		got := lastMail(relay)
		if got.To != "ann@example.org bob@example.org eve@example.org" {
			t.Errorf("the relay was told to send to %s", got.To)
		}
		m, err := mail.ReadMessage(strings.NewReader(got.Text))
		must(t, "read the mail", err)
		for header, want := range map[string]mail.Address{
			"To":       {Name: "Ann Example", Address: "ann@example.org"},
			"Cc":       {Name: "Größe, Bob", Address: "bob@example.org"},
			"Reply-To": {Name: `Billing "EU"`, Address: "billing@example.org"},
		} {
			list, _ := m.Header.AddressList(header)
			if diff := cmp.Diff([]*mail.Address{&want}, list); diff != "" {
				t.Errorf("%s (-want +got):\n%s", header, diff)
			}
		}
		if strings.Contains(got.Text, "Hidden") {
			t.Errorf("the mail names who gets a blind copy:\n%s", got.Text)
		}

		for _, to := range []string{"ann@example.org", ann} {
			_, list := n.Request(http.MethodGet, "/v1/messages?to="+url.QueryEscape(to), "")
			if !strings.Contains(list, id) || !strings.Contains(list, `"to":"ann@example.org"`) {
				t.Errorf("the search for %s: %s", to, list)
			}
		}
		for fields, want := range map[string]int{
			`"to":"Ann\r\nBcc: eve <ann@example.org>"`:                      422,
			`"to":"ann@example.org","names":{"ann@example.org":"\r\nBcc:"}`: 400,
		} {
			body := `{"channel":"email","subject":"Hello","body":"text",` + fields + `}`
			if status, text := n.Request(http.MethodPost, "/v1/messages", body); status != want {
				t.Errorf("%s: %d %s, want %d", fields, status, text, want)
			}
		}

		n.Request(http.MethodPut, "/v1/suppressions/Bob%20%3Cbob@example.org%3E", "")
		n.WaitForStatus(n.MustSubmit(mailTo("Somebody Else <Bob@example.org>")), "suppressed")
		n.WaitForStatus(n.MustSubmit(order), "suppressed") // for its copy

		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "to": ann, "body": "note"}), "stored")
		erased, err := admin.Call[tracking.ErasureResponse](t.Context(), n.Admin.Client, "POST /erasures",
			tracking.DataSubject{To: ann})
		if err != nil || erased.Erased != 3 {
			t.Errorf("erased %+v, %v; want two mails and a note", erased, err)
		}
	})
}

// TestInvoices: one of the usual size fits into the request. Who has a larger one is told what to
// do, and if they do that, it arrives.
func TestInvoices(t *testing.T) {
	simulate(t, func(t *testing.T) {
		large := make([]byte, 2<<20)
		_, _ = rand.NewChaCha8([32]byte{}).Read(large)
		usual := large[:300<<10]
		files := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write(large)
		}))
		defer files.Close()
		relay := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, withMail(relay))
		invoice := func(field string, value any) map[string]any {
			order := mailTo("ann@example.org")
			order["attachments"] = []any{map[string]any{"filename": "invoice.pdf", field: value}}
			return order
		}
		arrives := func(order map[string]any, file []byte) {
			t.Helper()
			n.WaitForStatus(n.MustSubmit(order), "sent")
			text := strings.ReplaceAll(lastMail(relay).Text, "\r\n", "")
			if !strings.Contains(text, base64.StdEncoding.EncodeToString(file)) {
				t.Errorf("the mail of %d bytes lacks its file of %d", len(text), len(file))
			}
		}
		arrives(invoice("content", usual), usual)

		body, err := json.Marshal(invoice("content", large))
		must(t, "write the request", err)
		status, text := n.Request(http.MethodPost, "/v1/messages", string(body))
		if status != http.StatusRequestEntityTooLarge ||
			!strings.Contains(text, "http.max_body_bytes") || !strings.Contains(text, "attachments[].url") {
			t.Errorf("an invoice of 2 MiB: %d %s", status, text)
		}
		arrives(invoice("url", files.URL+"/4711.pdf"), large)
	})
}

// TestDigitsStayText: a receiver that goes by the content type must not make a number of a code.
func TestDigitsStayText(t *testing.T) {
	simulate(t, func(t *testing.T) {
		arrived := make(chan string, 1)
		receiver := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			arrived <- r.Header.Get("Content-Type") + " " + string(body)
		}))
		defer receiver.Close()
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		for want, order := range map[string]map[string]any{
			"text/plain; charset=utf-8 471100": {"body": "471100"},
			`application/json "471100"`:        {"payload": "471100"},
			"application/json 471100":          {"payload": 471100},
		} {
			order["channel"], order["to"] = "webhook", receiver.URL
			n.WaitForStatus(n.MustSubmit(order), "delivered")
			if got := <-arrived; got != want {
				t.Errorf("%v arrives as %s, want %s", order, got, want)
			}
		}
	})
}
