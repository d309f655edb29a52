package account

import (
	"slices"
	"testing"
	"time"

	"forebay/wal/message"
)

func TestWebhookSecretIsRotated(t *testing.T) {
	s := withPlans("basic")
	one, two := message.GenerateWebhookSecret(), message.GenerateWebhookSecret()
	s.CreateAccount(CreateAccount{ID: "a", Tier: "basic", Secret: one, At: at(0)})
	secret := s.Records["a"].WebhookSecret
	if !slices.Equal(secret.ActiveSecrets(at(2)), []string{one}) {
		t.Fatalf("got %+v", secret)
	}
	for range 2 { // a command may come twice
		s.RotateWebhookSecret(RotateWebhookSecret{Account: "a", Secret: two, At: at(5)})
	}
	secret = s.Records["a"].WebhookSecret
	for after, want := range map[time.Duration][]string{0: {two, one}, RotationGrace - time.Millisecond: {two, one},
		RotationGrace: {two}} {
		if got := secret.ActiveSecrets(at(5).Add(after)); !slices.Equal(got, want) {
			t.Errorf("%s after the rotation: got %q, want %q", after, got, want)
		}
	}
}
