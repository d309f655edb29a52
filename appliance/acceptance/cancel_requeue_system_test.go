//go:build system

package acceptance

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

// webhookProcess is a real process that delivers webhooks to loopback.
func webhookProcess(t *testing.T, w world, more ...string) *appliancetest.Process {
	settings := append([]string{"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]", "FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_RATE_LIMITING_ENABLED=false",
		"FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=1000", "FOREBAY_DELIVERY_BASE_DELAY=20ms", "FOREBAY_DELIVERY_MAX_DELAY=200ms"}, more...)
	return appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), w.settings(settings...)...)
}

// TestRequeueCommand: an operator counts what has failed, is asked before anything
// happens, and has it accepted anew, in lane low unless it says otherwise;
// each once, however often the command runs, and the failed ones stay.
func TestRequeueCommand(t *testing.T) {
	t.Parallel()
	worlds(t, func(t *testing.T, w world) {
		const messages = 12
		hooks := appliancetest.NewWebhookReceiver(t)
		p := webhookProcess(t, w, "FOREBAY_DELIVERY_MAX_ATTEMPTS=1")
		n := p.AsNode()
		var failed []string
		for i := range messages {
			hooks.FailNext(fmt.Sprint("/", i), 1)
			failed = append(failed, n.MustSubmit(map[string]any{"channel": "webhook", "to": fmt.Sprintf("%s/%d", hooks.URL, i), "body": "x", "client_ref": "r"}))
		}
		for _, id := range failed {
			n.WaitForStatus(id, "failed")
		}
		appliancetest.WaitUntilDrained(t, p.Admin())
		arrived := func() (all int) {
			for _, times := range hooks.DeliveryCounts() {
				all += times
			}
			return all
		}
		command := func(wantCode int, want string, args ...string) {
			t.Helper()
			cmd := p.Command(append([]string{"message", "resend"}, args...)...)
			out, _ := cmd.CombinedOutput()
			if cmd.ProcessState.ExitCode() != wantCode || !strings.Contains(string(out), want) {
				t.Errorf("forebay message resend %q: exit code %d\n%swant %d and %q", args, cmd.ProcessState.ExitCode(), out, wantCode, want)
			}
		}
		filter := []string{"--status", "failed", "--channel", "webhook", "--since", "10m"}
		command(0, "matched         12\n", append(filter, "--dry-run")...)
		command(0, "matched         0\n", "--status", "failed", "--channel", "email", "--dry-run")
		stored, unknown := n.MustSubmit(map[string]any{"channel": "archive", "body": "x"}), "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"
		n.WaitForStatus(stored, "stored") // until then it can't be sent again
		command(1, "matched         2\n", failed[0], stored, unknown, "--dry-run")
		if _, text := n.Request("GET", "/v1/messages?client_ref=r", ""); strings.Count(text, `"id"`) != messages || arrived() != 0 {
			t.Fatalf("before anybody agreed: %d arrived, %s", arrived(), text)
		}
		command(0, "resent          12\nalready resent  0\n", filter...) // nobody there to ask
		command(0, "resent          0\nalready resent  12\n", append(filter, "--yes")...)
		command(0, "resent          0\nalready resent  1\n", failed[0], "--yes", "--priority", "high")
		command(1, "matched         2\n", failed[0], stored, unknown)
		want := map[string]int{"failed normal": messages, "delivered low": messages}
		appliancetest.Eventually(t, time.Minute, "the failed ones are as they were, and as many are delivered from lane low", func() bool {
			_, text := n.Request("GET", "/v1/messages?client_ref=r&limit=100", "")
			var list struct {
				Data []struct{ ID, Status, Priority string }
			}
			must(t, "read the list", json.Unmarshal([]byte(text), &list))
			states := map[string]int{}
			for _, m := range list.Data {
				states[m.Status+" "+m.Priority]++
			}
			return maps.Equal(states, want)
		})
		if arrived() != messages {
			t.Errorf("%d arrived, want %d", arrived(), messages)
		}
	})
}
