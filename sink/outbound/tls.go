package outbound

import (
	"cmp"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

// ClientTLSConfig returns the TLS configuration for connections to providers and webhook receivers.
// The comment on each field says why Go's default is insufficient.
func ClientTLSConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12, // explicit, because GODEBUG can lower the default
		// Use Forebay's own pool of root certificates, which is reloaded when the files change. Go
		// loads the system's pool only once, but a node runs for months, and a company's private CA
		// may be rotated during that time.
		RootCAs: systemRootCAs.currentPool(time.Now()),
		// IIS and some gateways renegotiate TLS after reading the request path, to ask for a client
		// certificate. With Go's default setting, the request would then fail although the message
		// has already been sent. One renegotiation is enough for these servers, and the limit
		// prevents a server from forcing an endless series of handshakes.
		Renegotiation: tls.RenegotiateOnceAsClient,
	}
}

// These are the locations in which Go looks for root CAs on Linux (crypto/x509/root_linux.go). From
// rootCAFiles, Go loads only the first file that exists. From the list of directories, Go loads
// every directory.
var (
	rootCAFiles = []string{"/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt",
		"/etc/ssl/ca-bundle.pem",
		"/etc/pki/tls/cacert.pem", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "/etc/ssl/cert.pem"}
	rootCADirs = []string{"/etc/ssl/certs", "/etc/pki/tls/certs"}
)

const rootCARefreshInterval = time.Minute

var systemRootCAs rootCACache

// rootCACache caches the system's trusted root CAs. Reading the cache triggers a check of the
// certificate files for changes, at most once per rootCARefreshInterval.
type rootCACache struct {
	mu        sync.Mutex // guards the fields below
	pool      *x509.CertPool
	checkedAt time.Time // when the files were last checked for changes
	// fingerprint holds the names, sizes and modification times of the CA files. Comparing
	// fingerprints detects changes without reading the files. Reading them would take over 10 ms.
	fingerprint string
}

// currentPool returns the root CAs, and first reloads them if their files have changed. If there
// are no root CAs, it returns nil. A nil pool makes crypto/tls look for root CAs itself and report
// a suitable error.
func (c *rootCACache) currentPool(now time.Time) *x509.CertPool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !c.checkedAt.IsZero() && now.Sub(c.checkedAt) <= rootCARefreshInterval {
		return c.pool
	}
	paths := rootCAPaths()
	var fingerprint strings.Builder
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil {
			fmt.Fprintln(&fingerprint, path, info.Size(), info.ModTime().UnixNano())
		}
	}
	c.checkedAt = now
	if fingerprint.String() != c.fingerprint {
		c.fingerprint = fingerprint.String()
		// Keep the old pool if loading fails: the files may be missing while they are being
		// replaced.
		c.pool = cmp.Or(loadRootCAs(paths), c.pool)
	}
	return c.pool
}

// rootCAPaths returns the paths of the files that may contain root certificates.
func rootCAPaths() (names []string) {
	files, dirs := rootCAFiles, rootCADirs
	if name := os.Getenv("SSL_CERT_FILE"); name != "" {
		files = []string{name}
	}
	if names := os.Getenv("SSL_CERT_DIR"); names != "" {
		dirs = filepath.SplitList(names)
	}
	for _, name := range files {
		if _, err := os.Stat(name); err == nil {
			names = append(names, name)
			break
		}
	}
	for _, dir := range dirs {
		filesInDir, _ := filepath.Glob(filepath.Join(dir, "*"))
		names = append(names, filesInDir...)
	}
	return names
}

func loadRootCAs(paths []string) *x509.CertPool {
	pool, foundCert := x509.NewCertPool(), false
	for _, path := range paths {
		if pem, err := os.ReadFile(path); err == nil {
			foundCert = pool.AppendCertsFromPEM(pem) || foundCert
		}
	}
	if !foundCert {
		return nil
	}
	return pool
}
