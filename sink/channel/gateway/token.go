package gateway

import (
	"encoding/base64"
	"strings"

	"forebay/wal/message"
)

// TokenEncoding encodes the tokens in the URLs that providers call. It is base64url with "~" in
// place of "_", because Twilio's API description forbids underscores in a callback URL.
var TokenEncoding = base64.NewEncoding(
	"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-~").
	WithPadding(base64.NoPadding)

// A report token is a message ID followed by a MAC over the provider's name and that ID. The MAC is
// short because Vonage limits the whole URL to 100 characters.
const (
	reportMACBytes    = 12
	ReportTokenLength = 38 // in characters
)

// HookURL returns the URL that the named provider calls with a token. Like the token, the name has
// "~" in place of "_".
func HookURL(publicURL, provider, token string) string {
	return strings.TrimSuffix(publicURL, "/") + "/hooks/http/" +
		strings.ReplaceAll(provider, "_", "~") + "/" + token
}

// ProviderInHookURL returns the name of the provider for a path segment of a HookURL.
func ProviderInHookURL(segment string) string { return strings.ReplaceAll(segment, "~", "_") }

// NewReportToken returns the token for a message. mac must have at least 12 bytes.
func NewReportToken(id message.ID, mac []byte) string {
	return TokenEncoding.EncodeToString(append(id[:], mac[:reportMACBytes]...))
}

// MessageIDInToken returns the ID that a report token claims, without verifying the token.
func MessageIDInToken(token string) (id message.ID) {
	if len(token) == ReportTokenLength {
		decoded, _ := TokenEncoding.DecodeString(token) // an invalid token fails verification
		copy(id[:], decoded)
	}
	return id
}

// ReplyTokenPrefix starts the token in a provider's reply URL. No report token starts with it,
// because a message ID starts with a timestamp.
const ReplyTokenPrefix = "reply-"

// replyMACBytes is the length of the MAC in a reply token.
const replyMACBytes = 18

// NewReplyToken returns the token for a provider's replies. account is the owner of the number, or
// "" if the provider has no account settings.
func NewReplyToken(mac []byte, account string) string {
	return ReplyTokenPrefix + TokenEncoding.EncodeToString([]byte(string(mac[:replyMACBytes])+account))
}

// AccountInToken returns the account that a reply token claims, without verifying the token.
func AccountInToken(token string) string {
	decoded, _ := TokenEncoding.DecodeString(strings.TrimPrefix(token, ReplyTokenPrefix))
	return string(decoded[min(len(decoded), replyMACBytes):])
}
