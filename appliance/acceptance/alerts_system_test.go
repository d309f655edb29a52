//go:build system

package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/httpapi/admin"
	"forebay/sink/sinktest"
)

// TestOneWordForHealth: /readyz, `forebay status` and the page say the same word and the same reason, whatever is wrong.
func TestOneWordForHealth(t *testing.T) {
	t.Parallel()
	pg := sinktest.StartPostgres(t, sinktest.WithFsync())
	c := appliancetest.StartCluster(t, 3, appliancetest.WithPostgres(pg.URL()), func(c *config.Config) {
		c.Buffer.Replicas, c.Buffer.Capacity, c.Buffer.BackpressureThreshold = 2, 20, 15
		c.Alerts.P99Latency, c.Alerts.BacklogAge = time.Hour, time.Hour // these depend on the speed of the machine, and are not the subject here
	})
	n := c.Nodes[1]
	file := filepath.Join(t.TempDir(), "forebay.yaml")
	running := n.StartupConfig()
	must(t, "write a configuration", os.WriteFile(file, fmt.Appendf(nil, "http: {admin_socket: %q}\n", running.AdminSocket()), 0o600))
	p := openPage(t, n.OpsURL)
	agree := func(situation, word, reason string) {
		t.Helper()
		var last []any
		defer func() {
			if t.Failed() {
				t.Logf("%s: %q", situation, last)
			}
		}()
		appliancetest.Eventually(t, time.Minute, situation+": all say "+word, func() bool {
			var r admin.Readiness
			_, err := appliancetest.Target{URL: n.OpsURL, Client: n.Client}.Get("/readyz", &r) // clients are told no reason
			must(t, "ask /readyz", err)
			last = []any{r.Status, r.Reason}
			if r.Status != word || !strings.Contains(r.Reason, reason) {
				return false
			}
			shown, err := chromedp.Run(p.ctx, chromedp.Evaluate[string](`["who-node", "verdict", "verdict-more", "verdict-technical"].map((id) => document.getElementById(id).textContent).join(" ")`))
			must(t, "read the page", err)
			last = append(last, shown)
			_, end, _ := strings.Cut(r.Reason, "; ") // the page says what is before that in its title
			// A cause may stand in a line of its own.
			sentence, cause, _ := strings.Cut(strings.TrimSuffix(cmp.Or(end, r.Reason), "."), ": ")
			whole := strings.Contains(shown, sentence) && strings.Contains(shown, cause)
			if !strings.Contains(shown, ", "+word+" ") || !whole || (word == admin.StatusReady) != strings.Contains(shown, "All is well") {
				return false
			}
			said, err := exec.Command(appliancetest.Binary(t), "--config", file, "status").CombinedOutput()
			must(t, "forebay status: "+string(said), err)
			last = append(last, said)
			return regexp.MustCompile(`^health +`+word).Match(said) && strings.Contains(string(said), r.Reason)
		})
	}
	hold := func(breaker, position string) {
		t.Helper()
		_, err := n.Admin.ForceBreaker(t.Context(), breaker, position)
		must(t, "hold a breaker", err)
	}
	n.WaitForStatus(n.MustSubmit(map[string]any{"channel": "archive", "body": "b"}), "stored")
	agree("nothing is wrong", admin.StatusReady, "")
	hold("webhook", "open")
	agree("a channel is held", admin.StatusDegraded, "The breaker of webhook is held open")
	hold("webhook", "auto")
	hold("database", "open")
	for range 40 {
		n.MustSubmit(map[string]any{"channel": "archive", "body": "b"})
	}
	agree("more wait than the capacity", admin.StatusDegraded, "") // because of that, or of the breaker
	hold("database", "auto")
	agree("all is mended", admin.StatusReady, "")
	pg.Kill()
	agree("the database is down", admin.StatusDegraded, "The database does not answer")
	pg.Start()
	c.Stop(2)
	c.Stop(3)
	agree("this machine is alone", admin.StatusDegraded, "The cluster has no leader")
}
