package sink

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
)

// VerifySignature reports whether a signature is the prefix and the HMAC-SHA256 of a text in hex. Without a
// secret, no signature is right.
func VerifySignature(secret, signature, prefix string, payload []byte) bool {
	mac := hmac.New(sha256.New, []byte(secret))
	mac.Write(payload)
	return secret != "" && hmac.Equal([]byte(signature), []byte(prefix+hex.EncodeToString(mac.Sum(nil))))
}
