package endpoint

import (
	"regexp"
	"slices"

	"forebay/raftstate/rejection"
)

// This file restricts what a customer can do with custom headers through a portal link.

var (
	// portalHeaderPattern excludes characters such as "_", which CGI-style servers treat like "-"
	// (RFC 3875 §4.1.18). A customer could otherwise imitate a reserved header.
	portalHeaderPattern = regexp.MustCompile(`^[A-Za-z0-9-]+$`)
	// headersReservedInPortal matches the headers that misrepresent a request's origin, method or
	// path, unlock a cloud metadata service, or ask for a compressed or partial response, from
	// which secrets cannot be redacted.
	headersReservedInPortal = regexp.MustCompile(`(?i)^(` +
		`forwarded|via|proxy|x-forwarded.*|.*-(real|client|connecting)-ip|x-host|` +
		`x-(http-)?method(-override)?|x-(original|rewrite|envoy)-.*|` +
		`metadata(-flavor)?|x-(aws-ec2|google)-metadata-.*|` +
		`accept-encoding|range)$`)
)

// isSettableHeader reports whether the author of c may set the header with the given name.
func (c Update) isSettableHeader(name string) bool {
	isSafeInPortal := portalHeaderPattern.MatchString(name) &&
		!headersReservedInPortal.MatchString(name)
	return !reservedHeaders.MatchString(name) && (isSafeInPortal || !c.ViaPortalLink)
}

// HeadersLocked reports whether an API key or an operator has set any of e's custom headers. A
// portal link can then change neither the headers nor the URL. A link cannot add a header either,
// because the receiver would attribute that header to the platform's credentials.
func (e *Endpoint) HeadersLocked() bool { return len(e.Headers) > len(e.PortalHeaderNames) }

// RequiresPublicHost reports whether requests to e must use HTTPS and go to a public host, because
// a customer has chosen the URL or a header.
func (e *Endpoint) RequiresPublicHost() bool {
	return e.PublicAddressesOnly || len(e.PortalHeaderNames) > 0
}

// checkPortalHeaderRules rejects a portal link's change to locked headers. It also rejects a link's
// new URL unless c replaces or removes each of e's headers, because whoever holds the link could
// read the saved values at the new URL.
func (c Update) checkPortalHeaderRules(e *Endpoint, isNewURL bool) Result {
	isKept := func(name string) bool {
		_, isChanged := c.Headers[name]
		return !isChanged
	}
	switch {
	case !c.ViaPortalLink:
	case e.HeadersLocked() && len(c.Headers) > 0:
		return reject(rejection.Forbidden, "The headers of this endpoint were set outside the "+
			"portal and cannot be changed here. Add a new endpoint instead.")
	case e.HeadersLocked() && isNewURL:
		return rejectURL("cannot be changed, because this endpoint has custom headers for its " +
			"current URL; add a new endpoint instead")
	case isNewURL && slices.ContainsFunc(e.PortalHeaderNames, isKept):
		return rejectURL("can be changed only if each custom header is set again or removed")
	}
	return Result{}
}

// updatedPortalHeaderNames returns the new value of e.PortalHeaderNames. e.Headers must already
// include the changes of c.
func (c Update) updatedPortalHeaderNames(e *Endpoint) (names []string) {
	for name := range e.Headers {
		_, isChanged := c.Headers[name]
		_, wasSetInPortal := slices.BinarySearch(e.PortalHeaderNames, name)
		if (isChanged && c.ViaPortalLink) || (!isChanged && wasSetInPortal) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}
