package sink

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
)

// VerifySignature reports whether signature equals prefix followed by the hex-encoded HMAC-SHA256
// of payload, compared in constant time. It always returns false if secret is empty.
func VerifySignature(secret, signature, prefix string, payload []byte) bool {
	if secret == "" || len(signature) != len(prefix)+hex.EncodedLen(sha256.Size) {
		return false // without hashing the payload, which comes from an unauthenticated client
	}
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write(payload)
	return hmac.Equal([]byte(signature), []byte(prefix+hex.EncodeToString(mac.Sum(nil))))
}
