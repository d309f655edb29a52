package webhook

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"strings"
	"time"
)

// signatureHeaderValue returns the value of the webhook-signature header (Standard Webhooks 1.0.0,
// "Signature scheme"). The value contains one signature for each secret.
//
// The specification's Go library is not used here, because it copies the body three times for each
// signature. The tests verify the signatures with that library.
func signatureHeaderValue(
	id string, timestamp time.Time, body []byte, secrets ...string,
) (string, error) {
	signatures := make([]string, len(secrets))
	for i, secret := range secrets {
		key, err := base64.StdEncoding.DecodeString(strings.TrimPrefix(secret, "whsec_"))
		if err != nil {
			return "", fmt.Errorf("decode signing secret: %w", err)
		}
		mac := hmac.New(sha256.New, key)
		fmt.Fprintf(mac, "%s.%d.", id, timestamp.Unix())
		mac.Write(body)
		signatures[i] = "v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil))
	}
	return strings.Join(signatures, " "), nil
}
