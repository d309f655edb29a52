package sink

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

// ClientTLSConfig returns how connections to services and receivers are secured. Each field says why Go's
// default is not enough.
func ClientTLSConfig() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12, // which Go could lower by GODEBUG
		// Go reads the system's certificates once. An appliance runs for months, and a company's
		// own authority is replaced in that time.
		RootCAs: systemRootCAs.currentPool(time.Now()),
		// IIS and some gateways shake hands once more when they have seen the path of a request, to
		// ask for a certificate. Go ends the call then, with the message already sent. Once is
		// enough, and nobody can have us do it for ever.
		Renegotiation: tls.RenegotiateOnceAsClient,
	}
}

// These are where Go looks on Linux (crypto/x509/root_linux.go): the first file that exists, and
// all directories.
var (
	rootCAFiles = []string{"/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem",
		"/etc/pki/tls/cacert.pem", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "/etc/ssl/cert.pem"}
	rootCADirs = []string{"/etc/ssl/certs", "/etc/pki/tls/certs"}
)

const rootCARefreshInterval = time.Minute

var systemRootCAs rootCACache

// rootCACache has the authorities that the system trusts. Where they are needed, their files are looked
// at again after rootCARefreshInterval.
type rootCACache struct {
	mu          sync.Mutex // guards what follows
	pool        *x509.CertPool
	checkedAt   time.Time // when the files were last looked at
	fingerprint string    // what they were like then: to read them all takes 10 ms and more
}

// currentPool returns nil if there are none: then Go finds out, and has an error that says so.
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
		c.pool = cmp.Or(loadRootCAs(paths), c.pool) // the files may be missing while they are replaced
	}
	return c.pool
}

// rootCAPaths returns the files that may have certificates.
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
		found, _ := filepath.Glob(filepath.Join(dir, "*"))
		names = append(names, found...)
	}
	return names
}

func loadRootCAs(paths []string) *x509.CertPool {
	pool, found := x509.NewCertPool(), false
	for _, path := range paths {
		if pem, err := os.ReadFile(path); err == nil {
			found = pool.AppendCertsFromPEM(pem) || found
		}
	}
	if !found {
		return nil
	}
	return pool
}
