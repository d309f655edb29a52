package peernet

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"os"
	"path/filepath"
	"time"

	"forebay/wal/disk"
)

// Certificate validity periods. A certificate's NotBefore is backdated by clockSkewAllowance, in
// case the nodes' clocks differ.
const (
	caCertValidityYears  = 10
	nodeCertValidityDays = 825
	clockSkewAllowance   = time.Hour
)

// The file names of the certificate authority (CA) that GenerateCertificates creates.
const (
	CAFile    = "ca.pem"
	CAKeyFile = "ca-key.pem"
)

// NodeCertFileNames returns the file names of a node's certificate and private key.
func NodeCertFileNames(node uint16) (certFile, keyFile string) {
	return fmt.Sprintf("node-%d.pem", node), fmt.Sprintf("node-%d-key.pem", node)
}

// GenerateCertificates writes a certificate and a private key for each of the nodes to dir. The
// certificates are signed by the CA in caDir, which is created if it does not exist. Existing node
// certificates are overwritten, and running nodes pick up the new ones automatically. Private keys
// get mode 0600. The result lists the paths of the new files.
//
// The CA's private key is needed only to issue more certificates. Keep the key in a safe place and
// not on a node, because anyone who has the key can impersonate any node. If caDir differs from
// dir, the CA certificate is copied to dir, so that dir has everything that the nodes need.
func GenerateCertificates(caDir, dir string, nodes []uint16) (written []string, err error) {
	for _, d := range []string{caDir, dir} {
		if err := os.MkdirAll(d, 0o700); err != nil {
			return nil, fmt.Errorf("create certificate directory: %w", err)
		}
	}

	certPath, keyPath := filepath.Join(caDir, CAFile), filepath.Join(caDir, CAKeyFile)
	_, certErr := os.Stat(certPath)
	_, keyErr := os.Stat(keyPath)
	if errors.Is(certErr, fs.ErrNotExist) && errors.Is(keyErr, fs.ErrNotExist) {
		template := newCertTemplate("Forebay cluster", caCertValidityYears*365)
		template.IsCA, template.BasicConstraintsValid, template.MaxPathLenZero = true, true, true
		template.KeyUsage = x509.KeyUsageCertSign
		if err := issueCertificate(certPath, keyPath, template, tls.Certificate{}); err != nil {
			return nil, fmt.Errorf("create certificate authority: %w", err)
		}
		written = append(written, keyPath, certPath)
	}

	ca, err := tls.LoadX509KeyPair(certPath, keyPath)
	if err != nil {
		return written, fmt.Errorf("read certificate authority in %s: %w; if one of its two "+
			"files is missing, restore it or move the other file away", caDir, err)
	}
	if expiresAt := ca.Leaf.NotAfter; time.Now().After(expiresAt) {
		return written, fmt.Errorf("the certificate authority in %s expired on %s: create a new "+
			"one in another directory (--ca)",
			caDir, expiresAt.Format(time.DateOnly))
	}

	if filepath.Clean(caDir) != filepath.Clean(dir) {
		certPEM, err := os.ReadFile(certPath)
		caCopyPath := filepath.Join(dir, CAFile)
		if err == nil {
			err = os.WriteFile(caCopyPath, certPEM, 0o644)
		}
		if err != nil {
			return written, fmt.Errorf("copy CA certificate: %w", err)
		}
		written = append(written, caCopyPath)
	}

	for _, node := range nodes {
		template := newCertTemplate(NodeName(node), nodeCertValidityDays)
		// Let the certificate expire no later than its CA. A certificate is rejected anyway once
		// its CA has expired.
		if expiresAt := ca.Leaf.NotAfter; expiresAt.Before(template.NotAfter) {
			template.NotAfter = expiresAt
		}
		template.DNSNames = []string{NodeName(node)}
		template.KeyUsage = x509.KeyUsageDigitalSignature
		template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}

		cert, key := NodeCertFileNames(node)
		certPath, keyPath := filepath.Join(dir, cert), filepath.Join(dir, key)
		if err := issueCertificate(certPath, keyPath, template, ca); err != nil {
			return written, fmt.Errorf("create certificate for node %d: %w", node, err)
		}
		written = append(written, keyPath, certPath)
	}
	return written, nil
}

func newCertTemplate(name string, days int) *x509.Certificate {
	// rand.Int cannot fail with crypto/rand's Reader.
	serial, _ := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127))
	return &x509.Certificate{SerialNumber: serial, Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-clockSkewAllowance), NotAfter: time.Now().AddDate(0, 0, days)}
}

// issueCertificate generates a private key and a certificate signed by issuer, and writes both to
// disk. If issuer is the zero value, the certificate is self-signed.
func issueCertificate(certPath, keyPath string, template *x509.Certificate, issuer tls.Certificate) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	if issuer.Leaf == nil {
		issuer = tls.Certificate{Leaf: template, PrivateKey: key}
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, &key.PublicKey, issuer.PrivateKey)
	if err != nil {
		return err
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err == nil {
		err = os.WriteFile(keyPath, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER}), 0o600)
	}
	if err == nil {
		err = os.WriteFile(certPath, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}), 0o644)
	}
	return err
}

// TLSFiles holds the paths of three PEM files: this node's certificate, its private key, and the
// CAs that are trusted to sign node certificates. The certificate of node N must be valid for
// NodeName(N). The files are reread for each new connection, so they can be replaced without a
// restart. Each path may also be env:NAME; see disk.ReadSecret.
type TLSFiles struct {
	CertFile string `yaml:"tls_cert_file" change:"restart"`
	KeyFile  string `yaml:"tls_key_file" change:"restart"`
	CAFile   string `yaml:"tls_ca_file" change:"restart"`
}

func (f TLSFiles) isSet() bool { return f != TLSFiles{} }

// Check returns an error if the files cannot be loaded, or if the node's certificate was not signed
// by a CA in CAFile.
func (f TLSFiles) Check() error {
	c, err := f.tlsConfig()
	if err != nil {
		return err
	}
	chain, err := x509.ParseCertificates(bytes.Join(c.Certificates[0].Certificate, nil))
	if err != nil {
		return fmt.Errorf("read %s: %w", f.CertFile, err)
	}
	err = verifyChain(chain, c.RootCAs)
	// Report a verification error only if it says that the certificate authority is unknown. The
	// other nodes would reject such a certificate. Ignore all other verification errors.
	if errors.As(err, new(x509.UnknownAuthorityError)) {
		return fmt.Errorf("%s is not signed by a certificate authority in %s: run `forebay "+
			"cluster certs` on the machine that has the authority's key", f.CertFile, f.CAFile)
	}
	return nil
}

// verifyChain verifies the first certificate of chain against roots, using the remaining
// certificates as intermediates.
func verifyChain(chain []*x509.Certificate, roots *x509.CertPool) error {
	intermediates := x509.NewCertPool()
	for _, cert := range chain[1:] {
		intermediates.AddCert(cert)
	}
	_, err := chain[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	return err
}

// certAndCAExpiry returns the expiry times of the node's certificate and of the CA that signed it.
// If several CAs in CAFile match the certificate, caExpiry is the latest of their expiry times. A
// result is zero if the corresponding file cannot be read.
func (f TLSFiles) certAndCAExpiry() (certExpiry, caExpiry time.Time) {
	pair, err := disk.ReadKeyPair(f.CertFile, f.KeyFile)
	if err != nil {
		return certExpiry, caExpiry
	}
	lastInChain, err := x509.ParseCertificate(pair.Certificate[len(pair.Certificate)-1])
	remainingPEM, errCA := disk.ReadSecret(f.CAFile)
	for err == nil && errCA == nil {
		var block *pem.Block
		if block, remainingPEM = pem.Decode(remainingPEM); block == nil {
			break
		}
		ca, err := x509.ParseCertificate(block.Bytes)
		if err == nil && lastInChain.CheckSignatureFrom(ca) == nil && ca.NotAfter.After(caExpiry) {
			caExpiry = ca.NotAfter
		}
	}
	return pair.Leaf.NotAfter, caExpiry
}

// NodeName is the DNS name in the certificate of a node.
func NodeName(node uint16) string { return fmt.Sprintf("node-%d.forebay", node) }

// tlsConfig loads the files and returns a TLS configuration for use by both clients and servers.
func (f TLSFiles) tlsConfig() (*tls.Config, error) {
	pair, err := disk.ReadKeyPair(f.CertFile, f.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("load node certificate: %w", err)
	}
	roots, err := f.loadCAPool()
	if err != nil {
		return nil, err
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, RootCAs: roots,
		ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: roots,
		// Disable session resumption, because a resumed session would not verify the peer again
		// after the CA file has changed.
		SessionTicketsDisabled: true,
	}, nil
}

var errWrongNode = errors.New("certificate belongs to another node")

func (f TLSFiles) loadCAPool() (*x509.CertPool, error) {
	caPEM, err := disk.ReadSecret(f.CAFile)
	if err != nil {
		return nil, fmt.Errorf("load cluster CA file: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(caPEM) {
		return nil, fmt.Errorf("load cluster CA file: %s contains no certificate", f.CAFile)
	}
	return roots, nil
}

// verifiedCert is a cache entry: a peer's certificate, and the content of the CA file against which
// it was verified.
type verifiedCert struct{ certDER, caPEM string }

// verifyPeer checks that the connection's client certificate belongs to node and is signed by a
// trusted CA. The CA file is read again for every request, because the file may have changed since
// the handshake. Successful verifications are cached, because verifying a certificate takes longer
// than serving the RPC.
func (n *Net) verifyPeer(conn *tls.ConnectionState, node uint16) error {
	chain := conn.PeerCertificates
	if len(chain) == 0 || chain[0].VerifyHostname(NodeName(node)) != nil {
		return fmt.Errorf("node %d: %w", node, errWrongNode)
	}
	caPEM, err := disk.ReadSecret(n.cfg.TLS.CAFile)
	presentedCert := verifiedCert{string(chain[0].Raw), string(caPEM)}
	if cached, _ := n.verifiedCerts.Load(node); err == nil && cached == presentedCert &&
		time.Now().Before(chain[0].NotAfter) {
		return nil
	}
	roots, err := n.cfg.TLS.loadCAPool()
	if err == nil {
		err = verifyChain(chain, roots)
	}
	if err == nil {
		n.verifiedCerts.Store(node, presentedCert)
	}
	return err
}
