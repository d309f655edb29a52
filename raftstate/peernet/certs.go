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
	authorityYears = 10
	nodeDays       = 825
	clockSkew      = time.Hour
)

const (
	AuthorityFile    = "ca.pem"
	AuthorityKeyFile = "ca-key.pem"
)

func NodeFiles(node uint16) (cert, key string) {
	return fmt.Sprintf("node-%d.pem", node), fmt.Sprintf("node-%d-key.pem", node)
}

// MakeCertificates makes a certificate for each of the nodes in dir, and first the authority that
// signs them, if its directory (ca) has none. It replaces old certificates, and running nodes read
// the new ones by themselves. Only their owner can read the keys. written has the paths of the new
// files.
//
// The authority's key is needed only to make more certificates. It belongs in a safe place, and not
// on one of the nodes: whoever has it can be any node. If ca is another directory, dir has the
// authority's certificate, too, and all that nodes need.
func MakeCertificates(ca, dir string, nodes []uint16) (written []string, err error) {
	for _, d := range []string{ca, dir} {
		if err := os.MkdirAll(d, 0o700); err != nil {
			return nil, fmt.Errorf("make directory of certificates: %w", err)
		}
	}
	certPath, keyPath := filepath.Join(ca, AuthorityFile), filepath.Join(ca, AuthorityKeyFile)
	_, noCert := os.Stat(certPath)
	_, noKey := os.Stat(keyPath)
	if errors.Is(noCert, fs.ErrNotExist) && errors.Is(noKey, fs.ErrNotExist) {
		template := certificate("Forebay cluster", authorityYears*365)
		template.IsCA, template.BasicConstraintsValid, template.MaxPathLenZero = true, true, true
		template.KeyUsage = x509.KeyUsageCertSign
		if err := issue(certPath, keyPath, template, tls.Certificate{}); err != nil {
			return nil, fmt.Errorf("make the authority: %w", err)
		}
		written = append(written, keyPath, certPath)
	}
	authority, err := tls.LoadX509KeyPair(certPath, keyPath)
	if err != nil {
		return written, fmt.Errorf("read the authority in %s: %w; if one of its files is missing, put it back, "+
			"or move the other away", ca, err)
	}
	if ends := authority.Leaf.NotAfter; time.Now().After(ends) {
		return written, fmt.Errorf("the authority in %s has expired on %s: make a new one in another directory (--ca)",
			ca, ends.Format(time.DateOnly))
	}
	if filepath.Clean(ca) != filepath.Clean(dir) {
		text, err := os.ReadFile(certPath)
		copied := filepath.Join(dir, AuthorityFile)
		if err == nil {
			err = os.WriteFile(copied, text, 0o644)
		}
		if err != nil {
			return written, fmt.Errorf("copy the authority's certificate: %w", err)
		}
		written = append(written, copied)
	}
	for _, node := range nodes {
		template := certificate(NodeName(node), nodeDays)
		if ends := authority.Leaf.NotAfter; ends.Before(template.NotAfter) { // nobody accepts it for longer
			template.NotAfter = ends
		}
		template.DNSNames = []string{NodeName(node)}
		template.KeyUsage = x509.KeyUsageDigitalSignature
		template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
		cert, key := NodeFiles(node)
		certPath, keyPath := filepath.Join(dir, cert), filepath.Join(dir, key)
		if err := issue(certPath, keyPath, template, authority); err != nil {
			return written, fmt.Errorf("make a certificate for node %d: %w", node, err)
		}
		written = append(written, keyPath, certPath)
	}
	return written, nil
}

func certificate(name string, days int) *x509.Certificate {
	serial, _ := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 127)) // crypto/rand does not fail
	return &x509.Certificate{SerialNumber: serial, Subject: pkix.Name{CommonName: name},
		NotBefore: time.Now().Add(-clockSkew), NotAfter: time.Now().AddDate(0, 0, days)}
}

// issue writes a new key and a certificate for it, signed by that of by. If by is zero, the new key
// signs the certificate.
func issue(certPath, keyPath string, template *x509.Certificate, by tls.Certificate) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	if by.Leaf == nil {
		by = tls.Certificate{Leaf: template, PrivateKey: key}
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, by.Leaf, &key.PublicKey, by.PrivateKey)
	if err != nil {
		return err
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err == nil {
		err = os.WriteFile(keyPath, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: private}), 0o600)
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

func (f TLSFiles) set() bool { return f != TLSFiles{} }

func (f TLSFiles) Check() error {
	c, err := f.config()
	if err != nil {
		return err
	}
	chain, err := x509.ParseCertificates(bytes.Join(c.Certificates[0].Certificate, nil))
	if err != nil {
		return fmt.Errorf("read %s: %w", f.CertFile, err)
	}
	err = verify(chain, c.RootCAs)
	if errors.As(err, new(x509.UnknownAuthorityError)) { // the other nodes would refuse it
		return fmt.Errorf("%s does not come from an authority in %s: make it where that one's key is, "+
			"with `forebay cluster certs`", f.CertFile, f.CAFile)
	}
	return nil
}

// verify returns an error if no authority has signed the first certificate of a chain.
func verify(chain []*x509.Certificate, authorities *x509.CertPool) error {
	between := x509.NewCertPool()
	for _, cert := range chain[1:] {
		between.AddCert(cert)
	}
	_, err := chain[0].Verify(x509.VerifyOptions{Roots: authorities, Intermediates: between,
		KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	return err
}

// ends returns when the node's certificate expires, and when the authority does that has signed it.
// Of several in the file, the last one counts. Both are zero if the files cannot be read.
func (f TLSFiles) ends() (certificate, authority time.Time) {
	pair, err := tls.LoadX509KeyPair(f.CertFile, f.KeyFile)
	if err != nil {
		return certificate, authority
	}
	top, err := x509.ParseCertificate(pair.Certificate[len(pair.Certificate)-1])
	rest, errCA := os.ReadFile(f.CAFile)
	for err == nil && errCA == nil {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			break
		}
		ca, err := x509.ParseCertificate(block.Bytes)
		if err == nil && top.CheckSignatureFrom(ca) == nil && ca.NotAfter.After(authority) {
			authority = ca.NotAfter
		}
	}
	return pair.Leaf.NotAfter, authority
}

// NodeName is the DNS name in the certificate of a node.
func NodeName(node uint16) string { return fmt.Sprintf("node-%d.forebay", node) }

// config returns the configuration of both ends of a connection.
func (f TLSFiles) config() (*tls.Config, error) {
	pair, err := tls.LoadX509KeyPair(f.CertFile, f.KeyFile)
	if err != nil {
		return nil, fmt.Errorf("load the node's certificate: %w", err)
	}
	trusted, err := f.authorities()
	if err != nil {
		return nil, err
	}
	return &tls.Config{
		MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{pair}, RootCAs: trusted,
		ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: trusted,
		SessionTicketsDisabled: true, // a resumed session would skip a changed CA
	}, nil
}

var errWrongNode = errors.New("the certificate is another node's")

func (f TLSFiles) authorities() (*x509.CertPool, error) {
	text, err := os.ReadFile(f.CAFile)
	if err != nil {
		return nil, fmt.Errorf("load the authorities of the cluster: %w", err)
	}
	trusted := x509.NewCertPool()
	if !trusted.AppendCertsFromPEM(text) {
		return nil, fmt.Errorf("load the authorities of the cluster: %s has no certificate", f.CAFile)
	}
	return trusted, nil
}

// proof is the certificate of a node, with the authorities by which it was found good.
type proof struct{ certificate, authorities string }

// checkPeer returns an error if the certificate of a connection is not that of node, or if no
// authority has signed it. The authorities may have changed since the connection was made, so they
// are read again. The signature is checked only once, as that takes longer than the call.
func (n *Net) checkPeer(conn *tls.ConnectionState, node uint16) error {
	shown := conn.PeerCertificates
	if len(shown) == 0 || shown[0].VerifyHostname(NodeName(node)) != nil {
		return fmt.Errorf("node %d: %w", node, errWrongNode)
	}
	text, err := os.ReadFile(n.cfg.TLS.CAFile)
	p := proof{string(shown[0].Raw), string(text)}
	if last, _ := n.proofs.Load(node); err == nil && last == p && time.Now().Before(shown[0].NotAfter) {
		return nil
	}
	trusted, err := n.cfg.TLS.authorities()
	if err == nil {
		err = verify(shown, trusted)
	}
	if err == nil {
		n.proofs.Store(node, p)
	}
	return err
}
