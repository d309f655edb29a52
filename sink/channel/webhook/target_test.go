package webhook

import (
	"slices"
	"testing"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

func TestTestCallbackIsNeverSignedWithLiveSecret(t *testing.T) {
	now := time.Now()
	live := message.WebhookSecret{Secret: message.GenerateWebhookSecret(), Previous: message.GenerateWebhookSecret(),
		PreviousExpiresAt: now.Add(time.Hour)}
	c := New(Config{Accounts: staticSecret(live)})
	target, err := c.resolveTarget(&message.Message{To: "https://example.org/", Test: true, IsCallback: true})
	secrets := target.secrets.ActiveSecrets(now)
	if err != nil || !target.publicHostsOnly || len(secrets) != 2 ||
		slices.Contains(secrets, live.Secret) || slices.Contains(secrets, live.Previous) {
		t.Errorf("got %+v and %v, want two test secrets and only public hosts", target, err)
	}
	if _, err := signatureHeaderValue("id", now, nil, secrets...); err != nil {
		t.Errorf("cannot sign with the test secrets: %v", err)
	}
}

type accountsOfPlatform struct {
	staticSecret
	platform account.Platform
}

func (a accountsOfPlatform) PlatformOf(message.AccountID) (account.Platform, bool) {
	return a.platform, true
}

func TestTestCallbackIsSignedWithPlatformsTestSecret(t *testing.T) {
	live := message.WebhookSecret{Secret: message.GenerateWebhookSecret()}
	c := New(Config{Accounts: accountsOfPlatform{
		staticSecret{Secret: message.GenerateWebhookSecret()},
		account.Platform{Secret: secret.Signing{Secret: secret.Text(live.Secret)}},
	}})
	callback := message.Message{To: "https://example.org/", Test: true, IsCallback: true}
	target, err := c.resolveTarget(&callback)
	secrets := target.activeSecrets(time.Now())
	if err != nil || slices.Contains(secrets, live.Secret) ||
		!slices.Contains(secrets, live.DeriveTestSecret().Secret) {
		t.Errorf("got %q and %v, want the test secret instead of %s", secrets, err, live.Secret)
	}
}

// An account chooses the body of its webhooks. With its platform's signature, such a body would
// pass for a callback of any of the platform's accounts.
func TestPlatformsSecretSignsOnlyCallbacks(t *testing.T) {
	platformSecret := message.GenerateWebhookSecret()
	c := New(Config{Accounts: accountsOfPlatform{
		staticSecret{Secret: message.GenerateWebhookSecret()},
		account.Platform{Secret: secret.Signing{Secret: secret.Text(platformSecret)}},
	}})

	for _, isCallback := range []bool{true, false} {
		target, err := c.resolveTarget(&message.Message{To: "https://example.org/", IsCallback: isCallback})
		isSigned := slices.Contains(target.activeSecrets(time.Now()), platformSecret)
		if err != nil || isSigned != isCallback {
			t.Errorf("callback = %v: signed by the platform = %v, error %v", isCallback, isSigned, err)
		}
	}
}
