package channels

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// The validity that the provider gets must end when the message expires: after a retry, and for a
// scheduled message, whose TTL counts from send_at.
func TestProviderGetsRemainingTTL(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		var mu sync.Mutex
		validUntil := map[string][]time.Time{} // by text, one for each request
		twilio := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			text := r.PostFormValue("Body")
			seconds, _ := strconv.Atoi(r.PostFormValue("ValidityPeriod"))
			mu.Lock()
			defer mu.Unlock()
			validUntil[text] = append(validUntil[text], time.Now().Add(time.Duration(seconds)*time.Second))
			if text == "retried" && len(validUntil[text]) == 1 {
				w.Header().Set("Retry-After", "20")
				acceptance.RespondJSON(w, 429, `{"code": 20429, "status": 429}`)
				return
			}
			acceptance.RespondJSON(w, 201, `{"sid": "SM`+text+`"}`)
		}))
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("hunter2"), 0o600))
		file := appliancetest.NewConfigFile(t, fmt.Sprintf("providers: {sms: {preset: twilio, url: %q, "+
			"per_second: 10000, "+
			"allow_cidrs: [127.0.0.1/32], token_file: %q, username: u, from: f}}\n", twilio.URL, tokenFile))
		loaded, _, err := file.Files().Load()
		must(t, "load the provider", err)
		n := appliancetest.Start(t, append(options, func(c *config.Config) { c.Providers = loaded.Providers })...)
		_, err = n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Providers: &[]string{"sms"}})
		must(t, "give the account its provider", err)

		for text, c := range map[string]struct {
			delay    time.Duration
			requests int
		}{"immediate": {0, 1}, "retried": {0, 2}, "scheduled": {30 * time.Second, 1}} {
			sendAt := time.Now().Add(c.delay)
			n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "http", "to": acceptance.PhoneNumber(0),
				"body": text, "ttl_seconds": 300, "send_at": sendAt}), "sent")
			mu.Lock()
			got := validUntil[text]
			mu.Unlock()
			if len(got) != c.requests {
				t.Errorf("%s: got %d requests, want %d", text, len(got), c.requests)
			}
			for _, end := range got {
				// The TTL is rounded up to whole seconds, and the requests take a few milliseconds.
				if ttl := end.Sub(sendAt).Round(time.Second); ttl != 300*time.Second && ttl != 301*time.Second {
					t.Errorf("%s: valid until %v after it was due, want 5m", text, ttl)
				}
			}
		}
	})
}
