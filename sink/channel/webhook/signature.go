package webhook

import (
	"strings"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"
)

// signatureHeaderValue returns the value of the webhook-signature header (Standard Webhooks 1.0.0).
// The value contains one signature for each secret.
func signatureHeaderValue(
	id string, timestamp time.Time, body []byte, secrets ...string,
) (string, error) {
	signatures := make([]string, len(secrets))
	for i, secret := range secrets {
		signer, err := standardwebhooks.NewWebhook(secret)
		if err != nil {
			return "", err
		}
		if signatures[i], err = signer.Sign(id, timestamp, body); err != nil {
			return "", err
		}
	}
	return strings.Join(signatures, " "), nil
}
