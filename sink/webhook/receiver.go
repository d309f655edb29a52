package webhook

import (
	"errors"
	"net/netip"
	"net/url"

	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/wal/message"
)

// target is who gets a message: one of the account's endpoints, or else an address of the
// account's own.
type target struct {
	url      *url.URL
	endpoint *endpoint.Endpoint // nil for the account's own address, which has no headers and is never switched off
	secrets  message.WebhookSecret

	publicOnly bool // as the endpoint says
}

// resolveTarget returns who gets a message now, or the fault for which nobody can.
func (c *Channel) resolveTarget(m *message.Message) (t target, err error) {
	rawURL := m.To
	if endpoint.IsID(m.To) {
		if t.endpoint, _ = c.config.LookupEndpoint(m.To); t.endpoint == nil { // the dispatcher cancels messages to deleted ones
			return t, notAttemptedError("The endpoint is not known here yet.", nil)
		}
		rawURL, t.secrets, t.publicOnly = t.endpoint.URL, t.endpoint.Secret, t.endpoint.PublicOnly
	} else if t.secrets, err = c.config.SigningSecret(message.AccountID(m.Account)); err != nil {
		return t, notAttemptedError("The signing secret is not at hand.", err) // the account may come back from a backup
	}
	if f := c.WithPublicOnly(t.publicOnly).ValidateURL(rawURL); f != nil {
		return t, rejectedError(f.Code, f.Message, nil)
	}
	t.url, _ = message.ParseWebhookURL(rawURL, c.config.AllowHTTP)
	return t, nil
}

// notAttemptedError is the fault if this node can't say who gets a message. That is no attempt.
func notAttemptedError(text string, cause error) error {
	return sink.Classification{Outcome: sink.OutcomeNotAttempted, Code: "channel_unavailable", Text: text}.Err("", 0, cause)
}

// Validate validates the URL. If it has an IP address, this must be allowed; names are checked by
// Send. What an endpoint's address is may change until then.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	if endpoint.IsID(m.To) {
		return nil
	}
	return c.ValidateURL(m.To)
}

// ValidateURL returns what is wrong with an address, as far as that needs no network, or nil.
func (c *Channel) ValidateURL(rawURL string) *message.Failure {
	u, problem := message.ParseWebhookURL(rawURL, c.config.AllowHTTP)
	if problem == "" {
		addr, err := netip.ParseAddr(u.Hostname())
		if err == nil && errors.Is(c.ssrfFilter.checkAddr(netip.AddrPortFrom(addr, 443), addr), errAddressForbidden) {
			problem = "does not lead to a public host"
		}
	}
	if problem != "" {
		return sink.Classification{Outcome: sink.OutcomePermanentFailure, Code: "invalid_recipient", Text: "The address " + problem + "."}.Failure()
	}
	return nil
}
