package gateway_test

import (
	"context"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/sink/channel/gateway"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

func TestAccessTokenIsSharedUntilItExpiresOrIsRejected(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var firebase fakes.Firebase
		channel := newPresetChannel(t, "fcm", firebase.ServeHTTP)
		sendAfter := func(wait time.Duration, wantLogins int) {
			t.Helper()
			time.Sleep(wait)
			var senders sync.WaitGroup
			for range 5 {
				senders.Go(func() {
					if _, err := sendText(t, channel, "device", "Hi"); err != nil {
						t.Error(err)
					}
				})
			}
			senders.Wait()
			if got := firebase.Logins(); got != wantLogins {
				t.Errorf("got %d logins, want %d", got, wantLogins)
			}
		}
		sendAfter(0, 1)
		_, _ = sendText(t, channel, "apns:device", "Hi") // a 401 that is not about the token
		sendAfter(58*time.Minute, 1)
		sendAfter(time.Minute, 2)
		firebase.RevokeTokens()
		_, _ = sendText(t, channel, "device", "Hi")
		sendAfter(0, 3)
	})
}

func TestFailedLoginNeverFailsTheMessage(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const stopped, retried = "channel_stopped", "temporary_failure, provider"
		for _, c := range []struct {
			status     int // 0 for no response
			body, want string
		}{
			{400, `{"error": "invalid_grant"}`, stopped}, {307, "", stopped},
			{429, "", retried}, {503, "", retried}, {0, "", retried},
			{200, "<html>", retried}, {200, "{}", retried}, {200, `{"access_token": "a\nb"}`, retried},
		} {
			channel := newPresetChannel(t, "fcm", func(w http.ResponseWriter, r *http.Request) {
				if _, _ = io.ReadAll(r.Body); r.URL.Path != "/token" {
					t.Errorf("%+v: got a request for %s", c, r.URL)
				}
				if c.status == 0 {
					<-r.Context().Done()
					return
				}
				w.Header().Set("Location", "/elsewhere")
				w.WriteHeader(c.status)
				_, _ = io.WriteString(w, c.body)
			})
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			start := time.Now()
			got := describeResult(channel.Send(ctx, &sink.Delivery{}))
			if cancel(); got != c.want || time.Since(start) > time.Second {
				t.Errorf("%+v: got %s after %v", c, got, time.Since(start))
			}
		}
	})
}

func TestInvalidServiceAccountKeyIsExplainedButNotQuoted(t *testing.T) {
	valid := fakes.FirebaseKeyFile("https://example.org", fakes.FirebaseKeyID)
	for want, key := range map[string]string{
		"JSON":         strings.ReplaceAll(valid, `\n`, "\n"),
		"client_email": strings.Replace(valid, "client_email", "email", 1),
		"private_key":  strings.Replace(valid, "MII", "MIIAAAA", 1),
		"token_uri":    strings.Replace(valid, "https:", "http:", 1),
	} {
		settings := loadPreset(t, "fcm")
		settings.ServiceAccount = message.Secret(key)
		_, err := gateway.New(settings, outbound.Dialer{}, nil)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "MII") {
			t.Errorf("got %v, want an error about %s", err, want)
		}
	}
}
