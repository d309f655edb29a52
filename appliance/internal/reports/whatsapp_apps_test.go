package reports

import (
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"testing"

	"forebay/appliance/config"
	"forebay/sink/channel/whatsapp"
	"forebay/wal/message"
)

// newTenantApps returns count apps. App i has the secret "secret-i" and the phone number ID i.
func newTenantApps(count int) whatsAppApps {
	providers := map[string]config.Provider{"without-secret": {}}
	for i := range count {
		providers[fmt.Sprint("tenant", i)] = config.Provider{WhatsApp: whatsapp.Settings{
			PhoneNumberID: fmt.Sprint(i), AppSecret: message.Secret(fmt.Sprint("secret-", i))}}
	}
	return newWhatsAppApps(providers)
}

func signReport(secret string, body []byte) string {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write(body)
	return fmt.Sprintf("sha256=%x", mac.Sum(nil))
}

func TestIdleProvidersAddNoCostToWhatsAppReports(t *testing.T) {
	body := []byte(`{"metadata": {"phone_number_id": "0"}}`)
	signature := signReport("secret-0", body)
	countAllocations := func(apps whatsAppApps) float64 {
		return testing.AllocsPerRun(20, func() {
			if apps.findSigner(signature, body) == nil {
				t.Error("the report was rejected")
			}
		})
	}
	one, many := countAllocations(newTenantApps(1)), countAllocations(newTenantApps(1000))
	if many > one {
		t.Errorf("got %v allocations with 1,000 providers, and %v with one", many, one)
	}
}

func TestOnlySignatureIdentifiesWhatsAppApp(t *testing.T) {
	apps := newTenantApps(3)
	for _, text := range []string{`{"phone_number_id":"1"}`, `{"phone_number_id":"`, `{}`} {
		body := []byte(text)
		for secret, want := range map[string][]string{"secret-2": {"2"}, "wrong": nil, "": nil} {
			var got []string
			if app := apps.findSigner(signReport(secret, body), body); app != nil {
				got = slices.Collect(maps.Keys(app.providersByNumber))
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s signed with %q: got the numbers %q, want %q", body, secret, got, want)
			}
		}
	}
}
