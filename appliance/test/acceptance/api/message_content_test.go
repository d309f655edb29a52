package api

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

	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

// TestDisplayNamesAppearOnlyInHeaders checks that a display name, such as "Ann Example", appears
// only in the email's headers. The SMTP envelope, message search, the suppression list and erasure
// must use the bare address.
func TestDisplayNamesAppearOnlyInHeaders(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, acceptance.WithSMTPRelay(relay))
		const ann = "Ann Example <ann@example.org>"
		fields := acceptance.EmailTo(ann)
		fields["cc"] = []string{"Größe, Bob <bob@example.org>"}
		fields["bcc"] = []string{"Hidden <eve@example.org>"}
		fields["reply_to"] = `"Billing \"EU\"" <billing@example.org>`
		id := n.MustSubmit(fields)
		n.WaitForStatus(id, "sent")
		got := acceptance.LastEmail(relay)
		if got.To != "ann@example.org bob@example.org eve@example.org" {
			t.Errorf("got envelope recipients %s, want the three bare addresses", got.To)
		}
		m, err := mail.ReadMessage(strings.NewReader(got.Text))
		must(t, "parse the email", err)
		for header, want := range map[string]mail.Address{
			"To":       {Name: "Ann Example", Address: "ann@example.org"},
			"Cc":       {Name: "Größe, Bob", Address: "bob@example.org"},
			"Reply-To": {Name: `Billing "EU"`, Address: "billing@example.org"},
		} {
			addresses, _ := m.Header.AddressList(header)
			if diff := cmp.Diff([]*mail.Address{&want}, addresses); diff != "" {
				t.Errorf("%s (-want +got):\n%s", header, diff)
			}
		}
		if strings.Contains(got.Text, "Hidden") {
			t.Errorf("the email reveals the Bcc recipient:\n%s", got.Text)
		}

		for _, to := range []string{"ann@example.org", ann} {
			_, listBody := n.Request(http.MethodGet, "/v1/messages?to="+url.QueryEscape(to), "")
			if !strings.Contains(listBody, id) ||
				!strings.Contains(listBody, `"to":"ann@example.org"`) {
				t.Errorf("search for %s: got %s, want the message with its bare address", to,
					listBody)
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
		n.WaitForStatus(n.MustSubmit(acceptance.EmailTo("Somebody Else <Bob@example.org>")), "suppressed")
		withBobInCc := n.MustSubmit(fields)
		n.WaitForStatus(withBobInCc, "sent")
		if leftOut := n.GetMessage(withBobInCc).LeftOut; len(leftOut) != 1 || leftOut[0].Address != "bob@example.org" {
			t.Errorf("got the left-out recipients %+v, want Bob", leftOut)
		}

		n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "to": ann, "body": "note"}), "stored")
		erasureResponse, err := admin.Call[erasure.Response](t.Context(), n.Admin.Client, "POST /erasures",
			erasure.DataSubject{To: ann})
		if err != nil || erasureResponse.Erased != 3 {
			t.Errorf("erased %+v, %v; want two emails and a note", erasureResponse, err)
		}
	})
}

// A file the size of a typical invoice can be embedded in the request as an attachment. A larger
// file is rejected, with the advice to attach it by URL. Attaching the larger file by URL must
// succeed.
func TestOversizedAttachmentNeedsURL(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		large := make([]byte, 2<<20)
		_, _ = rand.NewChaCha8([32]byte{}).Read(large)
		typicalAttachment := large[:600<<10]
		fileServer := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_, _ = w.Write(large)
		}))
		defer fileServer.Close()
		relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSMTPRelay(relay))
		emailWithInvoice := func(field string, value any) map[string]any {
			fields := acceptance.EmailTo("ann@example.org")
			fields["attachments"] = []any{map[string]any{"filename": "invoice.pdf", field: value}}
			return fields
		}
		wantAttachment := func(fields map[string]any, file []byte) {
			t.Helper()
			n.WaitForStatus(n.MustSubmit(fields), "sent")
			text := strings.ReplaceAll(acceptance.LastEmail(relay).Text, "\r\n", "")
			if !strings.Contains(text, base64.StdEncoding.EncodeToString(file)) {
				t.Errorf("the email of %d bytes lacks its attachment of %d bytes", len(text), len(file))
			}
		}
		wantAttachment(emailWithInvoice("content", typicalAttachment), typicalAttachment)

		body, err := json.Marshal(emailWithInvoice("content", large))
		must(t, "encode the request", err)
		status, text := n.Request(http.MethodPost, "/v1/messages", string(body))
		if status != http.StatusRequestEntityTooLarge ||
			!strings.Contains(text, "http.max_body_bytes") || !strings.Contains(text, "attachments[].url") {
			t.Errorf("invoice of 2 MiB: got %d %s, want 413 with advice", status, text)
		}
		wantAttachment(emailWithInvoice("url", fileServer.URL+"/4711.pdf"), large)
	})
}

// TestNumericBodyIsSentAsText checks that a body of digits, such as a login code, is sent as text.
// If it were sent as JSON, the receiver would parse it as a number.
func TestNumericBodyIsSentAsText(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		received := make(chan string, 1)
		receiver := sim.NewServer(t, http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			received <- r.Header.Get("Content-Type") + " " + string(body)
		}))
		defer receiver.Close()
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		for want, fields := range map[string]map[string]any{
			"text/plain; charset=utf-8 471100": {"body": "471100"},
			`application/json "471100"`:        {"payload": "471100"},
			"application/json 471100":          {"payload": 471100},
		} {
			fields["channel"], fields["to"] = "webhook", receiver.URL
			n.WaitForStatus(n.MustSubmit(fields), "delivered")
			if got := <-received; got != want {
				t.Errorf("%v arrives as %s, want %s", fields, got, want)
			}
		}
	})
}
