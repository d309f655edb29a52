package webhook

import (
	"net"
	"net/url"
	"strings"

	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

const destinationPrefix = "webhook:" // with which the names of all destinations begin

// Destination returns the destination of a webhook: see message.Record. For an endpoint it is
// webhook:ID, wherever that is now: see EndpointIDOf. So what waits for an endpoint goes with it when
// its address changes. Any other address has its host, which has a breaker, and a name of its own,
// as the address may be a secret.
func Destination(to string) string {
	if endpoint.IsID(to) {
		return destinationPrefix + to
	}
	u, problem := message.ParseWebhookURL(to, true)
	if problem != "" {
		return strings.TrimSuffix(destinationPrefix, ":") // the attempt will refuse it
	}
	return serviceName(u) + "/" + hashURL(u)
}

// EndpointIDOf returns the id of the endpoint that a destination stands for, if it is one.
func EndpointIDOf(destination string) (id string, ok bool) {
	id, ok = strings.CutPrefix(destination, destinationPrefix)
	return id, ok && endpoint.IsID(id)
}

// ServiceOfURL returns the service behind an address: its host, which has a breaker.
func ServiceOfURL(rawURL string) string {
	u, problem := message.ParseWebhookURL(rawURL, true)
	if problem != "" {
		return strings.TrimSuffix(destinationPrefix, ":")
	}
	return serviceName(u)
}

// serviceName names a host. Whoever calls a port with TLS that has none, or the other way round, must
// not close it for others: so these are different services. Port 443 is taken to have TLS, and any
// other port not, unless the name says so.
func serviceName(u *url.URL) string {
	host, defaultScheme := HostPort(u), "http"
	if strings.HasSuffix(host, ":443") {
		defaultScheme = "https"
	}
	if u.Scheme != defaultScheme {
		return destinationPrefix + u.Scheme + ":" + host
	}
	return destinationPrefix + host
}

// HostOfService returns the host that a service stands for, with its port unless that is the usual one.
func HostOfService(service string) string {
	host := strings.TrimPrefix(service, destinationPrefix)
	host = strings.TrimPrefix(strings.TrimPrefix(host, "https:"), "http:")
	return strings.TrimSuffix(strings.TrimSuffix(host, ":443"), ":80")
}

// HostPort returns the host and port of an address.
func HostPort(u *url.URL) string {
	port := u.Port()
	if port == "" {
		port = "443"
		if u.Scheme == "http" {
			port = "80"
		}
	}
	return net.JoinHostPort(u.Hostname(), port)
}
