package acceptance

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/reload"
	"forebay/httpapi/admin"
)

// TestAChangedFileIsInTheRecordOfAllNodes. A rollback on that node takes the cluster back, too, and
// leaves a plan alone that the API has changed meanwhile.
func TestAChangedFileIsInTheRecordOfAllNodes(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const plans = "rate_limiting: {plans: {development: {requests_per_minute: 1000, burst: 100, concurrent: 100}}}\n"
		c, files := appliancetest.StartClusterFromFiles(t, 3, plans)
		ctx, one, two := t.Context(), c.Nodes[1], c.Nodes[2]
		runs := func(texts ...string) {
			t.Helper()
			for number, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d has %q", number, texts), func() bool {
					yaml := n.RunningConfig().YAML
					return !slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(yaml, text) })
				})
			}
		}
		first := one.RunningConfig().Version
		_, err := admin.Call[any](ctx, two.Admin.Client, "PUT /plans/basic", map[string]any{"burst": 77})
		must(t, "change a plan", err)
		files[1].Write(plans + "circuit_breaker: {failure_threshold: 9}\n")
		_, err = one.Reload(ctx, "file", "anna")
		must(t, "take up the file", err)
		runs("failure_threshold: 9\n", "burst: 77\n")

		record, err := admin.Call[admin.List[map[string]any]](ctx, two.Admin.Client, "GET /audit-log", nil)
		must(t, "read the record", err)
		if !slices.ContainsFunc(record.Data, func(line map[string]any) bool {
			return line["actor"] == "anna" && line["node"] == 1.0 &&
				strings.Contains(fmt.Sprint(line["action"]), "circuit_breaker.failure_threshold")
		}) {
			t.Errorf("another node's record has %v", record.Data)
		}

		result, err := one.Admin.RollbackConfig(ctx, first)
		must(t, "roll back", err)
		if result.Outcome != reload.OutcomeApplied || !strings.Contains(result.Detail, "are not: rate_limiting.plans.basic. ") {
			t.Errorf("rollback: %+v", result)
		}
		runs("failure_threshold: 5\n", "burst: 77\n")
	})
}
