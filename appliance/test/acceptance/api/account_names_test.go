package api

import (
	"encoding/json"
	"net/url"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

func TestAccountNamesThatDifferInCaseAreDifferentAccounts(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks)...)
		p := newShopPlatform(t, n)
		const upper, lower = "shop-cus_NffrFeUfNV2Hib", "shop-cus_nffrfeufnv2hib"
		submit := func(name string) (id string) {
			return acceptance.FirstID(p.request(p.key.Secret, name, "POST /v1/messages", archivedMessageJSON, 202))
		}
		upperID, lowerID := submit(upper), submit(lower)
		time.Sleep(5 * time.Second)
		p.wantSigned(p.key.CallbackSecret,
			"/shop-token "+upper+" message.stored", "/shop-token "+lower+" message.stored")
		p.request(p.key.Secret, lower, "GET /v1/messages/"+upperID, "", 404)
		p.request(p.key.Secret, "Shop-1", "POST /v1/messages", archivedMessageJSON, 403)
		list := p.request(p.key.Secret, upper, "GET /v1/messages?channel=archive", "", 200)
		if !strings.Contains(list, upperID) || strings.Contains(list, lowerID) {
			t.Errorf("%s lists %s", upper, list)
		}
		if usage, err := n.Admin.Usage(t.Context(), upper, ""); err != nil || usage.Total != 1 {
			t.Errorf("got the usage %+v, %v", usage, err)
		}

		var link struct{ URL string }
		text := p.request(p.key.Secret, upper, "POST /v1/portal", "", 200)
		must(t, "decode the portal link", json.Unmarshal([]byte(text), &link))
		portal, err := url.Parse(link.URL)
		must(t, "parse the portal link", err)
		p.request(portal.Fragment, "", "POST /v1/endpoints", `{"url":"https://shop.example/"}`, 201)
		for name, want := range map[string]int{upper: 1, lower: 0} {
			if got, err := n.Admin.Endpoints(t.Context(), name); err != nil || len(got) != want {
				t.Errorf("%s has the endpoints %v, %v; want %d", name, got, err, want)
			}
		}

		must(t, "delete an account", n.Admin.DeleteAccount(t.Context(), lower, "cancel"))
		p.request(p.key.Secret, upper, "GET /v1/messages/"+upperID, "", 200)
	})
}
