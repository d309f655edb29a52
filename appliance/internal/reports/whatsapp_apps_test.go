package reports

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"testing"
	"testing/synctest"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/rafttest"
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

// assignedAccounts lets only the listed accounts have their own numbers.
type assignedAccounts struct {
	Channels
	ids []message.AccountID
}

func (a assignedAccounts) MayOwnNumberAt(_ string, id message.AccountID) bool {
	return slices.Contains(a.ids, id)
}

// The signature of a request proves which app has sent it, but not that the app has the number.
func TestAppReceivesRepliesOnlyForAccountsThatHaveTheirNumberAtIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t, "ann", "bob", "unassigned")
		rafttest.PutNumber(t, cluster, "ann", "own", "1")
		rafttest.PutNumber(t, cluster, "bob", "of-another-app", "2")
		rafttest.PutNumber(t, cluster, "unassigned", "own", "3")

		cfg := &Config{Cluster: cluster, Channels: assignedAccounts{ids: []message.AccountID{"ann", "bob"}}}
		app := &whatsAppApp{perAccountProviders: []string{"own"}}
		for number, want := range map[string]message.AccountID{"1": "ann", "2": "", "3": ""} {
			if r, ok := app.receiverOf(number, cfg); r.owner != want || ok != (want != "") {
				t.Errorf("number %s: got %+v, %v, want the owner %q", number, r, ok, want)
			}
		}
	})
}

// silentChannels takes no notice of reports.
type silentChannels struct{ Channels }

func (silentChannels) MessageSigner() (func(string, message.ID) string, error) {
	return func(string, message.ID) string { return "" }, nil
}

func (silentChannels) ObserveReports([]message.Report) {}

func (silentChannels) RecordReport(string) {}

type discardingWAL struct{ WAL }

func (discardingWAL) AppendBatch(context.Context, []*message.Message, []message.Receipt) error {
	return nil
}

func TestAppCanReportOnlyOnItsOwnNumbers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &storeWithDelayedProviderID{}
		h := newUnconfiguredHandler(Config{Cluster: rafttest.StartWithAccounts(t), Tracker: store,
			Channels: silentChannels{}, Limiter: noHookLimit{}, WAL: discardingWAL{}})
		h.providers.Store(&providerSet{whatsAppApps: newTenantApps(2)})

		for _, number := range []string{"0", "1"} {
			body := fmt.Appendf(nil, `{"object": "whatsapp_business_account", "entry": [{"changes": [{
				"field": "messages", "value": {"metadata": {"phone_number_id": %q},
				"statuses": [{"id": "wamid.1", "status": "delivered", "timestamp": "1750000000"}]}}]}]}`, number)
			header := http.Header{"X-Hub-Signature-256": {signReport("secret-0", body)}}
			if err := h.ReceiveReport(t.Context(), "whatsapp", header, body); err != nil {
				t.Fatal(err)
			}
		}

		if len(store.reports) != 1 || store.reports[0].PhoneNumberID != "0" {
			t.Errorf("got %+v, want only the report for the number 0", store.reports)
		}
	})
}
