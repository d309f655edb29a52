//go:build system

package operations

import (
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/proxytest"
)

// TestAccountMovesToAnotherCluster follows the manual's procedure for changing cells (independent
// clusters) without a pause. While the account is sending, its clients switch to an API key of
// the other cell. Each accepted message must be delivered exactly once.
func TestAccountMovesToAnotherCluster(t *testing.T) {
	t.Parallel()
	allowLoopback := func(c *config.Config) {
		c.Channels.Webhook.AllowCIDRs, c.Channels.Webhook.AllowHTTP = []netip.Prefix{
			netip.MustParsePrefix("127.0.0.0/8"),
		}, true
	}
	cells, secrets := []*appliancetest.Node{
		appliancetest.Start(t, allowLoopback), appliancetest.Start(t, allowLoopback),
	}, []string(nil)
	for _, cell := range cells {
		secret, err := cell.Admin.WebhookSecret(t.Context(), "acme")
		must(t, "read the secret", err)
		secrets = append(secrets, secret.Secret)
	}
	webhooks := fakes.NewWebhookReceiver(t, false, nil, secrets...)
	cellMapFile := filepath.Join(t.TempDir(), "cells.map")
	must(t, "write the map",
		os.WriteFile(cellMapFile, []byte(strings.Split(cells[1].APIKey, "_")[2]+" cell2\n"), 0o644))
	url := proxytest.Cells(t, cellMapFile).Start(t,
		proxytest.Node{URL: cells[0].URL, OpsURL: cells[0].OpsURL},
		proxytest.Node{URL: cells[1].URL, OpsURL: cells[1].OpsURL}).URL
	appliancetest.Eventually(t, time.Minute, "the second cell responds", func() bool {
		var limitsResponse any
		status, err := appliancetest.APITarget{
			URL: url, APIKey: cells[1].APIKey, Client: http.DefaultClient,
		}.Get("/v1/limits", &limitsResponse)
		return err == nil && status == http.StatusOK
	})
	cellByID := map[string]*appliancetest.Node{} // the cell (cluster) that accepted each message, by message ID
	for i := range 40 {
		cell := cells[0]
		if i >= 20 && i%2 == 0 || i >= 30 { // switch gradually to the API key of the second cell
			cell = cells[1]
		}
		client := appliancetest.APITarget{URL: url, APIKey: cell.APIKey, Client: http.DefaultClient}
		id := client.TrySubmit(map[string]any{"channel": "webhook", "to": webhooks.URL() + "/x", "body": "x"})
		if id == "" {
			t.Fatalf("message %d was not accepted", i)
		}
		cellByID[id] = cell
		if status, _ := cell.Get("/v1/messages/" + id); status != http.StatusOK {
			t.Errorf("message %d is not in the cell of its key: %d", i, status)
		}
	}
	for id, cell := range cellByID {
		cell.WaitForStatus(id, "delivered")
	}
	for _, cell := range cells {
		appliancetest.CheckNoMessagesMissing(t, cell.Admin)
	}
	for id := range cellByID {
		if n := webhooks.TimesAccepted(id); n != 1 {
			t.Errorf("message %s was delivered %d times, want once", id, n)
		}
	}
}
