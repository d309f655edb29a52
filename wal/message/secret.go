package message

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"log/slog"
	"net/url"
	"strings"
	"time"
)

// Secret is a setting that is never printed: formatting, logging or encoding it gives a
// placeholder. Only Reveal returns the text. If the text is a URL, the placeholder shows its host,
// because only the user, the path and the parameters are secret.
type Secret string

func (s Secret) Reveal() string { return string(s) }

// String shows redacted in place of a secret, and hidden in place of what follows a URL's host.
const (
	redacted     = "(redacted)"
	redactedPath = "/xxxxx"
)

// String returns a placeholder for the secret. For an empty secret, it returns "".
func (s Secret) String() string {
	if s == "" {
		return ""
	}
	u, err := url.Parse(string(s))
	// An @ after the host means that a character of the password was not escaped. Then the host is
	// not the real one.
	if err != nil || u.Host == "" || strings.Contains(u.Path+u.RawQuery+u.Fragment, "@") {
		return redacted
	}
	host := u.Scheme + "://" + u.Host
	if strings.TrimSuffix(string(s), "/") == host {
		return host
	}
	return host + redactedPath
}

// IsPlaceholder reports whether s is only what String has shown in place of a secret.
func (s Secret) IsPlaceholder() bool {
	return s == redacted || strings.HasSuffix(string(s), redactedPath)
}

// ResolvePlaceholder returns running if s only stands for it, or for another secret, and otherwise s.
func (s Secret) ResolvePlaceholder(current Secret) Secret {
	if s.IsPlaceholder() || string(s) == current.String() {
		return current
	}
	return s
}

// Format implements fmt.Formatter, so that no formatting verb can print the text.
func (s Secret) Format(f fmt.State, _ rune) { fmt.Fprint(f, s.String()) }

func (s Secret) LogValue() slog.Value { return slog.StringValue(s.String()) }

func (s Secret) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// WebhookSecret is what webhooks are signed with (Standard Webhooks): those of an account, or those
// to one endpoint. It is part of nothing that is shown and logged: whoever has it can forge what
// the receiver gets.
type WebhookSecret struct {
	Account           string    `json:"account,omitzero"`
	Secret            string    `json:"secret"`            // whsec_…
	Previous          string    `json:"previous,omitzero"` // signs too, until Until
	RotatedAt         time.Time `json:"rotated_at"`        // when Secret was made
	PreviousExpiresAt time.Time `json:"previous_until,omitzero"`
}

const (
	WebhookSecretPrefix = "whsec_"
	// RotationGracePeriod is how long a replaced secret still signs, until everybody has the new one.
	RotationGracePeriod = 24 * time.Hour
)

// GenerateWebhookSecret makes a new secret of 32 random bytes. Standard Webhooks allows 24 to 64.
func GenerateWebhookSecret() string {
	var random [32]byte
	rand.Read(random[:])
	return WebhookSecretPrefix + base64.StdEncoding.EncodeToString(random[:])
}

// Rotated returns the secret with another text. The old one signs too, for RotationGrace.
func (s WebhookSecret) Rotated(newSecret string, now time.Time) WebhookSecret {
	if s.Secret != newSecret { // else the command is repeated
		s.Previous, s.Secret = s.Secret, newSecret
		s.RotatedAt = now
		s.PreviousExpiresAt = now.Add(RotationGracePeriod)
	}
	return s
}

// ActiveSecrets returns the secrets that sign at a moment, the newest first.
func (s *WebhookSecret) ActiveSecrets(now time.Time) []string {
	if s.Previous != "" && now.Before(s.PreviousExpiresAt) {
		return []string{s.Secret, s.Previous}
	}
	return []string{s.Secret}
}
