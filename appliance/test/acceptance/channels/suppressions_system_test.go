//go:build system

package channels

import (
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
)

// TestDeliveryExamplesInManual submits the example messages and runs the example commands from
// delivery.md, email.md and whatsapp.md, in the order in which they appear there. Blocks marked as
// bash or sh are run by TestSendingExamples and TestWhatsAppAndSMSGuide.
//
// The configuration examples in delivery.md are covered by a separate test,
// TestProvidersFallBackAndServeOnlyAssignedAccounts.
func TestDeliveryExamplesInManual(t *testing.T) {
	testenv.RequireProgram(t, "curl")
	t.Parallel()
	page := acceptance.ReadManualPages(t, "delivery.md", "email.md", "whatsapp.md")
	dir := t.TempDir()
	secretFile := filepath.Join(dir, "secret")
	must(t, "write the secret", os.WriteFile(secretFile, []byte("bounce secret\n"), 0o600))
	files := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "an invoice")
	}))
	defer files.Close()
	relay, whatsAppServer := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil),
		acceptance.NewUnlimitedWhatsAppServer(t, 1, nil)
	n := appliancetest.Start(t, appliancetest.WithWebhooks, acceptance.WithSMTPRelay(relay),
		acceptance.WithWhatsApp(t, whatsAppServer), func(c *config.Config) {
			c.Channels.Bounces.SecretFile = secretFile
		})
	firstID := n.MustSubmit(acceptance.EmailTo("carl@example.org"))
	n.WaitForStatus(firstID, "sent")
	localize := strings.NewReplacer("https://HOST", n.URL, "https://files.example.org", files.URL,
		"/etc/mail/forebay-secret", secretFile, "curl -sf", "curl -sSf", "curl ", "curl -sSf ")
	sentCount, commandsRun := 0, 0
	for _, block := range regexp.MustCompile("(?s)```(\\w*)\n(.*?)```").FindAllStringSubmatch(page, -1) {
		text := localize.Replace(block[2])
		switch {
		case block[1] == "json":
			var submission map[string]any
			must(t, "read "+text, json.Unmarshal([]byte(text), &submission))
			n.WaitForStatus(n.MustSubmit(submission), "sent")
			sentCount++
		case block[1] == "" && strings.Contains(text, "curl "):
			c := exec.Command("sh", "-ec", text)
			c.Dir, c.Env, c.Stdin = dir, append(os.Environ(), "KEY="+n.APIKey),
				strings.NewReader(bounceForMessage(relay, firstID, "carl@example.org", "5.1.1"))
			output, err := c.CombinedOutput()
			must(t, "run "+text+string(output), err)
			commandsRun++
		}
	}
	n.WaitForStatus(firstID, "undelivered")
	if violations := append(relay.Violations(), whatsAppServer.Violations()...); sentCount < 4 || commandsRun != 2 ||
		len(violations) > 0 {
		t.Errorf("%d examples were sent and %d run; a real provider would reject %q",
			sentCount, commandsRun, violations)
	}
}
