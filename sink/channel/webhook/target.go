package webhook

import (
	"net/netip"
	"net/url"
	"slices"
	"strings"
	"time"

	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/wal/message"
)

// deliveryTarget is where a message is sent: a registered endpoint, the callback URL of a platform,
// or a URL given directly in the message.
type deliveryTarget struct {
	url *url.URL
	// endpoint is nil if the message's recipient is a URL rather than a registered endpoint. Unlike
	// an endpoint, such a URL has no custom headers and is never disabled.
	endpoint *endpoint.Endpoint
	secrets  message.WebhookSecret
	headers  map[string]string // the endpoint's custom headers, in plaintext
	// signatureHeaders holds the rendered Settings.SignatureHeaders, which override headers.
	signatureHeaders map[string]string

	// platformSecrets holds the secrets of the account's platform, which sign callbacks in addition
	// to the account's secrets. The field is zero for any other message.
	platformSecrets message.WebhookSecret
	isPlatformURL   bool

	// publicHostsOnly restricts requests to public hosts and HTTPS. It is true if a customer or a
	// test key chose the URL or a header; see Endpoint.RequiresPublicHost.
	publicHostsOnly bool
}

// resolveTarget looks up the current URL and signing secrets for a message. If the message cannot
// be sent, it returns a delivery error.
func (c *Channel) resolveTarget(m *message.Message) (t deliveryTarget, err error) {
	rawURL := m.To
	if endpoint.IsID(m.To) {
		// If the lookup finds no endpoint, the endpoint has not been replicated to this node yet.
		// The endpoint cannot have been deleted, because the dispatcher cancels messages to deleted
		// endpoints before they get here.
		if t.endpoint, _ = c.config.Endpoints.Get(m.To); t.endpoint == nil {
			return t, notAttemptedError("The endpoint has not been replicated to this node yet.",
				nil)
		}
		t.publicHostsOnly = t.endpoint.RequiresPublicHost()
		if rawURL, err = t.decryptEndpoint(c.config.Keyring); err != nil {
			return t, notAttemptedError("The endpoint's secrets are unavailable.", err)
		}
	} else if t.secrets, err = c.config.Accounts.WebhookSecret(message.AccountID(m.Account)); err != nil {
		return t, notAttemptedError("The signing secret is unavailable.",
			err) // err may be temporary: a missing account may be restored from a backup
	} else if m.IsCallback {
		if rawURL, err = c.resolvePlatform(m, &t); err != nil {
			return t, err
		}
	}

	if m.Test {
		// The only test messages that are really sent are callbacks. A test key chooses their URL
		// and part of their body, and must neither reach internal hosts nor get live signatures.
		t.secrets, t.publicHostsOnly = t.secrets.DeriveTestSecret(), true
		t.platformSecrets = t.platformSecrets.DeriveTestSecret()
	}

	var failure *message.Failure
	if t.url, failure = c.channelFor(&t).parseURL(rawURL); failure != nil {
		return t, permanentFailureError(failure.Code, failure.Message, nil)
	}
	return t, nil
}

// IsToPlatform reports whether m is a callback to the URL of its account's platform.
func IsToPlatform(m *message.Message) bool {
	return m.IsCallback && m.To == account.PlatformRecipient
}

// resolvePlatform adds the secret of the account's platform, if any, to the target of a callback.
// It returns the callback's URL.
//
// The secret must sign only callbacks. Forebay writes their bodies, which name the account. Any
// other body is chosen by the account, which could then forge the callbacks of other accounts.
func (c *Channel) resolvePlatform(
	callback *message.Message, t *deliveryTarget,
) (rawURL string, err error) {
	platform, found := c.config.Accounts.PlatformOf(message.AccountID(callback.Account))
	rawURL, t.isPlatformURL = callback.To, IsToPlatform(callback)
	if t.isPlatformURL && platform.CallbackURL == "" {
		// Keep retrying, because an operator may set a URL or create the platform again.
		return "", sink.Classification{
			Outcome: sink.OutcomeTemporaryFailure, Code: "channel_unavailable",
			Text: "The account's platform has no callback URL.",
		}.ToErrorWithoutResponse(nil)
	}
	if found {
		t.platformSecrets, err = c.config.Keyring.DecryptSigning(platform.Secret)
	}
	if err == nil && t.isPlatformURL {
		rawURL, err = c.config.Keyring.Decrypt(platform.CallbackURL.Text())
	}
	if err != nil {
		return "", notAttemptedError("The platform's secrets are unavailable.", err)
	}
	return rawURL, nil
}

// activeSecrets returns the secrets that sign a request at the time now.
func (t *deliveryTarget) activeSecrets(now time.Time) []string {
	secrets := t.secrets.ActiveSecrets(now)
	if t.platformSecrets.Secret != "" {
		secrets = append(secrets, t.platformSecrets.ActiveSecrets(now)...)
	}
	return secrets
}

// decryptEndpoint sets t.secrets and t.headers from t.endpoint, and returns the endpoint's URL.
func (t *deliveryTarget) decryptEndpoint(keyring *secret.Keyring) (rawURL string, err error) {
	if t.secrets, err = keyring.DecryptSigning(t.endpoint.Secret); err != nil {
		return "", err
	}
	t.headers = make(map[string]string, len(t.endpoint.Headers))
	for name, value := range t.endpoint.Headers {
		if t.headers[name], err = keyring.Decrypt(value); err != nil {
			return "", err
		}
	}
	return keyring.Decrypt(t.endpoint.URL.Text())
}

// secretURLParts returns the parts of the target's URL that must be redacted from the response
// excerpt, which is stored unencrypted. Error pages often quote the requested URL. Short parts are
// omitted, because they would also match unrelated text.
func (t *deliveryTarget) secretURLParts() []string {
	const minSecretBytes = 8
	if t.endpoint == nil {
		return nil // the message itself stores the URL
	}
	parts := []string{t.url.RawQuery, t.url.EscapedPath(), t.url.Path}
	for parameter := range strings.SplitSeq(t.url.RawQuery, "&") {
		_, value, _ := strings.Cut(parameter, "=")
		decoded, _ := url.QueryUnescape(value) // ParseWebhookURL has rejected invalid escapes
		parts = append(parts, value, decoded)
	}
	return slices.DeleteFunc(parts, func(part string) bool { return len(part) < minSecretBytes })
}

// notAttemptedError returns the delivery error for a message whose target this node cannot resolve
// at the moment. Such a failure does not count as an attempt.
func notAttemptedError(text string, cause error) error {
	return sink.Classification{
		Outcome: sink.OutcomeNotAttempted, Code: "channel_unavailable", Text: text,
	}.ToErrorWithoutResponse(cause)
}

// Validate checks a message's URL with ValidateURL. A message that is addressed to an endpoint ID
// instead of a URL always passes. The endpoint's URL is not checked here, because it may change
// before the message is sent.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	if endpoint.IsID(m.To) {
		return nil
	}
	return c.ValidateURL(m.To)
}

// ValidateURL returns the reason why a URL is not allowed, or nil. It does not use the network: a
// literal IP address is checked against the SSRF filter here, but a host name is only checked when
// Send resolves it.
func (c *Channel) ValidateURL(rawURL string) *message.Failure {
	_, failure := c.parseURL(rawURL)
	return failure
}

// AllowsPlatformURL reports whether ValidateURL would pass for a platform's callback URL, which may
// also be on a private network.
func (c *Channel) AllowsPlatformURL(rawURL string) bool {
	return c.platformChannel.ValidateURL(rawURL) == nil
}

// parseURL returns the canonical form of a URL, or the reason why the URL is not allowed.
func (c *Channel) parseURL(rawURL string) (*url.URL, *message.Failure) {
	u, urlProblem := message.ParseWebhookURL(rawURL, c.config.AllowHTTP)
	if urlProblem == "" {
		addr, err := netip.ParseAddr(u.Hostname())
		if err == nil && c.forbidsAddr(addr) {
			urlProblem = "does not resolve to a public host"
		}
	}
	if urlProblem != "" {
		return nil, sink.Classification{
			Outcome: sink.OutcomePermanentFailure,
			Code:    "invalid_recipient",
			Text:    "The URL " + urlProblem + ".",
		}.ToClientVisibleFailure()
	}
	return u, nil
}
