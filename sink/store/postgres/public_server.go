package postgres

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"os"
	"regexp"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"

	"forebay/sink/outbound"
	"forebay/wal/message"
)

// A database URL without sslmode means verify-full for a server at a public address, and prefer for
// any other. One name can lead to both kinds, and can move from one to the other. So pgx connects
// as with prefer, and each connection is checked before it carries a byte of the login.

// PublicServerRemedy says what to do about an error for which IsUnverifiedPublicServer is true.
const PublicServerRemedy = "for a server at a public address, a URL without sslmode means " +
	"sslmode=verify-full. Give the server a certificate for the host in the URL, and set " +
	"sslrootcert if its CA is private; or, if you trust the network, add sslmode=require, or " +
	"sslmode=disable for a server without TLS"

var (
	errPublicPlaintext   = errors.New("not tried without TLS, because the address is public")
	errPublicCertificate = errors.New("the server's certificate is not trusted")
)

// IsUnverifiedPublicServer reports whether a connection failed because its URL has no sslmode, and
// the server at a public address offers no TLS or has no valid certificate.
func IsUnverifiedPublicServer(err error) bool {
	// errPublicPlaintext alone says nothing, because it follows every failure of a TLS connection.
	// pgx has no error type for the refusal.
	lacksTLS := errors.Is(err, errPublicPlaintext) &&
		strings.Contains(err.Error(), "server refused TLS connection")
	return lacksTLS || errors.Is(err, errPublicCertificate)
}

var sslModePattern = regexp.MustCompile(
	`(?:^|[?&\s])sslmode\s*=\s*'?(disable|allow|prefer|require|verify-)`)

// applyDefaultSSLMode makes c verify servers at public addresses, unless url or the environment
// chooses an sslmode.
func applyDefaultSSLMode(c *pgconn.Config, url string) {
	if sslModePattern.MatchString(url) || os.Getenv("PGSSLMODE") != "" {
		return
	}

	// A service file, ssl=true and sslrootcert=system also choose a mode, which only c reveals.
	// The default tries each host with and without TLS, unless the negotiation is direct.
	var withTLS *tls.Config
	hasPlaintextFallback := false
	for _, target := range targetsOf(c) {
		if network, _ := pgconn.NetworkAddress(target.Host, target.Port); network == "tcp" {
			withTLS = cmp.Or(withTLS, target.TLSConfig)
			hasPlaintextFallback = hasPlaintextFallback || target.TLSConfig == nil
		}
	}
	if withTLS == nil || (!hasPlaintextFallback && c.SSLNegotiation != "direct") {
		return
	}

	c.AfterNetConnect = func(
		ctx context.Context, _ *pgconn.Config, conn net.Conn,
	) (net.Conn, error) {
		return conn, verifyPublicServer(ctx, conn, withTLS.RootCAs)
	}
}

// verifyPublicServer makes the checks of verify-full, if conn leads to a public address. Nil roots
// mean the system's.
func verifyPublicServer(ctx context.Context, conn net.Conn, roots *x509.CertPool) error {
	ip, isPublic := message.PublicIP(conn)
	if !isPublic {
		return nil
	}
	encrypted, isTLS := conn.(*tls.Conn)
	if !isTLS {
		return errPublicPlaintext
	}
	if err := encrypted.HandshakeContext(ctx); err != nil {
		return fmt.Errorf("TLS handshake: %w", err)
	}

	state := encrypted.ConnectionState()
	options := x509.VerifyOptions{
		DNSName:       cmp.Or(state.ServerName, ip.String()), // an IP address is not sent as a name
		Roots:         cmp.Or(roots, outbound.ClientTLSConfig().RootCAs),
		Intermediates: x509.NewCertPool(),
	}
	for _, cert := range state.PeerCertificates[1:] {
		options.Intermediates.AddCert(cert)
	}
	if _, err := state.PeerCertificates[0].Verify(options); err != nil {
		return fmt.Errorf("%w: %w", errPublicCertificate, err)
	}
	return nil
}
