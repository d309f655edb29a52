package guarantees

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
)

// overrideLimits changes the overrides of the account "small".
func overrideLimits(t *testing.T, n *appliancetest.Node, body string) error {
	const request = "PATCH /accounts/small/overrides"
	_, err := admin.Call[any](t.Context(), n.Admin.Client, request, jsontext.Value(body))
	return err
}

// acceptedByAllNodes sends messages to each node until the node responds with 429, and returns how
// many were accepted. It makes several rounds, because a node may have to wait for the tokens that
// another node holds.
func acceptedByAllNodes(t *testing.T, c *appliancetest.Cluster, key string) (total int) {
	t.Helper()
	for range 3 {
		for _, n := range c.Nodes {
			accepted, last := sendUntilRejected(t, n, key, 100)
			if last.status != http.StatusTooManyRequests {
				t.Fatalf("got %d after %d messages, want 429", last.status, accepted)
			}
			total += accepted
		}
		time.Sleep(2 * time.Second)
	}
	return total
}

func TestOverridesRaiseLimitsOfOneAccount(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		plan := account.Plan{RequestsPerMinute: 6, Burst: 6, MaxConcurrent: 30, MessagesPerDay: 9}
		c := appliancetest.StartCluster(t, 3, acceptance.WithSmallPlan(time.Hour, plan))
		n := c.Nodes[c.WaitForLeader()]
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		neighborKey := appliancetest.EnsureAccount(t, n.Admin, "neighbor", "small")
		must(t, "override", overrideLimits(t, n, `{"requests_per_minute":30,"burst":40}`))
		must(t, "override", overrideLimits(t, n, `{"per_day":0}`))
		if got := acceptedByAllNodes(t, c, key); got != 30 {
			t.Errorf("%d messages were accepted, want 30", got)
		}
		if got := acceptedByAllNodes(t, c, neighborKey); got != 6 {
			t.Errorf("%d messages of another account were accepted, want 6", got)
		}
		resp, _ := requestWithAPIKey(t, n, key, "/v1/messages", "application/json",
			acceptance.ArchiveMessageJSON)
		if got := resp.header.Get("RateLimit-Policy"); !strings.Contains(got, `"minute";q=30;`) {
			t.Errorf("RateLimit-Policy: %s", got)
		}
		usage, err := n.Admin.Limits(t.Context(), "small")
		if err != nil || usage.RequestsPerMinute != 30 || *usage.Overrides.Burst != 40 {
			t.Errorf("limits show: %+v, %v", usage, err)
		}
	})
}

// The nodes hold leases for many more messages than the lowered limit allows.
func TestLoweredOverrideIsNeverExceeded(t *testing.T) {
	testenv.SkipIfShort(t)
	for _, limit := range []string{"requests_per_minute", "per_day", "per_month"} {
		t.Run(limit, func(t *testing.T) {
			acceptance.RunOnVirtualTime(t, func(t *testing.T) {
				plan := account.Plan{RequestsPerMinute: 9000, Burst: 9000, MaxConcurrent: 30}
				c := appliancetest.StartCluster(t, 3, acceptance.WithSmallPlan(time.Hour, plan))
				n := c.Nodes[c.WaitForLeader()]
				key := acceptance.EnsureAccountOnSmallPlan(t, n)
				must(t, "override", overrideLimits(t, n, fmt.Sprintf(`{%q:8000}`, limit)))
				for _, n := range c.Nodes {
					sendUntilRejected(t, n, key, 3)
				}
				must(t, "lower", overrideLimits(t, n, fmt.Sprintf(`{%q:11}`, limit)))
				if got := acceptedByAllNodes(t, c, key); got != 2 {
					t.Errorf("%d more messages were accepted after the first 9, want 2", got)
				}
			})
		})
	}
}

func TestNodeWithoutQuorumEnforcesItsShareOfOverride(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		plan := account.Plan{RequestsPerMinute: 9000, Burst: 9000, MaxConcurrent: 30}
		c := appliancetest.StartCluster(t, 3, acceptance.WithSmallPlan(20*time.Second, plan))
		n := c.Nodes[c.WaitForLeader()]
		key := acceptance.EnsureAccountOnSmallPlan(t, n)
		must(t, "override", overrideLimits(t, n, `{"requests_per_minute":30}`))
		for _, follower := range c.Followers() {
			c.Stop(follower)
		}
		time.Sleep(time.Minute)
		if got, last := sendUntilRejected(t, n, key, 100); got != 10 {
			t.Errorf("got %d after %d messages, want 429 after 10", last.status, got)
		}
	})
}

func TestOverridesLastUntilCleared(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n := appliancetest.Start(t)
		key := appliancetest.EnsureAccount(t, n.Admin, "small", "basic")
		expectLimits := func(step string, rate, burst int) {
			t.Helper()
			_, text := requestWithAPIKey(t, n, key, "/v1/limits", "", "")
			want := fmt.Sprintf(`"requests_per_minute":%d,"burst":%d,`, rate, burst)
			if !strings.Contains(text, want) {
				t.Errorf("%s: got %s, want %s", step, text, want)
			}
		}
		must(t, "override", overrideLimits(t, n, `{"burst":7,"endpoints":1}`))
		for _, body := range []string{`{"burst":0}`, `{"per_day":-1}`, `{"bytes_per_day":"1KiB"}`} {
			if err := overrideLimits(t, n, body); !problem.Is(err, problem.Invalid) {
				t.Errorf("%s: got %v", body, err)
			}
		}
		n = n.Restart()
		expectLimits("after a restart", 100, 7)

		platformKey, err := admin.Call[cluster.CreateKeyResponse](t.Context(), n.Admin.Client,
			"POST /keys", cluster.CreateKeyRequest{IsPlatformKey: true})
		must(t, "create a platform key", err)
		n.Request("GET", "/v1/limits", "", "Authorization", "Bearer "+platformKey.Secret,
			"Forebay-Account", "small", "Forebay-Plan", "premium")
		expectLimits("after a change of plan", 1000, 7)

		must(t, "clear burst", overrideLimits(t, n, `{"burst":null}`))
		expectLimits("after burst was cleared", 1000, 200)
		target := n.Target()
		target.APIKey = key
		must(t, "add an endpoint", target.AddEndpoint("https://example.org/1"))
		if target.AddEndpoint("https://example.org/2") == nil {
			t.Error("a second endpoint was added")
		}

		_, err = admin.Call[any](t.Context(), n.Admin.Client,
			"DELETE /accounts/small/overrides", nil)
		must(t, "clear all overrides", err)
		must(t, "add a second endpoint", target.AddEndpoint("https://example.org/2"))
	})
}
