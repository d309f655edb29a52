package api

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/internal/tracking"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/wal/message"
)

// An operator sets allowed_countries while messages to Jamaica, which shares +1 with the US, are
// being submitted. From then on, no request for such a number may reach the provider or its fallback.
func TestAllowedCountriesApplyOnEveryPath(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	for channel, settings := range map[string]string{
		"http": "preset: twilio, per_second: 100, url: %q, token_file: %q, " +
			"allow_cidrs: [127.0.0.1/32], username: u, from: f",
		"whatsapp": "channel: whatsapp, base_url: %q, access_token_file: %q, app_secret_file: %[2]q, " +
			"phone_number_id: '1'",
	} {
		t.Run(channel, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) { testAllowedCountries(t, channel, settings) })
		})
	}
}

func testAllowedCountries(t *testing.T, channel, settings string) {
	const allowed, forbidden, reason = "+12015550123", "+18762101234", "allowed countries, but is in JM"
	var requests atomic.Int32
	vendor := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		requests.Add(1)
		acceptance.RespondJSON(w, 200, `{"sid": "SM1"}`)
	}))
	tokenFile := filepath.Join(t.TempDir(), "token")
	must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
	configWith := func(countries string) string {
		return fmt.Sprintf("providers:\n  a: {%[1]s, fallback: b}\n  b: {%[1]s}\n",
			fmt.Sprintf(settings, vendor.URL, tokenFile)+", allowed_countries: "+countries)
	}
	n, file := appliancetest.StartWithoutFileWatch(t, configWith("[]"))
	_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"a"}})
	must(t, "give the account its provider", err)
	submission := func(to string) map[string]any {
		return map[string]any{"channel": channel, "to": to, "body": "Hi"}
	}
	earlier := n.MustSubmit(submission(forbidden))
	n.WaitForStatus(earlier, "sent")
	scheduled := submission(forbidden)
	scheduled["send_at"] = time.Now().Add(20 * time.Second)
	waiting := n.MustSubmit(scheduled)
	n.WaitForStatus(waiting, "scheduled")

	file.Write(configWith("[US, NO]"))
	n.ReloadConfig()
	n.WaitForStatus(n.MustSubmit(submission(allowed)), "sent")
	body, _ := json.Marshal(submission(forbidden))
	for path, body := range map[string]string{
		"/v1/messages": string(body), "/v1/messages/" + earlier + "/resend": "{}",
	} {
		status, text := n.Request("POST", path, body)
		if status != 422 || !strings.Contains(text, reason) || strings.Contains(text, "#/endpoint") {
			t.Errorf("POST %s: got %d %s, want 422 with the country", path, status, text)
		}
	}
	// The outbox has no path of its own: it submits single messages and batches.
	_, text := n.Request("POST", "/v1/messages/batch", string(body)+"\n", "Content-Type", "application/x-ndjson")
	if !strings.Contains(text, `"status":422`) || !strings.Contains(text, reason) {
		t.Errorf("batch: got %s, want 422 with the country", text)
	}
	if _, err := n.Admin.TestProvider(t.Context(), "a", forbidden); err == nil ||
		!strings.Contains(err.Error(), reason) {
		t.Errorf("provider test: got %v, want an error with the country", err)
	}
	id, _ := message.ParseID(earlier)
	_, err = n.Admin.ResendMessages(t.Context(), tracking.ResendRequest{IDs: []message.ID{id}})
	must(t, "resend as the operator", err)
	if v := n.WaitForStatus(waiting, "failed"); v.Error.Code != "country_not_allowed" {
		t.Errorf("the waiting message is %+v", v)
	}
	if failed := n.MustGet("/v1/messages?status=failed"); strings.Count(failed, `"status":"failed"`) != 2 {
		t.Errorf("want the waiting message and the operator's copy to fail: %s", failed)
	}
	if got := requests.Load(); got != 2 {
		t.Errorf("the vendor got %d requests, want the earlier and the allowed message", got)
	}
	if list := n.MustGet("/v1/suppressions"); strings.Contains(list, forbidden) {
		t.Errorf("the number is suppressed: %s", list)
	}
}

func TestSMSGoesToCostlyNumberOnlyIfItsPrefixIsListed(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const iridium, premium, french = "+881612345678", "+19002345678", "+33612345678"
		var requests atomic.Int32
		vendor := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			requests.Add(1)
			acceptance.RespondJSON(w, 201, `{"sid": "SM1"}`)
		}))
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
		configWith := func(list string) string {
			return fmt.Sprintf("providers: {a: {preset: twilio, per_second: 100, url: %q, token_file: %q, "+
				"allow_cidrs: [127.0.0.1/32], username: u, from: f, allowed_countries: %s}}", vendor.URL, tokenFile, list)
		}
		n, file := appliancetest.StartWithoutFileWatch(t, configWith("[]"))
		_, err := n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"a"}})
		must(t, "give the account its provider", err)
		wantRejection := func(to string) {
			t.Helper()
			for _, channel := range []string{"sms", "http"} {
				status, text := n.Request("POST", "/v1/messages",
					fmt.Sprintf(`{"channel": %q, "to": %q, "body": "Hi"}`, channel, to))
				if status != 422 || !strings.Contains(text, "allowed_countries") {
					t.Fatalf("%s to %s: got %d %s, want 422 with the setting", channel, to, status, text)
				}
			}
			if _, err := n.Admin.TestProvider(t.Context(), "a", to); err == nil {
				t.Errorf("the provider test went to %s", to)
			}
		}
		wantRejection(iridium)
		wantRejection(premium)

		file.Write(configWith("[+8816]"))
		n.ReloadConfig()
		wantRejection(premium)
		for _, to := range []string{iridium, french} {
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "sms", "to": to, "body": "Hi"}), "sent")
		}
		waiting := n.MustSubmit(map[string]any{"channel": "sms", "to": iridium, "body": "Hi",
			"send_at": time.Now().Add(20 * time.Second)})

		file.Write(configWith("[US]"))
		n.ReloadConfig()
		wantRejection(premium)
		if v := n.WaitForStatus(waiting, "failed"); v.Error.Code != "country_not_allowed" {
			t.Errorf("the waiting message is %+v", v)
		}
		if got := requests.Load(); got != 2 {
			t.Errorf("the vendor got %d requests, want 2", got)
		}
	})
}
