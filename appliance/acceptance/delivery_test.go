package acceptance

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/reload"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// TestDelivery: messages reach a real HTTP server through a real appliance, with
// retries, rejections, send_at, and over a restart.
func TestDelivery(t *testing.T) {
	t.Parallel()
	stores(t, func(t *testing.T, options ...appliancetest.Option) {
		options = append(options, appliancetest.WithWebhooks)
		n := appliancetest.Start(t, options...)
		r := appliancetest.NewWebhookReceiver(t)

		// Two failed attempts are retried.
		r.FailNext("/a", 2)
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/a", "body": `{"x":1}`, "callback_url": "https://127.0.0.1:1/never"})
		v := n.WaitForStatus(id, "delivered")
		if got := r.Bodies("/a"); len(got) != 1 || got[0] != `{"x":1}` || len(v.Attempts) != 3 || !v.Final {
			t.Errorf("%d calls, %+v", len(got), v)
		}

		// A private address is rejected after acceptance.
		id = n.MustSubmit(map[string]any{"channel": "webhook", "to": "https://10.1.2.3/x", "body": "x"})
		if v := n.WaitForStatus(id, "rejected"); v.Error.Code == "" || !v.Final {
			t.Errorf("rejected without a reason: %+v", v)
		}

		// A scheduled message is sent at send_at, and no earlier.
		id = n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/b", "body": "x", "send_at": time.Now().Add(time.Hour).Format(time.RFC3339)})
		if v := n.WaitForStatus(id, "scheduled"); v.HoldReason != "scheduled" {
			t.Errorf("hold reason %q", v.HoldReason)
		}
		sendAt := time.Now().Add(3 * time.Second).Truncate(time.Second)
		id = n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/c", "body": "x", "send_at": sendAt.Format(time.RFC3339)})
		time.Sleep(time.Until(sendAt) - time.Nanosecond)
		synctest.Wait()
		if len(r.Bodies("/c")) != 0 {
			t.Error("sent before send_at")
		}
		time.Sleep(time.Nanosecond + time.Millisecond)
		synctest.Wait()
		if len(r.Bodies("/c")) != 1 {
			t.Error("not sent within a millisecond of send_at")
		}
		n.WaitForStatus(id, "delivered")
		if len(r.Bodies("/b")) != 0 {
			t.Error("sent before its time")
		}

		// Each message is sent exactly once across a graceful restart.
		total := testenv.Rounds(100, 500)
		var ids []string
		for i := range total {
			ids = append(ids, n.MustSubmit(map[string]any{"channel": "webhook", "to": fmt.Sprint(r.URL, "/many", i%7), "body": fmt.Sprint(i)}))
			time.Sleep(5 * time.Millisecond) // so that the restart finds messages in every stage
			if i == total/2 {
				key := n.APIKey
				n = n.Restart()
				n.APIKey = key
			}
		}
		for _, id := range ids {
			n.WaitForStatus(id, "delivered")
		}
		arrivals := r.DeliveryCounts()
		for _, id := range ids {
			if arrivals[id] != 1 {
				t.Fatalf("%s was sent %d times", id, arrivals[id])
			}
		}
	})
}

var callbackKind = regexp.MustCompile(`"type":"(message\.\w+)"`)

// toldInOrder holds the feed's events of a message against the table of statuses,
// and the last of them against what became of it.
func toldInOrder(t *testing.T, f *appliancetest.StatusStream, id, fate string) {
	t.Helper()
	appliancetest.Eventually(t, time.Minute, id+" is told to be "+fate, func() bool { return slices.Contains(f.UpdateKinds(id), "message."+fate) })
	kinds := f.UpdateKinds(id)
	var before message.Status
	for _, kind := range kinds {
		now, ok := message.ParseStatus(strings.TrimPrefix(kind, "message."))
		if !ok || before.Valid() && !before.CanReach(now) {
			t.Errorf("%s was told to be %v", id, kinds)
		}
		before = now
	}
	if before.String() != fate {
		t.Errorf("%s was told to be %v, and is %s", id, kinds, fate)
	}
}

// TestEveryChangeIsTold: the feed of an account has each change of a message in its
// order, also from scheduled to queued, but no attempts; its callback address has each
// status that the message came to. Callbacks live as long as webhooks do by configuration.
func TestEveryChangeIsTold(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) { c.Channels.Webhook.DefaultTTL = 2 * time.Hour })
		r := appliancetest.NewWebhookReceiver(t)
		r.FailNext("/to", 1)
		feed := n.OpenStream()
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/to", "body": "x", "callback_url": r.URL + "/told",
			"send_at": time.Now().Add(6 * time.Second).Format(time.RFC3339Nano)})
		n.WaitForStatus(id, "delivered")
		kinds := func() []string { return feed.UpdateKinds(id) }
		want := []string{"message.scheduled", "message.queued", "message.delivered"}
		appliancetest.Eventually(t, time.Minute, "the feed and the callback address have the end", func() bool {
			return slices.Contains(kinds(), "message.delivered") && len(r.Bodies("/told")) >= 4
		})
		if diff := cmp.Diff(want, kinds()); diff != "" {
			t.Errorf("the feed (-want +got):\n%s", diff)
		}
		callbacks, err := n.Admin.Messages(t.Context(), appliancetest.MessageQuery{ClientRef: id, Limit: 10})
		must(t, "list callbacks", err)
		if len(callbacks.Data) == 0 {
			t.Error("no callback is listed")
		}
		for _, text := range callbacks.Data {
			var c struct {
				AcceptedAt time.Time `json:"accepted_at"`
				ExpiresAt  time.Time `json:"expires_at"`
			}
			if err := json.Unmarshal(text, &c); err != nil || c.ExpiresAt.Sub(c.AcceptedAt) != 2*time.Hour {
				t.Errorf("%v: a callback lives for %s", err, c.ExpiresAt.Sub(c.AcceptedAt))
			}
		}
		var told []string
		for _, body := range r.Bodies("/told") {
			if m := callbackKind.FindStringSubmatch(body); m != nil {
				told = append(told, m[1])
			}
		}
		slices.Sort(told) // they are sent side by side
		if diff := cmp.Diff([]string{"message.delivered", "message.queued", "message.scheduled", "message.sent"}, told); diff != "" {
			t.Errorf("the callback address (-want +got):\n%s", diff)
		}
	})
}

// TestWhatTheDatabaseIsWaitedForSaysSo: what was accepted while the database is down
// and needs it, is told to wait for it, at once, and by itself no more.
func TestWhatTheDatabaseIsWaitedForSaysSo(t *testing.T) {
	simulate(t, func(t *testing.T) {
		pg := sinktest.StartPostgres(t)
		n := appliancetest.Start(t, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
			c.Database.ConnectionTimeout = 2 * time.Second
		})
		pg.Stop(sinktest.StopFast)
		id := n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
		appliancetest.Eventually(t, time.Minute, "it waits for the store", func() bool {
			v := n.GetMessage(id)
			return v.Status == "accepted" && v.HoldReason == "store_down"
		})
		pg.Start()
		if v := n.WaitForStatus(id, "stored"); v.HoldReason != "" {
			t.Errorf("once stored it waits for %q", v.HoldReason)
		}
	})
}

// TestTestKeys: messages of a test key go the whole way but for the call to the
// provider, and their recipients choose what becomes of them, on every channel. With
// another key these recipients are none.
func TestTestKeys(t *testing.T) {
	simulate(t, func(t *testing.T) {
		mails := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
		meta := freeWhatsApp(t, 1, nil)
		hooks := appliancetest.NewWebhookReceiver(t)
		n := appliancetest.Start(t, appliancetest.WithWebhooks, withWhatsApp(t, meta), func(c *config.Config) {
			e := &c.Channels.Email
			e.Enabled, e.Host, e.Port, e.TLS, e.From = true, mails.Host(), mails.Port(), "none", "noreply@example.org"
		})
		live := n.APIKey
		key, err := n.Admin.CreateKey(t.Context(), "acme", cluster.CreateKeyRequest{Test: true})
		must(t, "make a test key", err)
		n.APIKey = key.Secret
		outcomes := []struct{ digit, name, status, code string }{{"1", "delivered", "delivered", ""}, {"2", "failed", "failed", "recipient_unreachable"},
			{"3", "slow", "delivered", ""}, {"4", "throttled", "delivered", ""}}
		type sent struct{ id, status, code, name string }
		var all []sent
		send := func(channel, to, status, code, name string) {
			order := map[string]any{"channel": channel, "to": to, "body": "b", "callback_url": hooks.URL + "/told"}
			if channel == "email" {
				order["subject"] = "s"
			}
			all = append(all, sent{n.MustSubmit(order), status, code, name})
		}
		for _, o := range outcomes {
			send("whatsapp", "+0001234567"+o.digit, o.status, o.code, o.name)
			send("email", o.name+"@test.invalid", o.status, o.code, o.name)
			send("webhook", "https://test.invalid/"+o.name, o.status, o.code, o.name)
		}
		send("whatsapp", number(1), "delivered", "", "")
		send("whatsapp", "+4915112345672", "delivered", "", "") // nobody's wish, but a number
		send("email", "somebody@example.org", "delivered", "", "")
		send("webhook", hooks.URL+"/real", "delivered", "", "")
		for _, s := range all {
			v := n.WaitForStatus(s.id, s.status)
			if v.Error.Code != s.code || !v.Final || len(v.Attempts) == 0 {
				t.Errorf("%+v: got %+v", s, v)
			}
			if first := v.Attempts[0].Outcome; s.name == "throttled" && (len(v.Attempts) != 2 || first != "throttled" || v.Attempts[1].N != 2) || s.name != "throttled" && len(v.Attempts) != 1 {
				t.Errorf("%+v: attempts %+v", s, v.Attempts)
			}
			appliancetest.Eventually(t, time.Minute, "the end of "+s.id+" is told", func() bool {
				return strings.Contains(strings.Join(hooks.Bodies("/told"), "\n"), `"type":"message.`+s.status+`"`) && strings.Contains(strings.Join(hooks.Bodies("/told"), "\n"), s.id)
			})
		}
		if mails.TotalAccepted()+meta.TotalAccepted()+len(hooks.Bodies("/real")) != 0 {
			t.Errorf("test messages left: %d mails, %d to WhatsApp, %d webhooks", mails.TotalAccepted(), meta.TotalAccepted(), len(hooks.Bodies("/real")))
		}
		if u, err := n.Admin.Usage(t.Context(), "acme", ""); err != nil || u.Total != 0 {
			t.Errorf("test messages are counted: %+v, %v", u, err)
		}
		n.APIKey = live // the same recipients, and a control that others are sent to
		for channel, to := range map[string]string{"whatsapp": "+00012345671", "email": "delivered@test.invalid", "webhook": hooks.URL + "/real"} {
			order := map[string]any{"channel": channel, "to": to, "body": "b"}
			if channel == "email" {
				order["subject"] = "s"
			}
			want := map[string]string{"whatsapp": "rejected", "email": "sent", "webhook": "delivered"}[channel]
			n.WaitForStatus(n.MustSubmit(order), want)
		}
		if mails.TotalAccepted() != 1 || meta.TotalAccepted() != 0 || len(hooks.Bodies("/real")) != 1 {
			t.Errorf("of a live key: %d mails, %d to WhatsApp, %d webhooks, want 1, 0 and 1", mails.TotalAccepted(), meta.TotalAccepted(), len(hooks.Bodies("/real")))
		}
	})
}

// TestDueLaterOfAChannel: the status counts for each channel what is due later, also what
// was before a restart, and no longer what is canceled.
func TestDueLaterOfAChannel(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks)
		later := func(want int) func() bool {
			return func() bool {
				s, err := n.Admin.Status(t.Context())
				must(t, "ask for the status", err)
				return len(s.Channels) == 1 && s.Channels[0].Name == "webhook" && s.Channels[0].Deferred == want
			}
		}
		var id string
		for range 3 {
			id = n.MustSubmit(map[string]any{"channel": "webhook", "to": "http://127.0.0.1:1/", "body": "b", "send_at": time.Now().Add(time.Hour)})
		}
		appliancetest.Eventually(t, time.Minute, "three messages are due later", later(3))
		n = n.Restart()
		appliancetest.Eventually(t, time.Minute, "three messages are due later after the restart", later(3))
		_, err := n.Admin.CancelMessage(t.Context(), id)
		must(t, "cancel one", err)
		appliancetest.Eventually(t, time.Minute, "two are left", later(2))
		must(t, "stop", n.Stop())
	})
}

// TestHoldReasonOfAChannelThatIsOff: a message waits for a breaker that is held open, for its
// channel while that is switched off, and then for the breaker again.
func TestHoldReasonOfAChannelThatIsOff(t *testing.T) {
	simulate(t, func(t *testing.T) {
		n, f := appliancetest.StartWithoutFileWatch(t, "")
		r := appliancetest.NewWebhookReceiver(t)
		turn := func(on bool) {
			t.Helper()
			f.Write(fmt.Sprintf("channels: {webhook: {enabled: %v, allow_cidrs: [127.0.0.0/8], allow_http: true}}\n", on))
			if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied {
				t.Fatalf("switch the channel, on: %v: %+v", on, r)
			}
		}
		turn(true)
		_, err := n.Admin.ForceBreaker(t.Context(), "webhook", "open")
		must(t, "hold the breaker open", err)
		id := n.MustSubmit(map[string]any{"channel": "webhook", "to": r.URL + "/held", "body": "b"})
		waits := func(want string) {
			t.Helper()
			appliancetest.Eventually(t, time.Minute, "the message waits for "+want, func() bool { return n.GetMessage(id).HoldReason == want })
		}
		waits("breaker_open")
		turn(false)
		waits("channel_disabled")
		turn(true)
		waits("breaker_open")
		turn(false)
		_, err = n.Admin.ForceBreaker(t.Context(), "webhook", "auto")
		must(t, "let the breaker go", err)
		waits("channel_disabled")
		turn(true)
		n.WaitForStatus(id, "delivered")
		if got := len(r.Bodies("/held")); got != 1 {
			t.Errorf("the message was sent %d times", got)
		}
		must(t, "stop", n.Stop())
	})
}
