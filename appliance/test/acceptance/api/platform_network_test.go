package api

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi"
)

func TestOnlyPlatformCallbacksReachPrivateNetwork(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		n := appliancetest.Start(t, append(options, appliancetest.WithWebhooks,
			func(c *config.Config) { c.Channels.Webhook.AllowCIDRs = nil })...)
		p := newShopPlatform(t, n)
		// Unlike an IP address, a name is checked only when a connection is opened.
		url := strings.Replace(p.url, "127.0.0.1", "localhost", 1) + "/app"
		p.setURL(url)
		p.send("shop-1", archivedMessageJSON)
		want := []string{"/app shop-1 message.stored"}
		p.wantSigned(p.key.CallbackSecret, want...)

		// A connection to the host is now idle. These attempts must not get it, and must not open
		// the host's breaker.
		ownCallback := `{"channel":"archive","body":"x","callback_url":"` + url + `"}`
		for range 20 {
			p.request(n.APIKey, "", "POST /v1/messages",
				`{"channel":"webhook","body":"x","to":"`+url+`"}`, 202)
		}
		p.send("shop-2", ownCallback)
		testKey := p.addKey(cluster.CreateKeyRequest{IsTest: true})
		p.request(testKey, "shop-2", "POST /v1/messages", ownCallback, 202)
		p.request(p.key.Secret, "shop-2", "POST /v1/messages",
			`{"channel":"archive","body":"x","callback_url":"platform"}`, 422)
		time.Sleep(2 * time.Second)

		text := p.request(p.key.Secret, "shop-1", "GET /v1/messages?channel=webhook", "", 200)
		var callbacks httpapi.Page[struct {
			ID string `json:"id"`
		}]
		must(t, "decode the list", json.Unmarshal([]byte(text), &callbacks))
		path := "/v1/messages/" + callbacks.Data[0].ID
		text = p.request(p.key.Secret, "shop-1", "GET "+path, "", 200)
		if !strings.Contains(text, `"attempts"`) || strings.Contains(text, `"response"`) {
			t.Errorf("want an attempt without the response body, got %s", text)
		}
		p.request(p.key.Secret, "shop-1", "POST "+path+"/resend", "", 202)
		p.wantSigned(p.key.CallbackSecret, slices.Repeat(want, 2)...)
		p.mu.Lock()
		defer p.mu.Unlock()
		if len(p.accepted) != 2 {
			t.Errorf("the host got %d requests, want the callback and its resend", len(p.accepted))
		}
	})
}

func TestPrivatePlatformURLBypassesProxyButNotDenyCIDRs(t *testing.T) {
	testenv.SkipIfShort(t)
	for denied, want := range map[string][]string{
		"10.0.0.0/8": {"/app shop-1 message.stored"}, "127.0.0.0/8": nil,
	} {
		t.Run(denied, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
					c.Channels.ProxyURL, c.Channels.Webhook.AllowCIDRs = "http://127.0.0.1:1", nil
					c.Channels.Webhook.DenyCIDRs = []netip.Prefix{netip.MustParsePrefix(denied)}
				})
				p := &shopPlatform{t: t, n: n}
				url := strings.Replace(sim.NewServer(t, p).URL, "127.0.0.1", "localhost", 1)
				p.key = acceptance.CreatePlatform(t, n, "shop-", url+"/app")
				p.send("shop-1", archivedMessageJSON)
				p.wantSigned(p.key.CallbackSecret, want...)
			})
		})
	}
}
