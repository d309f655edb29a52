//go:build system

package upgrade

import (
	"encoding/base64"
	"strings"
	"testing"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/httpapi"
)

func TestLastReleaseSignsWithSecretsGivenAsText(t *testing.T) {
	last := lastRelease(t)
	c := startCluster(t, last, 1)
	key := appliancetest.EnsureAccount(t, c.nodes[0].admin, "acme", "test")
	switchTo := func(b *build) *appliancetest.Node {
		c.replaceAll(b)
		client := c.nodes[0].AsNode()
		client.APIKey = key
		return client
	}
	client := switchTo(currentSource(t))
	var ids []string
	for _, text := range []string{"short", strings.Repeat("long", 20)} {
		// The receiver's key is the text itself, neither padded nor hashed.
		receiver := fakes.NewWebhookReceiver(t, false, nil,
			"whsec_"+base64.StdEncoding.EncodeToString([]byte(text)))
		e := appliancetest.MustCallEndpointsAPI[httpapi.EndpointView](client, "POST", "",
			map[string]any{"url": receiver.URL(), "secret_text": text})
		ids = append(ids, e.ID)
	}
	client = switchTo(last)
	for _, id := range ids {
		sent := client.MustSubmit(map[string]any{"channel": "webhook", "to": id, "body": "{}"})
		client.WaitForStatus(sent, "delivered")
	}
}
