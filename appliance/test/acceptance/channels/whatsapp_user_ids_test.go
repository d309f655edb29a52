package channels

import (
	"encoding/json"
	"net/url"
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

const (
	whatsAppUserID       = "BR.1234567890123456789"
	whatsAppParentUserID = "US.ENT.118157992aB886844830"
)

func mustRequest(
	t *testing.T, n *appliancetest.Node, wantStatus int, method, path, body string, header ...string,
) string {
	t.Helper()
	status, text := n.Request(method, path, body, header...)
	if status != wantStatus {
		t.Fatalf("%s %s %s: got %d %s, want %d", method, path, body, status, text, wantStatus)
	}
	return text
}

func textToWhatsApp(to string) string {
	return `{"channel": "whatsapp", "to": "` + to + `", "body": "text"}`
}

// Meta must get a user ID as it was written, although suppression lists store it in lowercase.
func TestWhatsAppUserIDIsSentListedSuppressedAndErased(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		rules := fakes.NewFaultRules(t, 1).ForRecipient(whatsAppUserID, fakes.WhatsAppAsyncFailure(131026))
		meta := acceptance.NewUnlimitedWhatsAppServer(t, 1, rules)
		n := appliancetest.Start(t, append(options, acceptance.WithWhatsApp(t, meta))...)
		meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
		n.WaitForStatus(n.MustSubmit(acceptance.WhatsAppSubmission(whatsAppUserID)), "undelivered")
		meta.PauseUpdates()

		const to = whatsAppParentUserID
		submit := func() string { return n.MustSubmit(acceptance.WhatsAppSubmission(to)) }
		id := submit()
		n.WaitForStatus(id, "sent")
		var request map[string]any
		must(t, "parse the request", json.Unmarshal(meta.LastBody(), &request))
		if request["recipient"] != to || request["to"] != nil {
			t.Errorf("Meta got %s", meta.LastBody())
		}
		for _, spelling := range []string{to, strings.ToLower(to)} {
			if list := n.MustGet("/v1/messages?to=" + url.QueryEscape(spelling)); !strings.Contains(list, id) {
				t.Errorf("the messages to %s are %s", spelling, list)
			}
		}

		mustRequest(t, n, 204, "PUT", "/v1/suppressions/"+to, "{}")
		n.WaitForStatus(submit(), "suppressed")
		exported := n.MustGet("/v1/suppressions?format=csv")
		mustRequest(t, n, 204, "DELETE", "/v1/suppressions/"+to, "")
		n.WaitForStatus(submit(), "sent")
		mustRequest(t, n, 204, "PUT", "/v1/suppressions", exported, "Content-Type", "text/csv")
		n.WaitForStatus(submit(), "suppressed")

		erased, err := n.Admin.EraseWithOptOuts(t.Context(), to)
		if err != nil || erased.Erased != 4 {
			t.Errorf("erase: got %+v, %v, want 4 messages", erased, err)
		}
		for _, path := range []string{"/v1/messages", "/v1/suppressions"} {
			if text := n.MustGet(path); strings.Contains(strings.ToUpper(text), strings.ToUpper(to)) {
				t.Errorf("%s after the erasure: %s", path, text)
			}
		}
	})
}

func TestWhatsAppUserIDMustBeWellFormedAndInAllowedCountry(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t,
			acceptance.WithWhatsApp(t, acceptance.NewUnlimitedWhatsAppServer(t, 1, fakes.NewFaultRules(t, 1))),
			func(c *config.Config) { c.Channels.WhatsApp.AllowedCountries = []string{"BR"} })
		n.WaitForStatus(n.MustSubmit(acceptance.WhatsAppSubmission(whatsAppUserID)), "sent")
		for to, want := range map[string]string{
			whatsAppParentUserID:             "but is in US",
			"ZZ.123":                         "no known country",
			"br.123":                         "user ID",
			"BR.":                            "user ID",
			"BR.1,BR.2":                      "user ID",
			"BR." + strings.Repeat("1", 129): "user ID",
		} {
			if text := mustRequest(t, n, 422, "POST", "/v1/messages",
				textToWhatsApp(to)); !strings.Contains(text, want) {
				t.Errorf("%s: got %s, want %q", to, text, want)
			}
		}
	})
}
