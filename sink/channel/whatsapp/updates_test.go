package whatsapp

import (
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv/fakes"
	"forebay/sink"
	"forebay/wal/message"
)

func TestOnlyValidlySignedReportsAreAccepted(t *testing.T) {
	body := []byte(`{"object":"whatsapp_business_account","entry":[]}`)
	const validSignature = "sha256=d3e4f9da0ce6c71ab3dba55929b8eeeee2455349e534924ead19f98d143e904f"
	for name, test := range map[string]struct {
		secret, header, body string
		want                 bool
	}{
		"vector":       {"app-secret", validSignature, string(body), true},
		"other secret": {"app-secre7", validSignature, string(body), false},
		"other body":   {"app-secret", validSignature, string(body) + " ", false},
		"truncated":    {"app-secret", validSignature[:len(validSignature)-2], string(body), false},
		"no prefix":    {"app-secret", validSignature[7:], string(body), false},
		"none":         {"app-secret", "", string(body), false},
		"no secret":    {"", fakes.HubSignature("", body), string(body), false},
	} {
		if got := sink.VerifySignature(test.secret, test.header, "sha256=", []byte(test.body)); got != test.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}

func TestVerifySubscription(t *testing.T) {
	for name, test := range map[string]struct {
		token, query, want string
		ok                 bool
	}{
		"good": {"t0ken", "hub.mode=subscribe&hub.challenge=1158201444&hub.verify_token=t0ken",
			"1158201444", true},
		"wrong token": {"t0ken", "hub.mode=subscribe&hub.challenge=1&hub.verify_token=t0ke", "", false},
		"other mode":  {"t0ken", "hub.mode=unsubscribe&hub.challenge=1&hub.verify_token=t0ken", "", false},
		"no token":    {"", "hub.mode=subscribe&hub.challenge=1&hub.verify_token=", "", false},
		"nothing":     {"t0ken", "", "", false},
	} {
		query, err := url.ParseQuery(test.query)
		if err != nil {
			t.Fatal(err)
		}
		if got, ok := VerifySubscription(test.token, query); got != test.want || ok != test.ok {
			t.Errorf("%s: got %q, %v", name, got, ok)
		}
	}
}

func TestParseReports(t *testing.T) {
	id := message.NewID(1_800_000_000_000, 1, 1, message.Normal, 7)
	status := func(overrides ...any) map[string]any {
		m := map[string]any{"id": "wamid.1", "status": "delivered", "timestamp": "1795432800",
			"recipient_id":             "967771234567",
			"biz_opaque_callback_data": SignMessageIDFunc(fakeSignMessageID).callbackData(fakes.WhatsAppNumberID, id),
			"pricing":                  map[string]any{"billable": true}}
		for i := 0; i < len(overrides); i += 2 {
			m[overrides[i].(string)] = overrides[i+1]
		}
		return m
	}
	at := time.Unix(1795432800, 0).UTC()
	want := message.Report{Channel: message.ChannelWhatsApp, ProviderID: fakes.WhatsAppNumberID + " wamid.1", ID: id,
		Status: message.Delivered, At: at, PhoneNumberID: fakes.WhatsAppNumberID}
	editedReports := func(f func(*message.Report)) []message.Report {
		r := want
		f(&r)
		return []message.Report{r}
	}
	failedStatus := func(code int) map[string]any {
		return status("status", "failed", "errors", []any{map[string]any{"code": code, "title": "Ünzustellbar"}})
	}
	for name, test := range map[string]struct {
		status any
		want   []message.Report
	}{
		"delivered": {status(), []message.Report{want}},
		"read": {status("status", "read"),
			editedReports(func(r *message.Report) { r.Status = message.Read })},
		"played": {status("status", "played"),
			editedReports(func(r *message.Report) { r.Status = message.Read })},
		"sent": {status("status", "sent"),
			editedReports(func(r *message.Report) { r.Status = message.Sent })},
		"numeric timestamp": {status("timestamp", 1795432800), []message.Report{want}},
		"foreign id": {status("biz_opaque_callback_data", "another's"),
			editedReports(func(r *message.Report) { r.ID = message.ID{} })},
		"id of another number": {
			status("biz_opaque_callback_data", SignMessageIDFunc(fakeSignMessageID).callbackData("222", id)),
			editedReports(func(r *message.Report) { r.ID = message.ID{} }),
		},
		"id without a proof": {status("biz_opaque_callback_data", id.String()),
			editedReports(func(r *message.Report) { r.ID = message.ID{} })},
		"no wamid": {status("id", ""), editedReports(func(r *message.Report) { r.ProviderID = "" })},
		"no IDs":   {status("id", "", "biz_opaque_callback_data", ""), nil},
		"deleted":  {status("status", "deleted"), nil},
		"bad time": {status("timestamp", "yesterday"), nil},
		"failed": {failedStatus(131026), editedReports(func(r *message.Report) {
			r.Status = message.Undelivered
			r.Failure = &message.Failure{
				Code: "recipient_unreachable", Category: "recipient", ChannelCode: "131026",
				Message: classificationByCode["131026"].Text,
			}
		})},
		"failed for a payment": {failedStatus(131042), editedReports(func(r *message.Report) {
			r.Status = message.Queued
			r.Failure = &message.Failure{
				Code: "channel_billing", Category: "account", ChannelCode: "131042",
				Message: classificationByCode["131042"].Text, Retryable: true,
			}
		})},
		"failed temporarily": {failedStatus(131000), editedReports(func(r *message.Report) {
			r.Status = message.Queued
			r.Failure = &message.Failure{
				Code: "channel_unavailable", Category: "channel", ChannelCode: "131000",
				Message: classificationByCode["131000"].Text, Retryable: true,
			}
		})},
		"failed with an unknown code": {failedStatus(131999), editedReports(func(r *message.Report) {
			r.Status = message.Queued
			r.Failure = &message.Failure{
				Code: "invalid_content", Category: "content", ChannelCode: "131999",
				Message: "WhatsApp rejected the message.", Retryable: true,
			}
		})},
		"failed without a reason": {status("status", "failed"), editedReports(func(r *message.Report) {
			r.Status = message.Undelivered
			r.Failure = &message.Failure{
				Code: "delivery_failed", Category: "channel",
				Message: "WhatsApp could not deliver the message and gave no reason.",
			}
		})},
	} {
		updates, err := ParseUpdates(fakes.WhatsAppStatusBody(test.status), fakeSignMessageID)
		got := updates.Reports
		if err != nil {
			t.Errorf("%s: %v", name, err)
		}
		for i := range test.want {
			test.want[i].Pricing = &message.Pricing{Billable: true} // as in every WhatsAppStatusBody
		}
		if diff := cmp.Diff(test.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestParseReportsIgnoresNotificationsWithoutMessageStatus(t *testing.T) {
	for name, body := range map[string]string{
		"incoming": `{"object":"whatsapp_business_account","entry":[{"changes":[{"field":"messages",` +
			`"value":{"messages":[{"from":"1","text":{"body":"\ud83d"}}]}}]}]}`,
		"template": `{"object":"whatsapp_business_account",` +
			`"entry":[{"changes":[{"field":"message_template_status_update","value":{"statuses":7}}]}]}`,
		"malformed statuses": `{"object":"whatsapp_business_account","entry":[{"changes":[{"field":"messages",` +
			`"value":{"statuses":"none"}}]}]}`,
		"repeated names": `{"object":"x","object":"whatsapp_business_account","entry":[]}`,
	} {
		if got, err := ParseUpdates([]byte(body), fakeSignMessageID); err != nil || len(got.Reports) > 0 {
			t.Errorf("%s: got %v, %v", name, got, err)
		}
	}
	for name, body := range map[string]string{"no JSON": "x", "page": `{"object":"page"}`, "list": "[]", "empty": ""} {
		if _, err := ParseUpdates([]byte(body), fakeSignMessageID); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}

// A malformed status update does not affect the other updates in the same body.
func TestParseReportsSkipsMalformedUpdate(t *testing.T) {
	body := `{"object":"whatsapp_business_account","entry":[{"changes":[{"field":"messages","value":{"statuses":[
		{"id":"wamid.1","status":"failed","timestamp":"1770000000","errors":[{"code":"131026"}]},
		{"id":"wamid.2","status":"sent","timestamp":"1770000000"}]}}]}]}`
	updates, err := ParseUpdates([]byte(body), fakeSignMessageID)
	got, skippedErrs := updates.Reports, updates.ReportErrs
	if err != nil || len(got) != 1 || got[0].ProviderID != " wamid.2" || len(skippedErrs) != 1 ||
		!strings.Contains(skippedErrs[0].Error(), "wamid.1") {
		t.Errorf("got reports %v, skipped %v, error %v", got, skippedErrs, err)
	}
}

// The fields and their values are from Meta's "Status messages webhook reference".
func TestStatusIsReportedWhateverItsPricingIs(t *testing.T) {
	for pricing, want := range map[string]string{
		`{"billable":true,"pricing_model":"PMP","type":"regular","category":"marketing"}`: "&{true marketing regular}",

		`{"billable":true,"pricing_model":"CBP","category":"service"}`: "&{true service }",
		`{"billable":false,"type":"regular"}`:                          "&{false  regular}",
		`{"type":"regular","category":"utility"}`:                      "&{true utility regular}",
		`{"type":"free_entry_point"}`:                                  "&{false  free_entry_point}",
		`{"type":"` + strings.Repeat("x", 129) + `"}`:                  "<nil>",
		`{"type":"\u0000"}`:                                            "<nil>",
		`{"billable":1}`:                                               "<nil>",
		`{}`:                                                           "<nil>",
		`null`:                                                         "<nil>",
	} {
		updates, err := ParseUpdates([]byte(`{"object":"whatsapp_business_account","entry":[{"changes":[{"value":
			{"statuses":[{"id":"wamid.1","status":"sent","timestamp":"1770000000","pricing":`+pricing+`}]}}]}]}`),
			fakeSignMessageID)
		if err != nil || len(updates.Reports) != 1 {
			t.Errorf("%s: got %+v, %v", pricing, updates, err)
		} else if got := fmt.Sprint(updates.Reports[0].Pricing); got != want {
			t.Errorf("%s: got %s, want %s", pricing, got, want)
		}
	}
}

// FuzzParseReports checks that no body makes the parser panic and that every returned report is
// valid.
func FuzzParseReports(f *testing.F) {
	f.Add(fakes.WhatsAppStatusBody(map[string]any{
		"id": "wamid.1", "status": "failed", "timestamp": "1795432800", "errors": []any{map[string]any{"code": 1}},
	}))
	f.Fuzz(func(t *testing.T, body []byte) {
		updates, err := ParseUpdates(body, fakeSignMessageID)
		for _, r := range updates.Reports {
			if err != nil || !r.Valid() {
				t.Errorf("got %+v, %v", r, err)
			}
		}
	})
}

// The first text is from https://github.com/chatwoot/chatwoot/issues/13540.
func TestMediaErrorIsTemporaryIfItsDetailsNameATemporaryStatus(t *testing.T) {
	const download = "Downloading media from weblink failed with http code "
	for details, want := range map[string]sink.Outcome{
		download + "429, status message Too Many Requests": sink.OutcomeTemporaryFailure,
		download + "408": sink.OutcomeTemporaryFailure,
		download + "502, status message Bad Gateway":    sink.OutcomeTemporaryFailure,
		"The server responded with HTTP 503.":           sink.OutcomeTemporaryFailure,
		download + "404, status message Not Found":      sink.OutcomePermanentFailure,
		download + "5000":                               sink.OutcomePermanentFailure,
		"The sticker has 512 by 429 pixels and 500 KB.": sink.OutcomePermanentFailure,
		"Unsupported Document mime type text/html.":     sink.OutcomePermanentFailure,
	} {
		graphError := fmt.Sprintf(`{"code":131053,"error_data":{"details":%q}}`, details)

		_, err := classifyResponse(readResponse(&http.Response{StatusCode: 400,
			Body: io.NopCloser(strings.NewReader(`{"error":` + graphError + `}`))}, time.Now()), testRecipient)
		direct := sink.AsDeliveryError(err)

		updates, err := ParseUpdates([]byte(`{"object":"whatsapp_business_account","entry":[{"changes":[{"value":{
			"metadata":{"phone_number_id":"7"},
			"statuses":[{"id":"a","status":"failed","timestamp":"1770000000","errors":[`+graphError+`]}]}}]}]}`),
			fakeSignMessageID)
		if err != nil || len(updates.Reports) != 1 {
			t.Fatalf("got %+v, %v", updates, err)
		}
		stored := updates.Reports[0].Failure
		reported := new(Channel).ClassifyReport(stored)

		if direct.Outcome != want || reported != direct.Classification || stored.ChannelCode != "131053" {
			t.Errorf("%s: got %+v in a response, and %+v with %+v in a report; want %v",
				details, direct, reported, stored, want)
		}
	}
}
