package message

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"log/slog"
	"net/url"
	"strings"
	"time"
)

// Secret is a configuration value that must never be printed. Formatting, logging or marshaling it
// yields a placeholder; only Reveal returns the value. If the value is a URL, the placeholder
// includes the scheme and host, because only the credentials, path and query are secret.
type Secret string

// Reveal returns the secret in plain text.
func (s Secret) Reveal() string { return string(s) }

// Placeholders that Secret.String prints. One replaces a whole secret, and the other replaces the
// part of a URL after the host.
const (
	redactedPlaceholder     = "(redacted)"
	redactedPathPlaceholder = "/xxxxx"
)

// String returns a placeholder for the secret. For an empty secret, it returns "".
func (s Secret) String() string {
	if s == "" {
		return ""
	}
	u, err := url.Parse(string(s))
	// An @ after the host indicates an unescaped character in the password. What was parsed as the
	// host is then really part of the credentials and must not be shown.
	if err != nil || u.Host == "" || strings.Contains(u.Path+u.RawQuery+u.Fragment, "@") {
		return redactedPlaceholder
	}
	host := u.Scheme + "://" + u.Host
	if strings.TrimSuffix(string(s), "/") == host {
		return host
	}
	return host + redactedPathPlaceholder
}

// IsPlaceholder reports whether s is a placeholder produced by String instead of a real secret.
func (s Secret) IsPlaceholder() bool {
	return s == redactedPlaceholder || strings.HasSuffix(string(s), redactedPathPlaceholder)
}

// Format implements fmt.Formatter, so that no formatting verb can print the secret.
func (s Secret) Format(f fmt.State, _ rune) { fmt.Fprint(f, s.String()) }

// LogValue implements slog.LogValuer. It returns the same redacted text as String.
func (s Secret) LogValue() slog.Value { return slog.StringValue(s.String()) }

// MarshalText implements encoding.TextMarshaler by returning the placeholder.
func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// WebhookSecret is the signing secret (Standard Webhooks) for an account's webhooks or for a single
// endpoint. It must never be embedded in a value that is displayed or logged, because anyone who
// has it can forge webhooks. The replicated state stores it as a secret.Signing.
type WebhookSecret struct {
	Account           string    `json:"account,omitzero"`
	Secret            string    `json:"secret"`            // starts with "whsec_"
	Previous          string    `json:"previous,omitzero"` // valid until PreviousExpiresAt
	RotatedAt         time.Time `json:"rotated_at"`        // when Secret was created
	PreviousExpiresAt time.Time `json:"previous_until,omitzero"`
}

const (
	// WebhookSecretPrefix starts every signing secret; the rest is base64.
	WebhookSecretPrefix = "whsec_"
	// RotationGracePeriod is how long webhooks are still signed with the previous secret after a
	// rotation, which gives receivers time to switch to the new secret.
	RotationGracePeriod = 24 * time.Hour
)

// GenerateWebhookSecret returns a new secret of 32 random bytes. Standard Webhooks allows 24 to 64.
func GenerateWebhookSecret() string {
	var random [32]byte
	rand.Read(random[:])
	return WebhookSecretPrefix + base64.StdEncoding.EncodeToString(random[:])
}

// DeriveTestSecret returns the secret that signs the callbacks of test messages. The result does
// not reveal s, and is rotated together with s.
func (s WebhookSecret) DeriveTestSecret() WebhookSecret {
	derive := func(secret string) string {
		if secret == "" {
			return ""
		}
		mac := hmac.New(sha256.New, []byte(secret))
		mac.Write([]byte("test callbacks"))
		return WebhookSecretPrefix + base64.StdEncoding.EncodeToString(mac.Sum(nil))
	}
	s.Secret, s.Previous = derive(s.Secret), derive(s.Previous)
	return s
}

// ActiveSecrets returns the secrets to sign with at time now, newest first.
func (s *WebhookSecret) ActiveSecrets(now time.Time) []string {
	if s.Previous != "" && now.Before(s.PreviousExpiresAt) {
		return []string{s.Secret, s.Previous}
	}
	return []string{s.Secret}
}
