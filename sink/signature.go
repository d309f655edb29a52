package sink

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
)

// Signed reports whether a signature is the prefix and the HMAC-SHA256 of a text in hex. Without a
// secret, no signature is right.
func Signed(secret, signature, prefix string, text []byte) bool {
	sum := hmac.New(sha256.New, []byte(secret))
	sum.Write(text)
	return secret != "" && hmac.Equal([]byte(signature), []byte(prefix+hex.EncodeToString(sum.Sum(nil))))
}
