package webhook

import (
	"net"
	"net/url"
	"strings"

	"forebay/raftstate/endpoint"
	"forebay/raftstate/secret"
	"forebay/sink"
	"forebay/wal/message"
)

const destinationPrefix = "webhook:" // prefix of webhook destination and service names

// DestinationFor returns the value of message.Record.Destination for a webhook. The recipient, to,
// is either an endpoint ID or a URL.
//
//   - For an endpoint ID, the destination is "webhook:ID" (see EndpointIDOf). It does
//     not depend on the endpoint's URL. If that URL changes, messages that are already queued go to
//     the new URL.
//   - For a URL, the destination is the host's service name, then "/", then a hash of the URL. The
//     service name selects the circuit breaker. The URL is hashed because it may contain a secret.
func DestinationFor(to string) string {
	if endpoint.IsID(to) {
		return destinationPrefix + to
	}
	u, problem := message.ParseWebhookURL(to, true)
	if problem != "" {
		// The URL is invalid, so use the channel's name alone as the destination. The message will
		// fail at its first attempt.
		return strings.TrimSuffix(destinationPrefix, ":")
	}
	return breakerServiceName(u) + "/" + hashURL(u)
}

// ResendDestinationSuffix ends the destination of a resend to an ordered endpoint. Such resends
// have their own destination, so that new messages do not queue behind them.
const ResendDestinationSuffix = "/resend"

// EndpointIDOf returns the ID of the endpoint that a route leads to, or would lead to if it were
// not that of test messages. ok is false if the route leads anywhere else.
func EndpointIDOf(r sink.Route) (id string, ok bool) {
	isToEndpoint := r.Path == "" || r.Path == ResendDestinationSuffix[1:] ||
		r.Path == sink.TestEventPath
	return r.Target, isToEndpoint && r.Provider == message.ChannelWebhook.String() &&
		endpoint.IsID(r.Target)
}

const platformPrefix = "platform:"

// DestinationForPlatform returns the destination of the callbacks to the named platform. Like the
// destination of an endpoint, it does not depend on the URL.
func DestinationForPlatform(name string) string { return destinationPrefix + platformPrefix + name }

// PlatformOf is the inverse of DestinationForPlatform. ok is false for any other route, including
// that to a host called "platform".
func PlatformOf(r sink.Route) (name string, ok bool) {
	name, ok = strings.CutPrefix(r.Target, platformPrefix)
	return name, ok && strings.HasSuffix(name, "*") && !r.IsTest && r.Path == ""
}

// ServiceNameForURL returns the service name of a URL's host, such as "webhook:example.org:443", or
// just "webhook" if the URL is invalid. Each service has its own circuit breaker.
func ServiceNameForURL(rawURL string) string {
	u, problem := message.ParseWebhookURL(rawURL, true)
	if problem != "" {
		return strings.TrimSuffix(destinationPrefix, ":")
	}
	return breakerServiceName(u)
}

// ServiceNameForStoredURL is like ServiceNameForURL for the URL of an endpoint or a platform. Such
// a URL is stored in canonical form (see message.ParseWebhookURL), and is not validated again.
func ServiceNameForStoredURL(u secret.URL) string {
	scheme, host, _ := strings.Cut(u.Origin(), "://")
	return breakerServiceName(&url.URL{Scheme: scheme, Host: host})
}

// breakerServiceName returns the service name that selects the circuit breaker for a URL's host.
// HTTP and HTTPS on the same port have separate breakers. Otherwise, one client that uses the wrong
// scheme could trip the breaker for all clients of that host. The name omits the scheme if the
// scheme is the default for the port: https for port 443, and http for any other port.
func breakerServiceName(u *url.URL) string {
	host, defaultScheme := HostPort(u), "http"
	if strings.HasSuffix(host, ":443") {
		defaultScheme = "https"
	}
	if u.Scheme != defaultScheme {
		return destinationPrefix + u.Scheme + ":" + host
	}
	return destinationPrefix + host
}

// HostFromServiceName extracts the host from the service name of a webhook circuit breaker (see
// breakerServiceName). The result includes the port, unless the port is 80 or 443.
func HostFromServiceName(service string) string {
	host := strings.TrimPrefix(service, destinationPrefix)
	host = strings.TrimPrefix(strings.TrimPrefix(host, "https:"), "http:")
	return strings.TrimSuffix(strings.TrimSuffix(host, ":443"), ":80")
}

// HostPort returns the "host:port" of a URL, using the scheme's default port if the URL has none.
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
