//go:build system

package guarantees

import (
	"net/http"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

// TestNodeWithoutFreeInodesIsUnready uses up the inodes of a disk that has plenty of free space.
// The node must reject submissions, report itself as unready, advise `df -i`, and recover by
// itself.
func TestNodeWithoutFreeInodesIsUnready(t *testing.T) {
	t.Parallel()
	disk := appliancetest.NewDiskImage(t, 2048, "-N", "1024")
	p := appliancetest.StartProcess(t, filepath.Join(disk.Path, "data"))
	c := p.Admin()
	defer c.Close()
	submit := func() appliancetest.SubmitResult {
		return p.Target().Send("", map[string]any{"channel": "archive", "body": strings.Repeat("b", 50_000)}, nil)
	}
	readyzStatus := func() int {
		status, err := p.Target().Get("/readyz", new(admin.Readiness))
		must(t, "get /readyz", err)
		return status
	}

	release := disk.UseUpInodes()
	appliancetest.Eventually(t, time.Minute, "submissions are rejected", func() bool {
		return submit().ProblemCode == "storage_full"
	})
	if status := readyzStatus(); status != http.StatusServiceUnavailable {
		t.Errorf("submissions are rejected, but /readyz is %d", status)
	}
	appliancetest.Eventually(t, time.Minute, "the alert advises df -i", func() bool {
		s, err := c.Status(t.Context())
		return err == nil && slices.ContainsFunc(s.Alerts, func(a monitor.Alert) bool {
			return a.Name == "disk" && strings.Contains(a.Summary, "inodes") &&
				strings.Contains(a.Remediation, "`df -i`")
		})
	})

	release()
	appliancetest.Eventually(t, time.Minute, "the node is ready", func() bool {
		return readyzStatus() == http.StatusOK
	})
	if r := submit(); r.StatusCode != http.StatusAccepted {
		t.Errorf("the node is ready, but a submission got %+v", r)
	}
	appliancetest.WaitUntilDrained(t, c)
	acceptance.RunVerifyCommand(t, p)
	stopGracefully(t, p)
}
