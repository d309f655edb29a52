package httpapi

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/wal/message"
)

// TestResend: sending again accepts a copy of the message, which receivers know by the first one's id.
func TestResend(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w, life := newLifeWorld(t)
		first := w.submitted(t, `{"channel":"email","to":"a@b.example","subject":"s","body":"x","client_ref":"r","priority":"high","ttl_seconds":60,"metadata":{"k":"v"},"send_at":"`+time.Now().Add(time.Hour).Format(time.RFC3339)+`"}`)
		waits := w.submitted(t, `{"channel":"archive","body":"y"}`)
		life.late[waits] = true
		again := func(id message.ID, body string, header ...string) (int, string) {
			rec := w.do("POST", "/v1/messages/"+id.String()+"/resend", body, header...)
			return rec.Code, rec.Body.String()
		}
		for range 2 { // the second time it is the copy that is sent again
			all := w.log.all()
			last := all[len(all)-1].ID
			if last == waits {
				last = first
			}
			if status, text := again(last, ""); status != http.StatusAccepted || strings.Contains(text, last.String()) {
				t.Fatalf("send again: %d %s", status, text)
			}
			all = w.log.all()
			r := all[len(all)-1]
			if r.ID == last || r.WebhookID() != first || r.ResendOf != first || r.Body != "x" || r.To != "a@b.example" ||
				r.Priority != message.High || r.ClientRef != "r" || len(r.Metadata) != 1 || !r.SendAt.IsZero() || r.TTL.Seconds() != 60 {
				t.Errorf("sent again as %+v", r)
			}
		}
		toEndpoint := &message.Message{Account: testAccount, Channel: message.ChannelWebhook, To: "ep_abcdefghijklmnop", Body: "x"}
		w.log.AppendBatch(t.Context(), []*message.Message{toEndpoint}, make([]message.Receipt, 1))
		all := w.log.all()
		delivery := all[len(all)-1].ID
		before := len(all)
		for range 2 {
			if status, text := again(first, "{}", "Idempotency-Key", "k"); status != http.StatusAccepted {
				t.Errorf("with a key: %d %s", status, text)
			}
		}
		if n := len(w.log.all()) - before; n != 1 {
			t.Errorf("a repeated request was accepted %d times", n)
		}
		for _, c := range []struct {
			id     message.ID
			body   string
			header []string
			status int
			code   string
		}{
			{waits, "", nil, 409, "not_resendable"},
			{message.ID{1}, "", nil, 404, "not_found"},
			{first, `{"endpoint":"ep_1"}`, nil, 422, "#/endpoint"},
			{first, `{"to":"x"}`, nil, 400, "malformed"},
			{first, `{}`, []string{"Content-Type", "text/plain"}, 415, "unsupported_media_type"},
			{first, "", []string{"Authorization", ""}, 401, "unauthenticated"},
			{first, "", []string{"Authorization", "Bearer " + suspendedKey}, 403, "suspended"},
			{first, "", []string{"Authorization", "Bearer " + endpointsKey}, 403, "sent to an endpoint"},
			// The key may send this one again; only the plan of this test has no webhooks.
			{delivery, "", []string{"Authorization", "Bearer " + endpointsKey}, 403, "does not have channel webhook"},
		} {
			if status, text := again(c.id, c.body, c.header...); status != c.status || !strings.Contains(text, c.code) {
				t.Errorf("%v %s: %d %s, want %d with %s", c.id, c.body, status, text, c.status, c.code)
			}
		}
	})
}

// TestResendMany: what went to an endpoint is sent again with low priority, once.
func TestResendMany(t *testing.T) {
	onBothPaths(t, func(t *testing.T) {
		w, _ := newLifeWorld(t, func(c *Config) {
			c.Endpoints, c.Keys = newGroup(t), onPlan{plan: Plan{RequestsPerMinute: 1000, Burst: 1000, Concurrent: 1000}}
		})
		for _, to := range []string{"ep_one", "ep_other", "ep_one"} {
			m := &message.Message{Account: testAccount, Channel: message.ChannelWebhook, Priority: message.High, To: to, Body: "x"}
			w.log.AppendBatch(t.Context(), []*message.Message{m}, make([]message.Receipt, 1))
		}
		first := w.log.all()[0].ID
		again := func(id, body string, status int, want string) {
			t.Helper()
			if rec := w.do("POST", "/v1/endpoints/"+id+"/resend", body); rec.Code != status || !strings.Contains(rec.Body.String(), want) {
				t.Errorf("%s: %d %s, want %d with %s", body, rec.Code, rec.Body, status, want)
			}
		}
		again("ep_one", `{"since":"2020-01-01T00:00:00Z"}`, 200, `"resent":0`) // none has failed
		again("ep_one", `{"since":"2020-01-01T00:00:00Z","status":"all"}`, 200, `{"resent":2,"has_more":false}`)
		again("ep_one", `{"since":"2020-01-01T00:00:00Z","status":"all"}`, 200, `{"resent":0,"has_more":false}`)
		again("ep_one", `{"since":"soon","status":"odd","cursor":"x"}`, 422, `#/cursor`)
		again("ep_other", `{"since":"2020-01-01T00:00:00Z","status":"all"}`, 404, "not_found") // another account's
		all := w.log.all()
		if last := all[len(all)-1]; len(all) != 5 || last.ResendOf != first || last.Priority != message.Low || last.To != "ep_one" {
			t.Errorf("%d messages, the last is %+v", len(all), last)
		}
	})
}
