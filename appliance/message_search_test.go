package appliance_test

import (
	"maps"
	"net/url"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
	"forebay/httpapi/admin"
)

type listedMessage struct {
	To    string `json:"to"`
	Title string `json:"title"`
}

func searchMessages(t *testing.T, n *appliancetest.Node, filter, value string) []listedMessage {
	t.Helper()
	page, err := admin.Call[httpapi.Page[listedMessage]](t.Context(), n.Admin.Client,
		"GET /messages?"+filter+"="+url.QueryEscape(value), nil)
	must(t, "search", err)
	return page.Data
}

func TestSearchTakesPhoneNumbersAsPeopleWriteThem(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		n := appliancetest.Start(t, withCapture)
		spellings := map[string][]string{
			"+4915112345670": {"+49 151 12345670", "0151 12345670", "015112345670",
				"0049 151 12345670", "+49 (0)151 / 123 456-70", "(+49) 151\u00a012345670\u202c"},
			"+4917112345670": {"0171 12345670"},
			"+12015550123":   {"(201) 555-0123", "1-201-555-0123", "201.555.0123"},
			"+390236618300":  {"+39 02 3661 8300", "02 3661 8300"},
			"+5215512345678": {"+52 1 55 1234 5678"},
		}
		for to := range spellings {
			n.MustSubmit(map[string]any{"channel": "whatsapp", "to": to, "body": "b"})
		}
		appliancetest.WaitUntilDrained(t, n.Admin)
		for to, texts := range spellings {
			for _, text := range append(texts, to) {
				if got := searchMessages(t, n, "to", text); len(got) != 1 || got[0].To != to {
					t.Errorf("%s: got %v, want the message to %s", text, got, to)
				}
			}
		}
		if got := searchMessages(t, n, "to", "12345670"); len(got) != 0 {
			t.Errorf("a recipient ID matches other recipients: %v", got)
		}
	})
}

func TestListsShowAnAdminTheTitlesOfMessages(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		type fields = map[string]any
		n := appliancetest.Start(t, withCapture)
		email := func(extra fields) fields {
			maps.Copy(extra, fields{"channel": "email", "to": "a@example.org", "subject": "Hello",
				"body": "b"})
			return extra
		}
		for name, test := range map[string]struct {
			message fields
			want    string
		}{
			"subject":  {email(fields{}), "Hello"},
			"critical": {email(fields{"priority": "critical"}), "Hello"},
			"text":     {fields{"channel": "whatsapp", "to": "+0001", "body": "b"}, ""},
			"template": {fields{"channel": "whatsapp", "to": "+0001",
				"template": fields{"name": "reminder", "language": "en"}}, "reminder"},
		} {
			test.message["client_ref"] = name
			id := n.MustSubmit(test.message)
			time.Sleep(time.Second)
			_, err := admin.Call[fields](t.Context(), n.Admin.Client, "POST /messages/resend",
				fields{"ids": []string{id}, "priority": "low"})
			must(t, "resend", err)
			got := searchMessages(t, n, "client_ref", name)
			if len(got) != 2 || got[0].Title != test.want || got[1].Title != test.want {
				t.Errorf("%s: got %q, want a copy and its original with %q", name, got, test.want)
			}
		}
	})
}
