package webhook

import (
	"net"
	"net/url"
	"strings"

	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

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
