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
)

// How long certificates are good, and how far the clocks of nodes may be apart.
const (
	caValidityYears  = 10
	nodeValidityDays = 825
	clockSkew        = time.Hour
)

const (
	CAFile    = "ca.pem"
	CAKeyFile = "ca-key.pem"
)

func NodeFiles(node uint16) (cert, key string) {
	return fmt.Sprintf("node-%d.pem", node), fmt.Sprintf("node-%d-key.pem", node)
}

// GenerateCertificates makes a certificate for each of the nodes in dir, and first the authority that
// signs them, if its directory (ca) has none. It replaces old certificates, and running nodes read
// the new ones by themselves. Only their owner can read the keys. written has the paths of the new
// files.
//
// The authority's key is needed only to make more certificates. It belongs in a safe place, and not
// on one of the nodes: whoever has it can be any node. If ca is another directory, dir has the
// authority's certificate, too, and all that nodes need.
func GenerateCertificates(caDir, dir string, nodes []uint16) (written []string, err error) {
	for _, d := range []string{caDir, dir} {
		if err := os.MkdirAll(d, 0o700); err != nil {
			return nil, fmt.Errorf("make directory of certificates: %w", err)
		}
	}
	certPath, keyPath := filepath.Join(caDir, CAFile), filepath.Join(caDir, CAKeyFile)
	_, certErr := os.Stat(certPath)
	_, keyErr := os.Stat(keyPath)
	if errors.Is(certErr, fs.ErrNotExist) && errors.Is(keyErr, fs.ErrNotExist) {
		template := newCertTemplate("Forebay cluster", caValidityYears*365)
		template.IsCA, template.BasicConstraintsValid, template.MaxPathLenZero = true, true, true
		template.KeyUsage = x509.KeyUsageCertSign
		if err := issueCertificate(certPath, keyPath, template, tls.Certificate{}); err != nil {
			return nil, fmt.Errorf("make the authority: %w", err)
		}
		written = append(written, keyPath, certPath)
	}
	ca, err := tls.LoadX509KeyPair(certPath, keyPath)
	if err != nil {
		return written, fmt.Errorf("read the authority in %s: %w; if one of its files is missing, put it back, "+
			"or move the other away", caDir, err)
	}
	if expiresAt := ca.Leaf.NotAfter; time.Now().After(expiresAt) {
		return written, fmt.Errorf("the authority in %s has expired on %s: make a new one in another directory (--ca)",
			caDir, expiresAt.Format(time.DateOnly))
	}
	if filepath.Clean(caDir) != filepath.Clean(dir) {
		certPEM, err := os.ReadFile(certPath)
		copyPath := filepath.Join(dir, CAFile)
		if err == nil {
			err = os.WriteFile(copyPath, certPEM, 0o644)
		}
		if err != nil {
			return written, fmt.Errorf("copy the authority's certificate: %w", err)
		}
		written = append(written, copyPath)
	}
	for _, node := range nodes {
		template := newCertTemplate(NodeName(node), nodeValidityDays)
		if expiresAt := ca.Leaf.NotAfter; expiresAt.Before(template.NotAfter) { // nobody accepts it for longer
			template.NotAfter = expiresAt
		}
		template.DNSNames = []string{NodeName(node)}
		template.KeyUsage = x509.KeyUsageDigitalSignature
		template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
		cert, key := NodeFiles(node)
		certPath, keyPath := filepath.Join(dir, cert), filepath.Join(dir, key)
		if err := issueCertificate(certPath, keyPath, template, ca); err != nil {
			return written, fmt.Errorf("make a certificate for node %d: %w", node, err)
		}
		written = append(written, keyPath, certPath)
	}
	return written, nil
}

func newCertTemplate(name string, days int) *x509.Certificate {
	serial, _ := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127)) // crypto/rand does not fail
	return &x509.Certificate{SerialNumber: serial, Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-clockSkew), NotAfter: time.Now().AddDate(0, 0, days)}
}

// issueCertificate writes a new key and a certificate for it, signed by that of by. If by is zero, the new key
// signs the certificate.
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

// TLSFiles are PEM files: this node's certificate and key, and the authorities that must have
// signed those of all nodes. The certificate of node N is valid for NodeName(N). The files are read
// for each connection, so new ones need no restart.
type TLSFiles struct {
	CertFile string `yaml:"tls_cert_file" change:"restart"`
	KeyFile  string `yaml:"tls_key_file" change:"restart"`
	CAFile   string `yaml:"tls_ca_file" change:"restart"`
}

func (f TLSFiles) isSet() bool { return f != TLSFiles{} }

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
	if errors.As(err, new(x509.UnknownAuthorityError)) { // the other nodes would refuse it
		return fmt.Errorf("%s does not come from an authority in %s: make it where that one's key is, "+
			"with `forebay cluster certs`", f.CertFile, f.CAFile)
	}
	return nil
}

// verifyChain returns an error if no authority has signed the first certificate of a chain.
func verifyChain(chain []*x509.Certificate, roots *x509.CertPool) error {
	intermediates := x509.NewCertPool()
	for _, cert := range chain[1:] {
		intermediates.AddCert(cert)
	}
	_, err := chain[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	return err
}

// expiry returns when the node's certificate expires, and when the authority does that has signed it.
// Of several in the file, the last one counts. Both are zero if the files cannot be read.
func (f TLSFiles) expiry() (certExpiry, caExpiry time.Time) {
	pair, err := tls.LoadX509KeyPair(f.CertFile, f.KeyFile)
	if err != nil {
		return certExpiry, caExpiry
	}
	lastInChain, err := x509.ParseCertificate(pair.Certificate[len(pair.Certificate)-1])
	rest, errCA := os.ReadFile(f.CAFile)
	for err == nil && errCA == nil {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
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

// tlsConfig returns the configuration of both ends of a connection.
func (f TLSFiles) tlsConfig() (*tls.Config, error) {
	pair, err := tls.LoadX509KeyPair(f.CertFile, f.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("load the node's certificate: %w", err)
	}
	roots, err := f.loadCAPool()
	if err != nil {
		return nil, err
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, RootCAs: roots,
		ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: roots,
		SessionTicketsDisabled: true, // a resumed session would skip a changed CA
	}, nil
}

var errWrongNode = errors.New("the certificate is another node's")

func (f TLSFiles) loadCAPool() (*x509.CertPool, error) {
	caPEM, err := os.ReadFile(f.CAFile)
	if err != nil {
		return nil, fmt.Errorf("load the authorities of the cluster: %w", err)
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(caPEM) {
		return nil, fmt.Errorf("load the authorities of the cluster: %s has no certificate", f.CAFile)
	}
	return roots, nil
}

// verifiedCert is the certificate of a node, with the authorities by which it was found good.
type verifiedCert struct{ certDER, caPEM string }

// verifyPeer returns an error if the certificate of a connection is not that of node, or if no
// authority has signed it. The authorities may have changed since the connection was made, so they
// are read again. The signature is checked only once, as that takes longer than the call.
func (n *Net) verifyPeer(conn *tls.ConnectionState, node uint16) error {
	chain := conn.PeerCertificates
	if len(chain) == 0 || chain[0].VerifyHostname(NodeName(node)) != nil {
		return fmt.Errorf("node %d: %w", node, errWrongNode)
	}
	caPEM, err := os.ReadFile(n.cfg.TLS.CAFile)
	current := verifiedCert{string(chain[0].Raw), string(caPEM)}
	if cached, _ := n.verifiedCerts.Load(node); err == nil && cached == current && time.Now().Before(chain[0].NotAfter) {
		return nil
	}
	roots, err := n.cfg.TLS.loadCAPool()
	if err == nil {
		err = verifyChain(chain, roots)
	}
	if err == nil {
		n.verifiedCerts.Store(node, current)
	}
	return err
}
