package webhook

import (
	"errors"
	"net"
	"net/netip"
	"net/url"
	"strings"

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

const class = "webhook:" // with which the names of all destinations begin

// Destination returns the destination of a webhook: see message.Record. For an endpoint it is
// webhook:ID, wherever that is now: see EndpointIn. So what waits for an endpoint goes with it when
// its address changes. Any other address has its host, which has a breaker, and a name of its own,
// as the address may be a secret.
func Destination(to string) string {
	if endpoint.IsID(to) {
		return class + to
	}
	u, problem := message.ParseWebhookURL(to, true)
	if problem != "" {
		return strings.TrimSuffix(class, ":") // the attempt will refuse it
	}
	return serviceAt(u) + "/" + nameOf(u)
}

// EndpointIn returns the id of the endpoint that a destination stands for, if it is one.
func EndpointIn(destination string) (id string, ok bool) {
	id, ok = strings.CutPrefix(destination, class)
	return id, ok && endpoint.IsID(id)
}

// Service returns the service behind an address: its host, which has a breaker.
func Service(address string) string {
	u, problem := message.ParseWebhookURL(address, true)
	if problem != "" {
		return strings.TrimSuffix(class, ":")
	}
	return serviceAt(u)
}

// serviceAt names a host. Whoever calls a port with TLS that has none, or the other way round, must
// not close it for others: so these are different services. Port 443 is taken to have TLS, and any
// other port not, unless the name says so.
func serviceAt(u *url.URL) string {
	host, usual := HostOf(u), "http"
	if strings.HasSuffix(host, ":443") {
		usual = "https"
	}
	if u.Scheme != usual {
		return class + u.Scheme + ":" + host
	}
	return class + host
}

// HostIn returns the host that a service stands for, with its port unless that is the usual one.
func HostIn(service string) string {
	host := strings.TrimPrefix(service, class)
	host = strings.TrimPrefix(strings.TrimPrefix(host, "https:"), "http:")
	return strings.TrimSuffix(strings.TrimSuffix(host, ":443"), ":80")
}

// HostOf returns the host and port of an address.
func HostOf(u *url.URL) string {
	port := u.Port()
	if port == "" {
		port = "443"
		if u.Scheme == "http" {
			port = "80"
		}
	}
	return net.JoinHostPort(u.Hostname(), port)
}
