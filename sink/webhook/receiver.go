package webhook

import (
	"errors"
	"net/netip"
	"net/url"

	"forebay/raftstate/endpoint"
	"forebay/sink"
	"forebay/wal/message"
)

// receiver is who gets a message: one of the account's endpoints, or else an address of the
// account's own.
type receiver struct {
	url      *url.URL
	endpoint *endpoint.Endpoint // nil for the account's own address, which has no headers and is never switched off
	secrets  message.WebhookSecret

	publicOnly bool // as the endpoint says
}

// receiverOf returns who gets a message now, or the fault for which nobody can.
func (c *Channel) receiverOf(m *message.Message) (to receiver, err error) {
	address := m.To
	if endpoint.IsID(m.To) {
		if to.endpoint, _ = c.config.Endpoint(m.To); to.endpoint == nil { // the dispatcher cancels messages to deleted ones
			return to, uncalled("The endpoint is not known here yet.", nil)
		}
		address, to.secrets, to.publicOnly = to.endpoint.URL, to.endpoint.Secret, to.endpoint.PublicOnly
	} else if to.secrets, err = c.config.Secret(message.AccountID(m.Account)); err != nil {
		return to, uncalled("The signing secret is not at hand.", err) // the account may come back from a backup
	}
	if f := c.For(to.publicOnly).CheckAddress(address); f != nil {
		return to, refused(f.Code, f.Message, nil)
	}
	to.url, _ = message.ParseWebhookURL(address, c.config.AllowHTTP)
	return to, nil
}

// uncalled is the fault if this node can't say who gets a message. That is no attempt.
func uncalled(text string, cause error) error {
	return sink.Classification{Outcome: sink.OutcomeNotAttempted, Code: "channel_unavailable", Text: text}.Err("", 0, cause)
}

// Validate validates the URL. If it has an IP address, this must be allowed; names are checked by
// Send. What an endpoint's address is may change until then.
func (c *Channel) Validate(m *message.Message) *message.Failure {
	if endpoint.IsID(m.To) {
		return nil
	}
	return c.CheckAddress(m.To)
}

// CheckAddress returns what is wrong with an address, as far as that needs no network, or nil.
func (c *Channel) CheckAddress(address string) *message.Failure {
	u, problem := message.ParseWebhookURL(address, c.config.AllowHTTP)
	if problem == "" {
		addr, err := netip.ParseAddr(u.Hostname())
		if err == nil && errors.Is(c.guard.check(netip.AddrPortFrom(addr, 443), addr), errForbidden) {
			problem = "does not lead to a public host"
		}
	}
	if problem != "" {
		return sink.Classification{Outcome: sink.OutcomeRejected, Code: "invalid_recipient", Text: "The address " + problem + "."}.Failure()
	}
	return nil
}
