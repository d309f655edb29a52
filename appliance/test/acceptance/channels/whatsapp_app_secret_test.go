package channels

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// Accounts have stored tokens of one Meta app, and then the provider gets the secret of another.
func TestOnlyNewCredentialsMustBelongToTheProvidersApp(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := acceptance.NewTenantFixture(t)
		f.Providers["second-app"] = new(*f.Providers["wa"])
		n := appliancetest.Start(t, f.Configure)
		ann, agency := f.AddTenant(n, "ann", "wa", "plain"), f.AddTenant(n, "agency", "wa")
		clinic := f.AddTenant(n, "clinic", "second-app")
		ann.Set("wa", "1")
		agency.Set("wa", "2")

		must(t, "stop", n.Stop())
		f.Providers["wa"].WhatsApp.AppSecretFile = acceptance.NewKeyFile(t)
		n = n.Restart()
		ann, clinic = ann.Through(n), clinic.Through(n)

		status, text := ann.Request("PUT", "/v1/providers/wa", acceptance.TenantSettings("wa", "3"))
		if status != 422 || !strings.Contains(text, "#/access_token") || !strings.Contains(text, "app_secret_file") {
			t.Errorf("a token of another app got %d %s", status, text)
		}

		// The stored token still sends. Its reports cannot be verified, so the SMS goes at the TTL.
		id := ann.MustSubmit(map[string]any{"channel": "whatsapp", "to": acceptance.Patient, "body": "4815",
			"ttl_seconds": 60, "fallback": map[string]any{"channel": "sms", "to": acceptance.Patient, "body": "4815"}})
		time.Sleep(59 * time.Second)
		ann.Want("sent", id)
		early := len(f.Vendor.RequestsWith(acceptance.ReplySecret))
		time.Sleep(2 * time.Second)
		if total := len(f.Vendor.RequestsWith(acceptance.ReplySecret)); early != 0 || total != 1 {
			t.Errorf("got %d SMS before the TTL and %d in all, want 0 and 1", early, total)
		}

		// A stored token keeps its number, but only while it works.
		claim := fmt.Sprintf(`{"phone_number_id":"2","access_token":%q}`, acceptance.ReplySecret)
		clinic.Call("PUT", "second-app", claim, 422)
		f.Vendor.SetStatus("TOKEN-2", 401)
		clinic.Call("PUT", "second-app", claim, 200)
	})
}
