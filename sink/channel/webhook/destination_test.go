package webhook

import (
	"testing"

	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// An endpoint must share its circuit breaker with the messages that are addressed to its URL.
func TestStoredURLHasTheServiceNameOfTheOriginalURL(t *testing.T) {
	for _, rawURL := range []string{
		"HTTPS://Example.ORG./hook", "http://example.org?a=b", "http://example.org:443",
		"https://example.org:08443/a@b", "https://bücher.example/", "https://[2001:DB8::1]/hook",
		"http://[::ffff:192.0.2.1]:8080/",
	} {
		u, problem := message.ParseWebhookURL(rawURL, true)
		if problem != "" {
			t.Fatalf("%s %s", rawURL, problem)
		}
		got, want := ServiceNameForStoredURL(secret.URL(u.String())), ServiceNameForURL(rawURL)
		if got != want {
			t.Errorf("%s: got %q, want %q", rawURL, got, want)
		}
	}
}
