package operations

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi/admin"
)

// TestFileChangeAppearsInAuditLogOfAllNodes changes one node's configuration file and checks that
// the change appears in another node's audit log. A rollback on the first node must then revert the
// change on all nodes. The rollback must not revert a plan that was changed through the admin API.
func TestFileChangeAppearsInAuditLogOfAllNodes(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const plansYAML = "rate_limiting: {plans: {development: {requests_per_minute: 1000, burst: 100, " +
			"concurrent: 100}}}\n"
		c, files := appliancetest.StartClusterFromFiles(t, 3, plansYAML)
		ctx, node1, node2 := t.Context(), c.Nodes[1], c.Nodes[2]
		waitForConfig := func(texts ...string) {
			t.Helper()
			for nodeID, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d has %q", nodeID, texts), func() bool {
					yaml := n.RunningConfig().YAML
					return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(yaml, text) })
				})
			}
		}
		initialVersion := node1.RunningConfig().Version
		_, err := admin.Call[any](ctx, node2.Admin.Client, "PUT /plans/basic", map[string]any{"burst": 77})
		must(t, "change a plan", err)
		files[1].Write(plansYAML + "circuit_breaker: {failure_threshold: 9}\n")
		_, err = node1.Reload(ctx, "file", "anna")
		must(t, "reload the file", err)
		waitForConfig("failure_threshold: 9\n", "burst: 77\n")

		auditLog, err := admin.Call[admin.ListResponse[map[string]any]](ctx, node2.Admin.Client, "GET /audit-log", nil)
		must(t, "read the audit log", err)
		if !slices.ContainsFunc(auditLog.Data, func(line map[string]any) bool {
			return line["actor"] == "anna" && line["node"] == 1.0 &&
				strings.Contains(fmt.Sprint(line["action"]), "circuit_breaker.failure_threshold")
		}) {
			t.Errorf("the audit log of another node lacks the change: %v", auditLog.Data)
		}

		result, err := node1.Admin.RollbackConfig(ctx, initialVersion)
		must(t, "roll back", err)
		if result.Outcome != reload.OutcomeApplied ||
			!strings.Contains(result.Detail, "still differ: rate_limiting.plans.basic. ") {
			t.Errorf("rollback: %+v", result)
		}
		waitForConfig("failure_threshold: 5\n", "burst: 77\n")
	})
}
