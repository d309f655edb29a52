//go:build system

package operations

import (
	"cmp"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/chromedp/chromedp"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/httpapi/admin"
)

// TestHealthAgreesAcrossReadyzCLIAndPage checks that /readyz, `forebay status` and the status page
// report the same health status and the same reason in each failure situation.
func TestHealthAgreesAcrossReadyzCLIAndPage(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t, pgtest.WithFsync())
	c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
		c.Buffer.Replicas, c.Buffer.PrefetchCapacity, c.Buffer.BackpressureThreshold = 2, 20, 15
		// Disable the latency and backlog age alerts, which depend on the speed of the machine.
		c.Alerts.P99LatencyThreshold, c.Alerts.BacklogAgeThreshold = time.Hour, time.Hour
	})
	n := c.Nodes[1]
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	runningConfig := n.StartupConfig()
	must(t, "write a configuration",
		os.WriteFile(file, fmt.Appendf(nil, "http: {admin_socket: %q}\n", runningConfig.AdminSocket()), 0o600))
	p := acceptance.OpenPage(t, n.OpsURL)
	wantHealth := func(situation, health, reason string) {
		t.Helper()
		var lastSeen []any
		defer func() {
			if t.Failed() {
				t.Logf("%s: %q", situation, lastSeen)
			}
		}()
		appliancetest.Eventually(t, time.Minute, situation+": all report "+health, func() bool {
			var r admin.Readiness
			// Query /readyz on the operations port, because the response on the public port omits
			// Readiness.Reason.
			_, err := appliancetest.APITarget{URL: n.OpsURL, Client: n.Client}.Get("/readyz", &r)
			must(t, "get /readyz", err)
			lastSeen = []any{r.Status, r.Reason}
			if r.Status != health || !strings.Contains(r.Reason, reason) {
				return false
			}
			pageText, err := chromedp.Run(p.Ctx,
				chromedp.Evaluate[string](
					`["node-info", "health-title", "health-detail", `+
						`"health-technical"].map((id) => document.getElementById(id).textContent).join(" ")`))
			must(t, "read the page", err)
			lastSeen = append(lastSeen, pageText)
			// The status page uses the first part of r.Reason, before ", so ", for its title.
			// Search the page only for the part after ", so ".
			_, detail, _ := strings.Cut(r.Reason, ", so ")
			// The remaining text has the form "sentence: cause". The page may show the two parts on
			// separate lines, so search for each part separately.
			sentence, cause, _ := strings.Cut(strings.TrimSuffix(cmp.Or(detail, r.Reason), "."), ": ")
			hasReason := strings.Contains(pageText, sentence) && strings.Contains(pageText, cause)
			if !strings.Contains(pageText, ", "+health+" ") || !hasReason ||
				(health == admin.StatusReady) != strings.Contains(pageText, "Forebay is healthy") {
				return false
			}
			output, err := exec.Command(appliancetest.BinaryPath(t), "--config", file, "status").CombinedOutput()
			must(t, "forebay status: "+string(output), err)
			lastSeen = append(lastSeen, output)
			return regexp.MustCompile(`^health +`+health).Match(output) && strings.Contains(string(output), r.Reason)
		})
	}
	forceBreaker := func(breaker, action string) {
		t.Helper()
		_, err := n.Admin.ForceBreaker(t.Context(), breaker, action)
		must(t, "force a breaker", err)
	}
	n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
	wantHealth("nothing is wrong", admin.StatusReady, "")
	forceBreaker("webhook", "open")
	wantHealth("a breaker is forced open", admin.StatusDegraded, "The circuit breaker for webhook was forced open")
	forceBreaker("webhook", "auto")
	forceBreaker("database", "open")
	for range 40 {
		n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	}
	// The node is now degraded for two reasons: the backlog and the open breaker. /readyz may name
	// either, so pass "" to accept any reason.
	wantHealth("the backlog exceeds the capacity", admin.StatusDegraded, "")
	forceBreaker("database", "auto")
	wantHealth("everything has recovered", admin.StatusReady, "")
	pg.Kill()
	wantHealth("the database is down", admin.StatusDegraded, "The database is not responding")
	pg.Start()
	c.Stop(2)
	c.Stop(3)
	wantHealth("the node has no quorum", admin.StatusDegraded, "The cluster has no reachable leader")
}
