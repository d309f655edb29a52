package acceptance

import (
	"os"
	"path/filepath"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
)

func WithEmailServiceKeys(t *testing.T) appliancetest.Option {
	write := func(text string) string {
		file := filepath.Join(t.TempDir(), "key")
		must(t, "write a key", os.WriteFile(file, []byte(text+"\n"), 0o600))
		return file
	}
	resend, sendGrid := write(fakes.ResendSecret), write(fakes.SendGridKey())
	return func(c *config.Config) {
		c.Channels.Bounces.ResendSecretFile, c.Channels.Bounces.SendGridKeyFile = resend, sendGrid
	}
}

func LastEmail(relay *fakes.SMTPServer) fakes.Email {
	emails := relay.RecentEmails()
	return emails[len(emails)-1]
}

func WithCapture(c *config.Config) { c.Channels.CaptureOnly = true }

// WithSMTPRelay enables the email channel with the given relay.
func WithSMTPRelay(relay *fakes.SMTPServer) appliancetest.Option {
	return func(c *config.Config) {
		e := &c.Channels.Email
		e.Enabled, e.Host, e.Port, e.TLS, e.From = true, relay.Host(), relay.Port(), "none",
			"Forebay <noreply@example.org>"
	}
}

func EmailTo(address string) map[string]any {
	return map[string]any{"channel": "email", "to": address, "subject": "Hello", "body": "text"}
}
