package main

import (
	"net/http"
	"net/http/httptest"
	"path"
	"strings"
	"sync/atomic"
	"testing"
)

// `message follow` prints each status change and exits with code 1 when the message fails. `message
// show` prints the attempts as a table, followed by the provider's responses.
func TestMessageFollowAndShowPrintAttempts(t *testing.T) {
	const queuedJSON = `{"id":"m1","account":"acme","channel":"email","status":"queued","final":false,"priority":"normal","hold_reason":"retry","next_attempt_at":"2026-11-23T13:25:00.000Z","accepted_at":"2026-11-23T13:20:00.123Z",
		"attempts":[{"n":1,"at":"2026-11-23T13:20:01.000Z","outcome":"temporary_failure","channel_code":"450 4.2.0","duration_ms":112,"cause":"greylisted","response":"450 4.2.0 Greylisted\nTry again"}]}`
	failedJSON := strings.NewReplacer(`"queued","final":false`, `"failed","final":true`,
		`"hold_reason":"retry","next_attempt_at":"2026-11-23T13:25:00.000Z",`,
		`"error":{"code":"invalid_recipient","channel_code":"550 5.1.1","message":"No such mailbox."},`).
		Replace(queuedJSON)
	var requests atomic.Int32
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		if requests.Add(1) < 3 {
			_, _ = w.Write([]byte(queuedJSON))
			return
		}
		_, _ = w.Write([]byte(failedJSON))
	}))
	t.Cleanup(api.Close)
	o := runCommand(t, t.TempDir(), nil, "message", "follow", "m1", "--server", api.URL)
	lines := strings.Split(strings.TrimSpace(o.stdout), "\n")
	if o.exitCode != 1 || len(lines) != 2 ||
		!strings.Contains(lines[0], "queued, hold reason: retry, next attempt at: 2026-11-23 ") ||
		!strings.Contains(lines[1], "failed, error: invalid_recipient 550 5.1.1 No such mailbox.") ||
		!strings.Contains(o.stderr, "message m1 was not delivered") {
		t.Errorf("follow: %+v", o)
	}
	o = runCommand(t, t.TempDir(), nil, "message", "show", "m1", "--server", api.URL)
	if o.exitCode != 0 || !strings.Contains(o.stdout,
		"N  AT                   OUTCOME            CHANNEL CODE  DURATION MS  CAUSE\n"+
			"1  2026-11-23 13:20:01  temporary_failure  450 4.2.0     112          greylisted\n") ||
		!strings.Contains(o.stdout, "response to attempt 1:\n  450 4.2.0 Greylisted\n  Try again\n") {
		t.Errorf("show: %+v", o)
	}
}

func TestMessageCancelSaysWhenOutcomeIsOpen(t *testing.T) {
	const note = "stopped; an attempt in flight may still arrive\n"
	for _, tc := range []struct {
		status int
		body   string
		want   commandResult
	}{
		{http.StatusOK, `{"id":"m1","status":"canceled"}`, commandResult{"id      m1\nstatus  canceled\n", "", 0}},
		{http.StatusAccepted, `{"id":"m1","status":"sending"}`, commandResult{"id      m1\nstatus  sending\n", note, 0}},
		{http.StatusAccepted, `{"id":"m1"}`, commandResult{"id  m1\n", note, 0}},
	} {
		api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(tc.status)
			_, _ = w.Write([]byte(tc.body))
		}))
		t.Cleanup(api.Close)
		if got := runCommand(t, t.TempDir(), nil, "message", "cancel", "m1", "--server", api.URL); got != tc.want {
			t.Errorf("%d %s: got %+v, want %+v", tc.status, tc.body, got, tc.want)
		}
	}
}

// Most emails and many SMS get no report, and are not final for days.
func TestMessageFollowWaitsForReportOnlyOnWhatsApp(t *testing.T) {
	for channel, want := range map[string]string{"email": "sent", "http": "sent", "whatsapp": "delivered"} {
		var requests atomic.Int32
		api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			status := "sent"
			if requests.Add(1) > 1 {
				status = "delivered"
			}
			w.Header().Set("Content-Type", "application/json")
			_, _ = w.Write([]byte(`{"id":"m1","channel":"` + channel + `","status":"` + status + `","final":false}`))
		}))
		t.Cleanup(api.Close)
		o := runCommand(t, t.TempDir(), nil, "message", "follow", "m1", "--server", api.URL)
		if o.exitCode != 0 || !strings.HasSuffix(strings.TrimSpace(o.stdout), want) {
			t.Errorf("%s: got %+v, want the last status %s", channel, o, want)
		}
	}
}

func TestMessageFollowAndListReportTheFallbackOfAFailedMessage(t *testing.T) {
	for fallbackStatus, wantExitCode := range map[string]int{"sent": 0, "failed": 1} {
		fallback := `{"id":"m2","channel":"sms","status":"` + fallbackStatus + `"}`
		first := `{"id":"m1","channel":"whatsapp","status":"undelivered","fallback_message":` + fallback + `}`
		const unused = `{"id":"m3","status":"sent","fallback_message":{"id":"m4","status":"scheduled"}}`
		responses := map[string]string{"m1": first, "m2": fallback,
			"messages": `{"data":[` + first + "," + unused + `]}`}
		api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			_, _ = w.Write([]byte(responses[path.Base(r.URL.Path)]))
		}))
		t.Cleanup(api.Close)
		o := runCommand(t, t.TempDir(), nil, "message", "follow", "m1", "--server", api.URL)
		if o.exitCode != wantExitCode || !strings.HasSuffix(o.stdout, "fallback "+fallbackStatus+"\n") {
			t.Errorf("follow: %+v", o)
		}
		o = runCommand(t, t.TempDir(), nil, "message", "list", "--server", api.URL)
		if !strings.Contains(o.stdout, "undelivered, fallback "+fallbackStatus) ||
			strings.Count(o.stdout, "fallback") != 1 {
			t.Errorf("list: %+v", o)
		}
	}
}

func TestMessageShowListsCallbacksSeparately(t *testing.T) {
	responses := map[string]string{
		"GET /messages/m1": `{"id":"m1","account":"acme","status":"sent"}`,
		"GET /messages/m2": `{"id":"m2","account":"acme","status":"sent"}`,
		"GET /messages?account=acme&channel=webhook&client_ref=m1": `{"data":[
			{"id":"c2","callback":true,"type":"message.delivered","status":"queued"},
			{"id":"not-a-callback"},
			{"id":"c1","callback":true,"type":"message.sent","status":"delivered"}]}`,
	}
	f := newFakeAdmin(t, responses)
	for id, want := range map[string]string{
		"m1": "callbacks: ID ACCEPTED AT TYPE STATUS TO " +
			"c1 - message.sent delivered - c2 - message.delivered queued -",
		"m2": "status sent cannot list the callbacks: ",
	} {
		o := runCommand(t, f.dir, nil, "message", "show", id)
		if got := strings.Join(strings.Fields(o.stdout), " "); o.exitCode != 0 ||
			!strings.Contains(got, want) {
			t.Errorf("want %q, got %+v", want, o)
		}
	}
}
