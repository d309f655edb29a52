//go:build system

package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest"
)

// TestDeliveryExamples sends each example of the manual's page on delivery, and runs its commands, in the order in which they stand there.
// The configurations are those of TestSenders.
func TestDeliveryExamples(t *testing.T) {
	testenv.RequireProgram(t, "curl")
	t.Parallel()
	page, err := os.ReadFile("../../packaging/doc/delivery.md")
	must(t, "read the page", err)
	dir := t.TempDir()
	secret := filepath.Join(dir, "secret")
	must(t, "write the secret", os.WriteFile(secret, []byte("bounce secret\n"), 0o600))
	files := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "an invoice") }))
	defer files.Close()
	relay, meta := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil), freeWhatsApp(t, 1, nil)
	n := appliancetest.Start(t, appliancetest.WithWebhooks, withMail(relay), withWhatsApp(t, meta), func(c *config.Config) { c.Channels.Bounces.SecretFile = secret })
	first := n.MustSubmit(mailTo("carl@example.org"))
	n.WaitForStatus(first, "sent")
	here := strings.NewReplacer("https://HOST", n.URL, "https://files.example.org", files.URL, "/etc/mail/forebay-secret", secret, "curl -sf", "curl -sSf", "curl ", "curl -sSf ")
	sent, run := 0, 0
	for _, block := range regexp.MustCompile("(?s)```(\\w*)\n(.*?)```").FindAllStringSubmatch(string(page), -1) {
		text := here.Replace(block[2])
		switch {
		case block[1] == "json":
			var order map[string]any
			must(t, "read "+text, json.Unmarshal([]byte(text), &order))
			n.WaitForStatus(n.MustSubmit(order), "sent")
			sent++
		case strings.Contains(text, "curl "):
			c := exec.Command("sh", "-ec", text)
			c.Dir, c.Env, c.Stdin = dir, append(os.Environ(), "KEY="+n.APIKey), strings.NewReader(returned(relay, first, "carl@example.org", "5.1.1"))
			said, err := c.CombinedOutput()
			must(t, "run "+text+string(said), err)
			run++
		}
	}
	n.WaitForStatus(first, "undelivered")
	if wrong := append(relay.Violations(), meta.Violations()...); sent < 4 || run != 2 || len(wrong) > 0 {
		t.Errorf("%d examples were sent, %d run; a real service would refuse %q", sent, run, wrong)
	}
}
