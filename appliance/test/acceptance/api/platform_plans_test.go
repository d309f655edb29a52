package api

import (
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
)

// namePlan sends a request with Forebay-Plan. It checks the status and the account's plan after the
// request, and returns the response.
func namePlan(
	t *testing.T, n *appliancetest.Node, key, name, plan string, wantStatus int, wantPlan string,
) string {
	t.Helper()
	status, text := n.Request("GET", "/v1/limits", "",
		"Authorization", "Bearer "+key, "Forebay-Account", name, "Forebay-Plan", plan)
	if got, _ := n.Admin.Account(t.Context(), name); status != wantStatus || got.Plan != wantPlan {
		t.Errorf("%s names %s: got %d %s and the plan %q, want %d and %q",
			name, plan, status, text, got.Plan, wantStatus, wantPlan)
	}
	return text
}

func TestPlatformKeyCannotReachOtherProvidersThroughAPlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t, appliancetest.WithWebhooks, func(c *config.Config) {
			email := &c.Channels.Email
			email.Enabled, email.Host, email.From = true, "relay.example", "a@bank.example"
		})
		p := newShopPlatform(t, n)
		for _, plan := range []string{"bank", "bank-plus"} {
			p.callAdmin("PUT /plans/"+plan, map[string]any{"requests_per_minute": 600,
				"burst": 60, "concurrent": 10, "providers": []string{"email"}})
		}
		shop := p.key.Secret
		namePlan(t, n, shop, "shop-1", "bank", 422, "")
		namePlan(t, n, shop, "shop-1", "premium", 200, "premium")
		namePlan(t, n, shop, "shop-1", "bank", 422, "premium")
		text := namePlan(t, n, shop, "shop-1", "gold", 422, "premium")
		if strings.Contains(text, "bank") {
			t.Errorf("the error names another platform's plan: %s", text)
		}

		withoutPlatform := p.addKey(cluster.CreateKeyRequest{AccountPrefix: "blog-"})
		namePlan(t, n, withoutPlatform, "blog-1", "bank", 422, "")
		namePlan(t, n, withoutPlatform, "blog-1", "basic", 200, "basic")

		bank := p.addKey(cluster.CreateKeyRequest{AccountPrefix: "bank-", Plan: "bank"})
		namePlan(t, n, bank, "bank-1", "basic", 422, "")
		namePlan(t, n, bank, "bank-1", "bank-plus", 200, "bank-plus")
		namePlan(t, n, bank, "bank-1", "bank", 200, "bank")
	})
}

func TestRequestOfSuspendedAccountChangesNoPlan(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks)
		p, follower := newShopPlatform(t, c.Nodes[c.WaitForLeader()]), c.Followers()[0]
		namePlan(t, p.n, p.key.Secret, "shop-1", "basic", 200, "basic")

		// The follower learns of the suspension only while it handles the request.
		sim.NetworkOf(t).Isolate(appliancetest.HostName(follower))
		time.AfterFunc(100*time.Millisecond, sim.NetworkOf(t).Heal)
		var suspension sync.WaitGroup
		suspension.Go(func() {
			p.callAdmin("PATCH /accounts/shop-1", account.FieldChanges{Suspended: new(true)})
		})
		time.Sleep(50 * time.Millisecond)
		namePlan(t, c.Nodes[follower], p.key.Secret, "shop-1", "premium", 403, "basic")
		suspension.Wait()

		namePlan(t, p.n, p.key.Secret, "shop-1", "enterprise", 403, "basic")
	})
}
