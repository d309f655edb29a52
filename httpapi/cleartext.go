package httpapi

import (
	"fmt"

	"forebay/httpapi/problem"
	"forebay/httpapi/wire"
)

// checkCredentialIsEncrypted returns a 403 problem if the Authorization header has crossed a public
// network in clear text. It is too late for that credential, but the client's developer notices at
// the first request. The response does not depend on whether the credential is valid.
func (l *Limits) checkCredentialIsEncrypted(req *apiRequest) *problem.Problem {
	peer, isExposed := wire.PublicCleartextPeer(req.w, req.r)
	if !isExposed || l.HasHTTPSPublicURL || l.IsTrustedProxy(peer) ||
		firstHeader(req.r.Header, headerAuthorization) == "" {
		return nil
	}

	detail := fmt.Sprintf("The credential arrived without TLS from the public address %s. Use "+
		"HTTPS, and replace the credential, because others may have read it. If a proxy ends TLS "+
		"in front of Forebay, the operator must add it to http.trusted_proxies, or set "+
		"http.public_url to its https URL.", peer)

	// The parameter tells clients such as the outbox that the request's messages are not at fault.
	field := problem.FieldError{Parameter: headerAuthorization, Detail: "must be sent over TLS"}
	return problem.New(problem.Forbidden, detail, field)
}
