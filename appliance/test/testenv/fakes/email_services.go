package fakes

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"fmt"
	"time"
)

// The functions in this file return the headers with which an email service posts body, as pairs of
// name and value. TestEmailSignaturesAgreeWithVendorsSDKs checks them.

// ResendSecret verifies ResendHeaders.
const ResendSecret = "whsec_cmVzZW5k"

// ResendHeaders follows https://resend.com/docs/webhooks/verify-webhooks-requests.
func ResendHeaders(at time.Time, body string) []string {
	mac := hmac.New(sha256.New, []byte("resend"))
	fmt.Fprintf(mac, "msg_1.%d.%s", at.Unix(), body)
	return []string{"Content-Type", "application/json",
		"svix-id", "msg_1", "svix-timestamp", fmt.Sprint(at.Unix()),
		"svix-signature", "v1," + base64.StdEncoding.EncodeToString(mac.Sum(nil))}
}

// No operation with this constant key can fail.
var sendGridKey, _ = ecdsa.ParseRawPrivateKey(elliptic.P256(), bytes.Repeat([]byte{7}, 32))

// SendGridKey returns the key that verifies SendGridHeaders.
func SendGridKey() string {
	der, _ := x509.MarshalPKIXPublicKey(sendGridKey.Public())
	return base64.StdEncoding.EncodeToString(der)
}

// SendGridHeaders follows the npm package @sendgrid/eventwebhook.
func SendGridHeaders(at time.Time, body string) []string {
	hash := sha256.Sum256(fmt.Append(nil, at.Unix(), body))
	signature, _ := ecdsa.SignASN1(rand.Reader, sendGridKey, hash[:])
	return []string{"Content-Type", "application/json;charset=utf-8",
		"X-Twilio-Email-Event-Webhook-Timestamp", fmt.Sprint(at.Unix()),
		"X-Twilio-Email-Event-Webhook-Signature", base64.StdEncoding.EncodeToString(signature)}
}
