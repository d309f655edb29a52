package account

import (
	"slices"
	"testing"
	"time"

	"forebay/raftstate/secret"
	"forebay/wal/message"
)

func TestWebhookSecretIsRotated(t *testing.T) {
	s := newStateWithPlans("basic")
	firstSecret, secondSecret := message.GenerateWebhookSecret(), message.GenerateWebhookSecret()
	s.CreateAccount(CreateAccount{ID: "a", Plan: "basic", Secret: secret.Text(firstSecret), At: testTime(0)})
	signing, _ := new(secret.Keyring).DecryptSigning(s.AccountsByID.Get("a").WebhookSecret)
	if !slices.Equal(signing.ActiveSecrets(testTime(2)), []string{firstSecret}) {
		t.Fatalf("got %+v, want only the first secret", signing)
	}
	for range 2 { // Raft may apply a retried command twice.
		s.RotateWebhookSecret(RotateWebhookSecret{Account: "a", Secret: secret.Text(secondSecret), At: testTime(5)})
	}
	signing, _ = new(secret.Keyring).DecryptSigning(s.AccountsByID.Get("a").WebhookSecret)
	for sinceRotation, want := range map[time.Duration][]string{0: {secondSecret, firstSecret},
		RotationGracePeriod - time.Millisecond: {secondSecret, firstSecret},
		RotationGracePeriod:                    {secondSecret}} {
		if got := signing.ActiveSecrets(testTime(5).Add(sinceRotation)); !slices.Equal(got, want) {
			t.Errorf("%s after the rotation: got %q, want %q", sinceRotation, got, want)
		}
	}
}
