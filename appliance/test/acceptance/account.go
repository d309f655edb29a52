package acceptance

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

func ArchiveMessageWithPriority(priority string) string {
	return fmt.Sprintf(`{"channel":"archive","body":"x","priority":%q}`, priority)
}

// WithSmallPlan defines the plan "small" and sets the rate limit window. The plan's fields Mode,
// HighestPriority and MaxEndpoints get default values if they are unset.
func WithSmallPlan(window time.Duration, plan account.Plan) appliancetest.Option {
	return func(c *config.Config) {
		plan.Mode, plan.HighestPriority = cmp.Or(plan.Mode, "enforce"), cmp.Or(plan.HighestPriority, "critical")
		plan.MaxEndpoints = cmp.Or(plan.MaxEndpoints, 100)
		c.RateLimiting.Window = account.Duration(window)
		c.RateLimiting.Plans["small"] = plan
	}
}

// EnsureAccountOnSmallPlan creates the account "small" on the plan "small" and returns its API key.
func EnsureAccountOnSmallPlan(t *testing.T, n *appliancetest.Node) string {
	t.Helper()
	return appliancetest.EnsureAccount(t, n.Admin, "small", "small")
}

const ArchiveMessageJSON = `{"channel":"archive","body":"x"}`

// CreatePlatform creates a platform key whose new accounts get the plan "basic".
func CreatePlatform(
	t *testing.T, n *appliancetest.Node, prefix, callbackURL string,
) cluster.CreateKeyResponse {
	t.Helper()
	key, err := n.Admin.CreateKey(t.Context(), "", cluster.CreateKeyRequest{
		IsPlatformKey: true, AccountPrefix: prefix, CallbackURL: callbackURL, Plan: "basic",
	})
	must(t, "create a platform key", err)
	return key
}

// CreatePortalLink creates and returns a portal link. The second result is an Authorization header
// that carries the link's key, in the form {name, value}.
func CreatePortalLink(t *testing.T, n *appliancetest.Node) (link httpapi.PortalLink, header []string) {
	t.Helper()
	status, text := n.Request(http.MethodPost, "/v1/portal", "")
	if status != http.StatusOK {
		t.Fatalf("create a portal link: %d %s", status, text)
	}
	must(t, "read the link", json.Unmarshal([]byte(text), &link))
	_, key, _ := strings.Cut(link.URL, "#")
	return link, []string{"Authorization", "Bearer " + key}
}
