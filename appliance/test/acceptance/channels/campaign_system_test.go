//go:build system

package channels

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/httpapi"
	"forebay/raftstate/account"
)

// TestCampaignExamples runs the code in the manual's page on campaigns.
func TestCampaignExamples(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "python3")
	page, err := os.ReadFile("../../../../packaging/doc/campaigns.md")
	must(t, "read the page", err)
	clientDir, err := filepath.Abs("../../../../packaging/clients/python")
	must(t, "find the client", err)
	provider := regexp.MustCompile(`providers:\n  sms:\n    (per_second: \d+)\n`).FindSubmatch(page)
	if provider == nil {
		t.Fatal("the page does not set the provider's per_second")
	}
	v, dir, start := newSMSVendors(t, "sms", "preset: twilio, "+string(provider[1])), t.TempDir(), time.Now()
	requests := v.countRequests()
	n := v.start(func(c *config.Config) { c.HTTP.AdminSocket = "" }) // where the commands expect it
	_, err = n.Admin.PatchAccount(t.Context(), "acme", account.FieldChanges{Plan: new("premium")})
	must(t, "choose a shipped plan", err)
	for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllSubmatch(page, -1) {
		cmd := exec.CommandContext(t.Context(), "bash", "-ec", `forebay() { "$BINARY" "$@"; }; `+string(block[1]))
		cmd.Env = append(os.Environ(), "BINARY="+appliancetest.BinaryPath(t), "FOREBAY_DATA_DIR="+n.DataDir())
		out, err := cmd.CombinedOutput()
		must(t, "set up the account:\n"+string(out), err)
	}
	const count = 3000 // many times the plan's burst
	var numbers strings.Builder
	for i := range count {
		fmt.Fprintf(&numbers, "+49151%d\n", 20_000_000+i)
	}
	must(t, "write the numbers", os.WriteFile(filepath.Join(dir, "numbers.txt"), []byte(numbers.String()), 0o600))

	steps := []string{`\[\]`, `sms queued \d+(\nsms sen\w+ \d+)*`, `\d+`} // regular expressions for the outputs
	blocks := regexp.MustCompile("(?s)```python\n(.*?)```").FindAllStringSubmatch(string(page), -1)
	if len(blocks) != len(steps) {
		t.Fatalf("the page has %d examples, want %d", len(blocks), len(steps))
	}
	for i, want := range steps {
		code := "from forebay import Forebay; forebay = Forebay()\n" + blocks[i][1]
		cmd := exec.CommandContext(t.Context(), "/usr/bin/python3", "-B", "-c", code)
		cmd.Dir, cmd.Env = dir, []string{"PYTHONPATH=" + clientDir, "FOREBAY_URL=" + n.URL, "FOREBAY_KEY=" + n.APIKey}
		out, err := cmd.CombinedOutput()
		if err != nil || !regexp.MustCompile(`^`+want+`\n$`).Match(out) {
			t.Fatalf("%s\ngot %s (%v), want %s", code, out, err, want)
		}
		appliancetest.WaitUntilDrained(t, n.Admin)
	}

	if rejected := n.Metric("forebay_submissions_rejected_total"); rejected > 0 {
		t.Errorf("%v submissions had to wait in the script", rejected)
	}
	var counts httpapi.CountsView
	must(t, "count", json.Unmarshal([]byte(n.MustGet("/v1/messages/counts?client_ref=spring-sale")), &counts))
	if canceled := counts.Data[0]; counts.Total != count || canceled.Status != "canceled" ||
		canceled.Count < count-int(requests.Load()) {
		t.Errorf("got %+v after %d requests to the vendor, want all others canceled", counts, requests.Load())
	}
	// A slow machine only raises this limit.
	limit := int64(time.Since(start).Seconds()+2) * int64(v.providers["sms"].MessagesPerSecond)
	if requests.Load() > limit {
		t.Errorf("the vendor got %d requests, want at most %d", requests.Load(), limit)
	}
}
