package outbox

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net"
)

// configError is an error that only an operator can fix. Retrying would not help, so the outbox
// poller exits on such an error. The error's text gives the cause and the remedy.
type configError struct{ error }

func configErrorf(format string, args ...any) error {
	return configError{fmt.Errorf(format, args...)}
}

func isConfigError(err error) bool {
	_, ok := errors.AsType[configError](err)
	return ok
}

// isMisconfiguredURL reports whether a connection failed for any of these reasons:
//   - The host does not exist.
//   - The port is invalid.
//   - The server's certificate is not trusted.
//
// Such an error stops the poller only if the URL has never worked. Once the URL has worked, the
// same error may just mean an outage. For example, the name of a container does not resolve while
// the container restarts.
func isMisconfiguredURL(err error) bool {
	dnsErr, isDNSErr := errors.AsType[*net.DNSError](err)
	_, isAddrErr := errors.AsType[*net.AddrError](err)
	_, isCertificateErr := errors.AsType[*tls.CertificateVerificationError](err)
	return (isDNSErr && dnsErr.IsNotFound) || isAddrErr || isCertificateErr
}
