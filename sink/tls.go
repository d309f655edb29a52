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

// ClientTLS returns how connections to services and receivers are secured. Each field says why Go's
// default is not enough.
func ClientTLS() *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS12, // which Go could lower by GODEBUG
		// Go reads the system's certificates once. An appliance runs for months, and a company's
		// own authority is replaced in that time.
		RootCAs: systemRoots.current(time.Now()),
		// IIS and some gateways shake hands once more when they have seen the path of a request, to
		// ask for a certificate. Go ends the call then, with the message already sent. Once is
		// enough, and nobody can have us do it for ever.
		Renegotiation: tls.RenegotiateOnceAsClient,
	}
}

// These are where Go looks on Linux (crypto/x509/root_linux.go): the first file that exists, and
// all directories.
var (
	rootFiles = []string{"/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem",
		"/etc/pki/tls/cacert.pem", "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", "/etc/ssl/cert.pem"}
	rootDirs = []string{"/etc/ssl/certs", "/etc/pki/tls/certs"}
)

const rootsFresh = time.Minute

var systemRoots roots

// roots has the authorities that the system trusts. Where they are needed, their files are looked
// at again after rootsFresh.
type roots struct {
	mu    sync.Mutex // guards what follows
	pool  *x509.CertPool
	at    time.Time // when the files were last looked at
	stamp string    // what they were like then: to read them all takes 10 ms and more
}

// current returns nil if there are none: then Go finds out, and has an error that says so.
func (r *roots) current(now time.Time) *x509.CertPool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.at.IsZero() && now.Sub(r.at) <= rootsFresh {
		return r.pool
	}
	names := rootNames()
	var stamp strings.Builder
	for _, name := range names {
		if info, err := os.Stat(name); err == nil {
			fmt.Fprintln(&stamp, name, info.Size(), info.ModTime().UnixNano())
		}
	}
	r.at = now
	if stamp.String() != r.stamp {
		r.stamp = stamp.String()
		r.pool = cmp.Or(readRoots(names), r.pool) // the files may be missing while they are replaced
	}
	return r.pool
}

// rootNames returns the files that may have certificates.
func rootNames() (names []string) {
	files, dirs := rootFiles, rootDirs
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

func readRoots(names []string) *x509.CertPool {
	pool, found := x509.NewCertPool(), false
	for _, name := range names {
		if text, err := os.ReadFile(name); err == nil {
			found = pool.AppendCertsFromPEM(text) || found
		}
	}
	if !found {
		return nil
	}
	return pool
}
