package acceptance

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
)

// WithWhatsApp configures a node to send to the fake WhatsApp server and to accept its status
// reports.
func WithWhatsApp(t *testing.T, whatsAppServer *fakes.WhatsAppServer) appliancetest.Option {
	dir := t.TempDir()
	for name, text := range map[string]string{"token": fakes.WhatsAppToken, "app": fakes.WhatsAppAppSecret} {
		must(t, "write a secret", os.WriteFile(filepath.Join(dir, name), []byte(text+"\n"), 0o600))
	}
	return func(c *config.Config) {
		w := &c.Channels.WhatsApp
		w.Enabled, w.BaseURL, w.PhoneNumberID, w.MessagesPerSecond = true, whatsAppServer.URL(),
			fakes.WhatsAppNumberID, 10_000
		w.AccessTokenFile, w.AppSecretFile = filepath.Join(dir, "token"), filepath.Join(dir, "app")
		// Set a high failure threshold to keep the circuit breaker closed. The injected faults are
		// meant to affect only individual messages.
		c.CircuitBreaker.FailureThreshold = 1000
		c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 200*time.Millisecond
	}
}

// NewUnlimitedWhatsAppServer returns a fake WhatsApp server with all customer service windows open
// and a rate limit that tests do not reach.
func NewUnlimitedWhatsAppServer(t *testing.T, seed uint64, rules *fakes.FaultRules) *fakes.WhatsAppServer {
	whatsApp := fakes.NewWhatsAppServer(t, seed, rules)
	whatsApp.OpenAllServiceWindows()
	whatsApp.SetRateLimit(time.Second/10_000, 10_000)
	return whatsApp
}

func PhoneNumber(n int) string { return fmt.Sprintf("+49151%08d", 12300000+n) }

func WhatsAppSubmission(to string) map[string]any {
	return map[string]any{"channel": "whatsapp", "to": to, "body": "text"}
}
