package channels

import (
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/erasure"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

const deviceToken = "dQw4w9WgXcQ:APA91bHun4MxP5eg"

// pushProviders returns the configuration of providers for the fakes.Firebase at origin. The provider
// "text" sends only a body, and is the fallback of "chained".
func pushProviders(t *testing.T, origin, keyID string) (yaml, keyFile string) {
	keyFile = filepath.Join(t.TempDir(), "key.json")
	must(t, "write the key", os.WriteFile(keyFile, []byte(fakes.FirebaseKeyFile(origin, keyID)), 0o600))
	common := fmt.Sprintf("preset: fcm, url: %q, allow_cidrs: [127.0.0.1/32], service_account_file: %q",
		origin+presetPath(t, "fcm"), keyFile)
	return fmt.Sprintf("providers: {fcm: {%s}, chained: {%[1]s, fallback: text}, "+
		"bouncing: {%[1]s, rules: [{status: 404, outcome: bounce}]}, "+
		"text: {%[1]s, body: '{{json .Body}}'}}\n", common), keyFile
}

func assignPushProviders(t *testing.T, n *appliancetest.Node) {
	providers := []string{"fcm", "chained", "text", "bouncing"}
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &providers})
	must(t, "give the account its providers", err)
}

func startPushNode(t *testing.T, options ...appliancetest.Option) (*appliancetest.Node, *fakes.Firebase) {
	firebase := new(fakes.Firebase)
	yaml, _ := pushProviders(t, sim.NewServer(t, firebase).URL, fakes.FirebaseKeyID)
	loaded, _, err := appliancetest.NewConfigFile(t, yaml).Files().Load()
	must(t, "load the providers", err)
	n := appliancetest.Start(t, append(options, func(c *config.Config) { c.Providers = loaded.Providers })...)
	assignPushProviders(t, n)
	return n, firebase
}

func pushJSON(fields string) string {
	return `{"channel": "http", "to": "` + deviceToken + `", ` + fields + `}`
}

func TestPushDataIsContent(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n, firebase := startPushNode(t, options...)
		_, first := n.Submit(pushJSON(`"data": {"a": "hush", "b": "2"}`), "Idempotency-Key", "k")
		n.WaitForStatus(first.ID, "sent")
		_, retry := n.Submit(pushJSON(`"data": {"b": "2", "a": "hush"}`), "Idempotency-Key", "k")
		_, other := n.Submit(pushJSON(`"data": {"a": "other", "b": "2"}`), "Idempotency-Key", "k")
		if retry.ID != first.ID || other.Code != "idempotency_mismatch" {
			t.Errorf("got %+v for a retry of %s, and %+v for other data", retry, first.ID, other)
		}

		n.Request("POST", "/v1/messages/"+first.ID+"/resend", "{}")
		n.Request("POST", "/v1/messages/batch", pushJSON(`"data": {"a": "hush"}`),
			"Content-Type", "application/x-ndjson")
		appliancetest.Eventually(t, time.Minute, "the resend and the batch arrive with their data", func() bool {
			return strings.Count(fmt.Sprint(firebase.Accepted()), `"a":"hush"`) == 3
		})

		view, err := n.Admin.Message(t.Context(), first.ID)
		if err != nil || strings.Contains(string(view), "hush") {
			t.Errorf("what support sees: %s, %v", view, err)
		}
		hasData := func() bool {
			text, _ := n.Admin.MessageWithContent(t.Context(), first.ID)
			return strings.Contains(text, "hush")
		}
		if !hasData() {
			t.Error("the content lacks the data")
		}
		_, err = n.Admin.Erase(t.Context(), erasure.DataSubject{To: deviceToken})
		if err != nil || hasData() {
			t.Errorf("the erasure left the data: %v", err)
		}
	})
}

func TestTextRetentionAppliesToPushData(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n, _ := startPushNode(t,
			append(options, acceptance.WithSmallPlan(time.Minute, account.Plan{RequestsPerMinute: 60,
				Burst: 10, MaxConcurrent: 10, MessageTextRetention: account.Duration(time.Minute)}))...)
		_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("small")})
		must(t, "change the plan", err)
		_, m := n.Submit(pushJSON(`"data": {"a": "hush"}`))
		n.WaitForStatus(m.ID, "sent")
		appliancetest.EventuallyWithSlowPolling(t, time.Hour, "the data is deleted", func() bool {
			text, err := n.Admin.MessageWithContent(t.Context(), m.ID)
			return err == nil && !strings.Contains(text, "hush")
		})
	})
}

func TestContentThatProviderWouldDropIsRejected(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, _ := startPushNode(t)
		for fields, pointer := range map[string]string{
			`"provider": "text", "data": {"a": "b"}`:                 "#/data",
			`"provider": "text", "subject": "s", "body": "b"`:        "#/subject",
			`"provider": "chained", "data": {"a": "b"}, "body": "b"`: "#/data",

			`"data": {}`:                         "#/body",
			`"subject": "s", "data": {"a": "b"}`: "#/body",

			`"data": {"a": "` + strings.Repeat("x", 4096) + `"}`: "#/data",
		} {
			status, text := n.Request("POST", "/v1/messages", pushJSON(fields))
			if status != http.StatusUnprocessableEntity || !strings.Contains(text, pointer) {
				t.Errorf("%.80s: got %d %s, want an error at %s", fields, status, text, pointer)
			}
		}
	})
}

// The provider "bouncing" has an operator's own rule for the same response.
func TestDeadTokenFailsButIsSuppressedOnlyByBounceRule(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		receiver := appliancetest.NewWebhookReceiver(t)
		n, _ := startPushNode(t, append(options, appliancetest.WithWebhooks)...)
		for _, kind := range []string{"unregistered", "bad-device-token"} {
			m := map[string]any{"channel": "http", "to": kind + ":" + deviceToken, "body": "Hi",
				"callback_url": receiver.URL + "/" + kind}
			n.WaitForStatus(n.MustSubmit(m), "failed")
			appliancetest.Eventually(t, time.Minute, "the application learns which token is gone", func() bool {
				callbacks := fmt.Sprint(receiver.AcceptedBodies("/" + kind))
				return strings.Contains(callbacks, "invalid_recipient") && strings.Contains(callbacks, deviceToken)
			})
			n.WaitForStatus(n.MustSubmit(m), "failed")
		}
		if list := n.MustGet("/v1/suppressions"); strings.Contains(list, deviceToken) {
			t.Errorf("the suppression list is %s", list)
		}

		m := map[string]any{"channel": "http", "provider": "bouncing", "to": "unregistered:" + deviceToken, "body": "b"}
		n.WaitForStatus(n.MustSubmit(m), "failed")
		n.WaitForStatus(n.MustSubmit(m), "suppressed")
	})
}

func TestPushFallsBackOnlyIfItsDeviceIsGone(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, _ := startPushNode(t)
		for _, c := range [][3]string{
			{"", "sent", "canceled"}, {"unregistered:", "failed", "sent"}, {"unregistered:", "suppressed", "sent"},
		} {
			id := n.MustSubmit(map[string]any{"channel": "http", "to": c[0] + deviceToken, "body": "Hi",
				"provider":    "bouncing",
				"ttl_seconds": 60, "fallback": map[string]any{"channel": "http", "to": deviceToken, "body": "Hi"}})
			time.Sleep(time.Second)
			if first, fallback := getPair(t, n, id); first.Status != c[1] || fallback.Status != c[2] {
				t.Errorf("%v: got %s and %s", c, first.Status, fallback.Status)
			}
		}
	})
}

func TestTroubleWithSomeDevicesDoesNotDelayOthers(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, _ := startPushNode(t)
		for i := range 30 {
			n.MustSubmit(map[string]any{"channel": "http", "to": fmt.Sprint("apns:", deviceToken, i), "body": "Hi"})
			n.MustSubmit(map[string]any{"channel": "http", "to": "device-quota:" + deviceToken, "body": "Hi"})
		}
		time.Sleep(3 * time.Second)
		id := n.MustSubmit(map[string]any{"channel": "http", "to": deviceToken, "body": "Hi"})
		time.Sleep(time.Second / 2)
		if v := n.GetMessage(id); v.Status != "sent" {
			t.Errorf("got %+v", v)
		}
	})
}

func TestRejectedServiceAccountKeyStopsProviderUntilItIsReplaced(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		origin, logs := sim.NewServer(t, new(fakes.Firebase)).URL, new(logBuffer)
		yaml, keyFile := pushProviders(t, origin, "deleted")
		n := appliancetest.StartFromFile(t, appliancetest.NewConfigFile(t, yaml), func(o *appliance.Options) {
			o.DisableFileWatch = true
			o.ApplyProcessConfig = func(config.Config) error { return nil }
			o.Logger = slog.New(slog.NewTextHandler(logs, &slog.HandlerOptions{Level: slog.LevelDebug}))
		})
		assignPushProviders(t, n)
		_, m := n.Submit(pushJSON(`"body": "Hi"`))
		appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert channel_stopped fires",
			func() bool { return acceptance.IsAlertFiring(n.Admin, "channel_stopped") })
		status, err := n.Admin.Status(t.Context())
		must(t, "get the status", err)
		_, testErr := n.Admin.TestProvider(t.Context(), "fcm", deviceToken)
		for _, text := range []string{fmt.Sprint(status.Alerts), fmt.Sprint(testErr)} {
			if !strings.Contains(text, "service_account_file") || !strings.Contains(text, "invalid_grant") {
				t.Errorf("the cause is missing from %s", text)
			}
		}

		key := fakes.FirebaseKeyFile(origin, fakes.FirebaseKeyID)
		must(t, "replace the key", os.WriteFile(keyFile, []byte(key), 0o600))
		reloaded := n.ReloadConfig()
		n.WaitForStatus(m.ID, "sent")
		_, err = n.Admin.TestProvider(t.Context(), "fcm", deviceToken)
		must(t, "test the provider", err)

		view, err := n.Admin.Message(t.Context(), m.ID)
		must(t, "show the message", err)
		output := fmt.Sprintf("%+v %v %+v %+v %s", status, testErr, reloaded, n.RunningConfig(), view)
		must(t, "stop", n.Stop())
		for _, secret := range []string{"PRIVATE KEY", "eyJhbGci", "hunter2"} { // key, assertion, access token
			if strings.Contains(output+logs.text.String(), secret) {
				t.Errorf("%s is shown", secret)
			}
		}
	})
}
