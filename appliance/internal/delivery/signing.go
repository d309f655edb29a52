package delivery

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"strings"

	"forebay/sink/channel/gateway"
	"forebay/wal/message"
)

var errNoPublicURL = errors.New(
	"cannot create an unsubscribe link because http.public_url is not set")

// UnsubscribeURL returns a message's unsubscribe link.
func (rt *Router) UnsubscribeURL(id message.ID) (string, error) {
	publicURL := rt.cfg.Settings.RunningConfig().HTTP.PublicURL
	if publicURL == "" {
		return "", errNoPublicURL
	}
	token, err := rt.UnsubscribeToken(id)
	return strings.TrimSuffix(publicURL, "/") + "/unsubscribe/" + token, err
}

// UnsubscribeToken returns the token that forms the end of a message's unsubscribe link. Only nodes
// of this cluster can generate a valid token.
func (rt *Router) UnsubscribeToken(id message.ID) (string, error) {
	sign, err := rt.MessageSigner()
	if err != nil {
		return "", err
	}
	return id.String() + "." + sign("unsubscribe", id), nil
}

// reportURL returns the URL for an HTTP provider's reports about a message, or "" to request none.
// A message does not wait for a missing signing secret.
func (rt *Router) reportURL(provider, publicURL string, id message.ID) string {
	token, err := rt.ReportToken(provider, id)
	if err != nil {
		return ""
	}
	return gateway.HookURL(publicURL, provider, token)
}

// ReportToken returns the token that authenticates one provider's reports about one message. It
// fails while this node does not have the cluster's signing secret.
func (rt *Router) ReportToken(provider string, id message.ID) (string, error) {
	mac, err := rt.tokenMAC("report/"+provider, id)
	if err != nil {
		return "", err
	}
	return gateway.NewReportToken(id, mac), nil
}

func (rt *Router) tokenMAC(purpose string, id message.ID) ([]byte, error) {
	signingSecret, err := rt.cfg.Cluster.SigningSecret()
	if err == nil && signingSecret == "" {
		err = message.ErrUnavailable // the node has no Raft state yet
	}
	if err != nil {
		return nil, fmt.Errorf("read the cluster's signing secret: %w", err)
	}
	return messageIDMAC(signingSecret, purpose, id), nil
}

// MessageSigner returns a function that computes an HMAC of a message ID. The HMAC key combines the
// cluster's signing secret with the purpose argument, so that a MAC made for one purpose is useless
// for another. The error wraps secret.ErrKeyMissing.
func (rt *Router) MessageSigner() (func(purpose string, id message.ID) string, error) {
	signingSecret, err := rt.cfg.Cluster.SigningSecret()
	if err != nil {
		return nil, fmt.Errorf("read the cluster's signing secret: %w", err)
	}
	return func(purpose string, id message.ID) string {
		return signMessageID(signingSecret, purpose, id)
	}, nil
}

func signMessageID(signingSecret, purpose string, id message.ID) string {
	return hex.EncodeToString(messageIDMAC(signingSecret, purpose, id)[:16])
}

func messageIDMAC(signingSecret, purpose string, id message.ID) []byte {
	mac := hmac.New(sha256.New, []byte(purpose+" "+signingSecret))
	mac.Write(id[:])
	return mac.Sum(nil)
}

// signWhatsAppMessageID implements whatsapp.SignMessageIDFunc for outgoing messages.
func (rt *Router) signWhatsAppMessageID(phoneNumberID string, id message.ID) string {
	sign, err := rt.MessageSigner()
	if err != nil {
		return ""
	}
	return sign(phoneNumberID, id)
}
