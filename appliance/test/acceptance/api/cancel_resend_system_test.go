//go:build system

package api

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
)

// startWebhookProcess starts a real process that may deliver webhooks to loopback addresses.
func startWebhookProcess(t *testing.T, w acceptance.StoreFixture, extraSettings ...string) *appliancetest.Process {
	settings := append([]string{"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_RATE_LIMITING_ENABLED=false",
		"FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=1000", "FOREBAY_DELIVERY_BASE_DELAY=20ms",
		"FOREBAY_DELIVERY_MAX_DELAY=200ms"}, extraSettings...)
	return appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), w.ProcessEnv(settings...)...)
}

// TestResendCommandResendsFailedMessagesOnce checks `forebay message resend`. A dry run counts the
// failed messages and changes nothing. A real run submits a new copy of each failed message, with
// low priority by default, and keeps the original. Running the command again does not resend the
// same messages.
func TestResendCommandResendsFailedMessagesOnce(t *testing.T) {
	t.Parallel()
	acceptance.ForEachStore(t, func(t *testing.T, w acceptance.StoreFixture) {
		const messages = 12
		webhooks := appliancetest.NewWebhookReceiver(t)
		p := startWebhookProcess(t, w, "FOREBAY_DELIVERY_MAX_ATTEMPTS=1")
		n := p.AsNode()
		var failedIDs []string
		for i := range messages {
			webhooks.FailNext(fmt.Sprint("/", i), 1)
			failedIDs = append(failedIDs,
				n.MustSubmit(map[string]any{
					"channel": "webhook", "to": fmt.Sprintf("%s/%d", webhooks.URL, i), "body": "x", "client_ref": "r",
				}))
		}
		for _, id := range failedIDs {
			n.WaitForStatus(id, "failed")
		}
		appliancetest.WaitUntilDrained(t, p.Admin())
		totalDeliveries := func() (total int) {
			for _, deliveryCount := range webhooks.DeliveryCountsByID() {
				total += deliveryCount
			}
			return total
		}
		resend := func(wantCode int, want string, args ...string) {
			t.Helper()
			cmd := p.Command(append([]string{"message", "resend"}, args...)...)
			out, _ := cmd.CombinedOutput()
			if cmd.ProcessState.ExitCode() != wantCode || !strings.Contains(string(out), want) {
				t.Errorf("forebay message resend %q: exit code %d\n%swant %d and %q",
					args, cmd.ProcessState.ExitCode(), out, wantCode, want)
			}
		}
		filter := []string{"--status", "failed", "--channel", "webhook", "--since", "10m"}
		resend(0, "matched         12\n", append(filter, "--dry-run")...)
		resend(0, "matched         0\n", "--status", "failed", "--channel", "email", "--dry-run")
		storedID, unknownID := n.MustSubmit(map[string]any{"channel": "archive", "body": "x"}),
			"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"
		n.WaitForStatus(storedID, "stored") // a message can be resent only once its status is final
		resend(1, "matched         2\n", failedIDs[0], storedID, unknownID, "--dry-run")
		if _, text := n.Request("GET", "/v1/messages?client_ref=r", ""); strings.Count(text, `"id"`) != messages ||
			totalDeliveries() != 0 {
			t.Fatalf("after the dry runs: %d messages were delivered, and the list is %s", totalDeliveries(), text)
		}
		// The command does not run on a terminal, so it needs --yes.
		resend(1, "Up to 12 messages will be sent again", filter...)
		resend(0, "resent          12\nalready resent  0\n", append(filter, "--yes")...)
		resend(0, "resent          0\nalready resent  12\n", append(filter, "--yes")...)
		resend(0, "resent          0\nalready resent  1\n", failedIDs[0], "--yes", "--priority", "high")
		resend(1, "matched         2\n", failedIDs[0], storedID, unknownID)
		want := map[string]int{"failed normal": messages, "delivered low": messages}
		appliancetest.Eventually(t, time.Minute,
			"the originals are still failed, and as many messages are delivered with low priority", func() bool {
				_, text := n.Request("GET", "/v1/messages?client_ref=r&limit=100", "")
				var list struct {
					Data []struct{ ID, Status, Priority string }
				}
				must(t, "read the list", json.Unmarshal([]byte(text), &list))
				countsByState := map[string]int{}
				for _, m := range list.Data {
					countsByState[m.Status+" "+m.Priority]++
				}
				return maps.Equal(countsByState, want)
			})
		if totalDeliveries() != messages {
			t.Errorf("got %d deliveries, want %d", totalDeliveries(), messages)
		}
	})
}
