//go:build system

package appliance_test

import (
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// TestProfilingCommandsInManual runs the manual's commands with the real curl and `go tool pprof`.
func TestProfilingCommandsInManual(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "curl")
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"))
	output, err := p.Command("token", "create", "anna", "--role", "admin").Output()
	must(t, "create a token", err)
	token := strings.TrimSpace(string(output))

	_, section, _ := strings.Cut(readText(t, "../packaging/doc/tuning.md"), "\n## Profiling\n")
	section, _, _ = strings.Cut(section, "\n## ")
	var script string
	shellBlock := regexp.MustCompile("(?s)```sh\n(.*?)```")
	for _, block := range shellBlock.FindAllStringSubmatch(section, -1) {
		script += block[1]
	}
	script = strings.NewReplacer("sudo ", "", "/run/forebay", p.DataDir, "seconds=30", "seconds=1",
		"127.0.0.1:8490", strings.TrimPrefix(p.OpsURL, "http://")).Replace(script)
	cmd := exec.Command("sh", "-ec", script)
	cmd.Dir = t.TempDir()
	cmd.Env = append(os.Environ(), "TOKEN="+token, "PPROF_TMPDIR="+cmd.Dir)
	output, err = cmd.CombinedOutput()
	for _, want := range []string{"Type: cpu", "Type: inuse_space", "forebay/wal."} {
		if err != nil || !strings.Contains(string(output), want) {
			t.Fatalf("want %q, got the error %v and:\n%s", want, err, output)
		}
	}

	// Importing net/http/pprof adds its handlers to http.DefaultServeMux.
	public := p.AsNode()
	for _, public.APIKey = range []string{p.APIKey, token} {
		status, _ := public.Request("GET", "/debug/pprof/heap", "")
		if status != http.StatusNotFound {
			t.Errorf("the public listener responded with %d, want 404", status)
		}
	}
}
