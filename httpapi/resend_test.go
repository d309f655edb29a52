package httpapi

import (
	"context"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/wal/message"
)

// Resending a message submits a copy under a new message ID. The copy still uses the original's ID
// as its webhook ID, because receivers use the webhook ID to detect duplicates.
func TestResendSubmitsCopyUnderNewID(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, lifecycle := newLifecycleFixture(t)
		originalID := f.mustSubmit(t,
			`{"channel":"email","to":"a@b.example","subject":"s","body":"x","client_ref":"r","priority":"high",`+
				`"ttl_seconds":60,"metadata":{"k":"v"},"send_at":"`+time.Now().Add(time.Hour).Format(time.RFC3339)+`"}`)
		pendingID := f.mustSubmit(t, `{"channel":"archive","body":"y"}`)
		lifecycle.inFlightIDs[pendingID] = true
		resend := func(id message.ID, body string, header ...string) (int, string) {
			rec := f.do("POST", "/v1/messages/"+id.String()+"/resend", body, header...)
			return rec.Code, rec.Body.String()
		}
		for range 2 { // the second iteration resends the copy that the first iteration created
			walRecords := f.wal.allRecords()
			lastID := walRecords[len(walRecords)-1].ID
			if lastID == pendingID {
				lastID = originalID
			}
			if status, text := resend(lastID, ""); status != http.StatusAccepted ||
				strings.Contains(text, lastID.String()) {
				t.Fatalf("resend: got %d %s, want 202 with a new ID", status, text)
			}
			walRecords = f.wal.allRecords()
			r := walRecords[len(walRecords)-1]
			if r.ID == lastID || r.WebhookID() != originalID || r.ResendOf != originalID || r.Body != "x" ||
				r.To != "a@b.example" ||
				r.Priority != message.High || r.ClientRef != "r" || len(r.Metadata) != 1 || !r.SendAt.IsZero() ||
				r.TTL.Seconds() != 60 {
				t.Errorf("got resent message %+v", r)
			}
		}
		endpointMessage := &message.Message{
			Account: testAccount, Channel: message.ChannelWebhook, To: "ep_abcdefghijklmnop", Body: "x",
		}
		f.wal.AppendBatch(t.Context(), []*message.Message{endpointMessage}, make([]message.Receipt, 1))
		walRecords := f.wal.allRecords()
		deliveryID := walRecords[len(walRecords)-1].ID
		recordCountBefore := len(walRecords)
		for range 2 {
			if status, text := resend(originalID, "{}", "Idempotency-Key", "k"); status != http.StatusAccepted {
				t.Errorf("resend with an Idempotency-Key: got %d %s, want 202", status, text)
			}
		}
		if n := len(f.wal.allRecords()) - recordCountBefore; n != 1 {
			t.Errorf("a retried request was accepted %d times, want once", n)
		}
		for _, c := range []struct {
			id     message.ID
			body   string
			header []string
			status int
			code   string
		}{
			{pendingID, "", nil, 409, "not_resendable"},
			{message.ID{1}, "", nil, 404, "not_found"},
			{originalID, `{"endpoint":"ep_1"}`, nil, 422, "#/endpoint"},
			{originalID, `{"to":"x"}`, nil, 400, "malformed"},
			{originalID, `{}`, []string{"Content-Type", "text/plain"}, 415, "unsupported_media_type"},
			{originalID, "", []string{"Authorization", ""}, 401, "unauthenticated"},
			{originalID, "", []string{"Authorization", "Bearer " + suspendedAPIKey}, 403, "suspended"},
			{originalID, "", []string{"Authorization", "Bearer " + endpointsScopeAPIKey}, 403, "sent to an endpoint"},
			// An API key that is restricted to webhook endpoints may resend a message that was sent
			// to an endpoint. This resend fails only because the account's plan does not include
			// webhooks.
			{deliveryID, "", []string{"Authorization", "Bearer " + endpointsScopeAPIKey}, 403,
				"does not include the channel webhook"},
		} {
			if status, text := resend(c.id, c.body, c.header...); status != c.status ||
				!strings.Contains(text, c.code) {
				t.Errorf("%v %s: %d %s, want %d with %s", c.id, c.body, status, text, c.status, c.code)
			}
		}
	})
}

// A bulk resend resends each of an endpoint's messages with low priority. Repeating the request
// does not resend any message a second time.
func TestBulkResendResendsEachMessageOnce(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, _ := newLifecycleFixture(t, func(c *Config) {
			c.Endpoints, c.Keys = newFakeEndpoints(t),
				fixedPlanKeyService{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, MaxConcurrent: 1000}}
		})
		for _, to := range []string{"ep_one", "ep_other", "ep_one"} {
			m := &message.Message{
				Account: testAccount, Channel: message.ChannelWebhook, Priority: message.High, To: to, Body: "x",
			}
			f.wal.AppendBatch(t.Context(), []*message.Message{m}, make([]message.Receipt, 1))
		}
		newestID := f.wal.allRecords()[2].ID
		resend := func(id, body string, status int, want string) {
			t.Helper()
			if rec := f.do("POST", "/v1/endpoints/"+id+"/resend", body); rec.Code != status ||
				!strings.Contains(rec.Body.String(), want) {
				t.Errorf("%s: %d %s, want %d with %s", body, rec.Code, rec.Body, status, want)
			}
		}
		// By default only failed messages are resent, and no message has failed.
		resend("ep_one", `{"since":"2020-01-01T00:00:00Z"}`, 200, `"resent":0`)
		resend("ep_one", `{"since":"2020-01-01T00:00:00Z","status":"all"}`, 200, `{"resent":2,"has_more":false}`)
		appendCount := len(f.wal.batchSizes)
		resend("ep_one", `{"since":"2020-01-01T00:00:00Z","status":"all"}`, 200, `{"resent":0,"has_more":false}`)
		if n := len(f.wal.batchSizes) - appendCount; n != 0 {
			t.Errorf("the repeated request made %d WAL appends, want none", n)
		}
		resend("ep_one", `{"since":"2020-01-01T00:00:00Z","until":"later"}`, 422, `#/until`)
		resend("ep_one", `{"since":"2020-01-01T00:00:00Z","until":"2019-01-01T00:00:00Z"}`, 422, `later than since`)
		resend("ep_one", `{"since":"soon","status":"odd","cursor":"x"}`, 422, `#/cursor`)
		// ep_other belongs to another account.
		resend("ep_other", `{"since":"2020-01-01T00:00:00Z","status":"all"}`, 404, "not_found")
		walRecords := f.wal.allRecords()
		if lastRecord := walRecords[len(walRecords)-1]; len(walRecords) != 5 || lastRecord.ResendOf != newestID ||
			lastRecord.Priority != message.Low || lastRecord.To != "ep_one" {
			t.Errorf("got %d messages, the last being %+v; want 5, the last a low-priority resend of the newest",
				len(walRecords), lastRecord)
		}
	})
}

// Any number of resends can wait for memory, so none may have read its message by then.
func TestResendReservesMemoryBeforeItReadsTheMessage(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, _ := newLifecycleFixture(t)
		original := &message.Message{Account: testAccount, Channel: message.ChannelArchive,
			Body: "x"}
		receipt, err := f.wal.Append(t.Context(), original)
		if err != nil {
			t.Fatal(err)
		}
		var reservedBytes atomic.Int64
		f.messages.beforeGet = func(context.Context) error {
			reservedBytes.Store(f.intake.bodyBudget.BytesInUse())
			return nil
		}
		rec := f.do("POST", "/v1/messages/"+receipt.ID.String()+"/resend", "")
		if rec.Code != http.StatusAccepted {
			t.Fatalf("resend: got %d %s, want 202", rec.Code, rec.Body)
		}
		if got, want := reservedBytes.Load(), int64(f.limits.Load().MaxBodyBytes); got != want {
			t.Errorf("%d bytes were reserved during the read, want %d", got, want)
		}
	})
}
