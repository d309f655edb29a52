package config

import (
	"net"
	"net/netip"
	"net/url"
	"regexp"
	"strconv"
	"strings"
	"unicode"

	"forebay/wal/message"
)

const nonASCIIHostProblem = "has a host name that is not ASCII; write its Punycode form (xn--…)"

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r > unicode.MaxASCII })
}

// checkHost checks a host to connect to. The resolver gets the name as it is written.
func (v *validator) checkHost(key, host string) {
	if _, err := netip.ParseAddr(host); err == nil {
		return
	}
	if !message.ValidHost(host) {
		v.require(false, key, "%s is not a host name or IP address; write it without a scheme, "+
			"a port or a path, such as mail.example.org", quoteExcerpt(host))
		return
	}
	v.require(isASCII(host), key, nonASCIIHostProblem)
}

// checkHostAndPort checks an address to connect to, as outbound.Dialer reads it.
func (v *validator) checkHostAndPort(key, address, example string) {
	host, portText, _ := net.SplitHostPort(address) // after an error, the port is empty
	if port, err := strconv.ParseUint(portText, 10, 16); err != nil || port == 0 {
		v.require(false, key, "%s is not an address; use host:port, such as %s",
			quoteExcerpt(address), example)
		return
	}
	v.checkHost(key, host)
}

// checkURL checks an HTTP or HTTPS URL to which Forebay sends requests. The URL may include a user
// name and password.
func (v *validator) checkURL(key, text string) {
	problem := explainInvalidURL(text)
	if problem == "" && !hasASCIIHost(text) {
		problem = nonASCIIHostProblem
	}
	v.require(problem == "", key, "%s", problem)
}

// explainInvalidURL returns "" for a valid URL. The explanation never quotes the URL.
func explainInvalidURL(text string) string {
	u, err := url.Parse(text)
	if err != nil {
		return "must be a URL of the form https://host/path"
	}
	u.User = nil
	_, problem := message.ParseWebhookURL(u.String(), true)
	return problem
}

// hasASCIIHost is true for an invalid URL too, which is a problem of its own.
func hasASCIIHost(text string) bool {
	u, err := url.Parse(text)
	return err != nil || isASCII(u.Host)
}

// checkURLPrefix checks that a path can be appended to the text of a URL.
func (v *validator) checkURLPrefix(key, text string) {
	v.require(!strings.ContainsAny(text, "?#<> "), key,
		"must not contain a space, ?, #, < or >, because paths are appended to it")
}

func (v *validator) checkPublicURL(text string) {
	const key = "http.public_url"
	// Stand-ins for providers can then reach a development server.
	u, err := url.Parse(text)
	isLocal := err == nil && u.Scheme == "http" && isLoopback(u.Hostname())

	switch problem := explainInvalidURL(text); {
	case !strings.HasPrefix(text, "https://") && !isLocal:
		v.require(false, key, "%s is not an https URL, such as https://mail.example.org",
			quoteExcerpt(text))
	case problem != "":
		v.require(false, key, "%s", problem)
	default:
		v.checkURLPrefix(key, text)
	}
}

// snsTopicPattern does not match the ARN of a subscription, which has one more part.
var snsTopicPattern = regexp.MustCompile(`^arn:[a-z-]+:sns:[a-z0-9-]+:\d+:[\w.-]+$`)
