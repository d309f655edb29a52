package peernet

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// startNet starts a node with an "echo" handler, and registers its address in the shared map
// addresses. An empty incarnationID simulates a node without Raft state.
func startNet(
	t *testing.T, node uint16, incarnationID string, files TLSFiles, addresses map[uint16]string,
	options ...func(*Config),
) *Net {
	t.Helper()
	cfg := Config{Node: node, Listen: "127.0.0.1:0", TLS: files, Logger: slog.New(slog.DiscardHandler),
		Network: sim.NetworkOf(t).Host(fmt.Sprint("node", node)),
		Peers:   fakePeers{addresses: addresses}}
	for _, option := range options {
		option(&cfg)
	}
	n, err := Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
	if incarnationID != "" {
		n.SetIncarnationID(incarnationID)
	}
	n.Handle("echo", func(_ context.Context, _ uint16, body []byte) ([]byte, error) { return body, nil })
	n.Serve()
	addresses[node] = n.listener.Addr().String()
	return n
}

type fakePeers struct {
	addresses  map[uint16]string
	areMembers func() bool // nil means true
}

func (p fakePeers) Addresses(node uint16) []string       { return []string{p.addresses[node]} }
func (p fakePeers) IsMember(uint16) bool                 { return p.areMembers == nil || p.areMembers() }
func (fakePeers) RecordIncompatibleCaller(uint16, error) {}

// callEcho sends an echo RPC to another node and returns the error.
func callEcho(t *testing.T, from *Net, to uint16) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	_, err := from.Call(ctx, to, "echo", []byte("x"))
	return err
}

// A peer is accepted only if it belongs to the same cluster and its certificate matches its node
// ID.
func TestOnlyAuthenticatedClusterMembersAreAccepted(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir, otherCADir := t.TempDir(), t.TempDir()
		for _, d := range []string{dir, otherCADir} {
			if _, err := GenerateCertificates(d, d, []uint16{1, 2, 3}); err != nil {
				t.Fatal(err)
			}
		}
		files := func(dir string, node uint16) TLSFiles {
			cert, key := NodeCertFileNames(node)
			return TLSFiles{
				CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key),
				CAFile: filepath.Join(dir, CAFile),
			}
		}
		untrustedFiles := files(otherCADir, 1)
		untrustedFiles.CAFile = files(dir, 1).CAFile
		if err := files(dir, 1).Check(); err != nil {
			t.Errorf("valid files: %v", err)
		}
		// The certificate in untrustedFiles is not signed by the cluster's CA. That happens if an
		// operator renews a certificate with a new CA.
		if err := untrustedFiles.Check(); err == nil {
			t.Error("Check accepted a certificate that the other nodes would reject")
		}
		addresses := map[uint16]string{}
		startNet(t, 2, "ours", files(dir, 2), addresses)
		for name, test := range map[string]struct {
			incarnationID string
			files         TLSFiles
			wantAccepted  bool
		}{
			"member":                      {"ours", files(dir, 1), true},
			"different cluster":           {"theirs", files(dir, 1), false},
			"empty node":                  {"", files(dir, 1), false},
			"another node's certificate":  {"ours", files(dir, 3), false},
			"certificate from another CA": {"ours", untrustedFiles, false},
			"no TLS":                      {"ours", TLSFiles{}, false},
		} {
			if err := callEcho(t, startNet(t, 1, test.incarnationID, test.files, addresses),
				2); (err == nil) != test.wantAccepted {
				t.Errorf("%s: got %v, want accepted %v", name, err, test.wantAccepted)
			}
		}
		for _, name := range []string{CAKeyFile, "node-1-key.pem"} {
			if info, err := os.Stat(filepath.Join(dir, name)); err != nil || info.Mode().Perm() != 0o600 {
				t.Errorf("%s: mode %v, %v, want 0600", name, info.Mode(), err)
			}
		}
	})
}

// Requests on an established connection are rejected once the caller is removed from the cluster,
// or once the CA of the caller's certificate is no longer trusted.
func TestRevocationAppliesToOpenConnections(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir, newCADir := t.TempDir(), t.TempDir()
		for _, d := range []string{dir, newCADir} {
			if _, err := GenerateCertificates(d, d, []uint16{1, 2}); err != nil {
				t.Fatal(err)
			}
		}
		tlsFilesFor := func(node uint16) TLSFiles {
			cert, key := NodeCertFileNames(node)
			return TLSFiles{
				CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key),
				CAFile: filepath.Join(dir, CAFile),
			}
		}
		addresses := map[uint16]string{}
		var nodeRemoved atomic.Bool
		caller := startNet(t, 1, "g", tlsFilesFor(1), addresses)
		startNet(t, 2, "g", tlsFilesFor(2), addresses, func(c *Config) {
			c.Peers = fakePeers{addresses, func() bool { return !nodeRemoved.Load() }}
		})
		originalCA, err := os.ReadFile(tlsFilesFor(2).CAFile)
		if err != nil {
			t.Fatal(err)
		}
		for name, change := range map[string]func(revoke bool) error{
			"removed": func(revoke bool) error { nodeRemoved.Store(revoke); return nil },
			"revoked": func(revoke bool) error {
				if !revoke {
					return os.WriteFile(tlsFilesFor(2).CAFile, originalCA, 0o600)
				}
				otherCAPEM, err := os.ReadFile(filepath.Join(newCADir, CAFile))
				return errors.Join(err, os.WriteFile(tlsFilesFor(2).CAFile, otherCAPEM, 0o600))
			},
		} {
			if _, err := caller.Call(t.Context(), 2, "echo", nil); err != nil {
				t.Errorf("before the node was %s: %v", name, err)
			}
			if err := change(true); err != nil {
				t.Fatal(err)
			}
			if _, err := caller.Call(t.Context(), 2, "echo", nil); err == nil {
				t.Errorf("an RPC succeeded after the node was %s", name)
			}
			if err := change(false); err != nil {
				t.Fatal(err)
			}
		}

		// Both nodes get new certificates from a new CA.
		if err := os.CopyFS(filepath.Join(dir, "next"), os.DirFS(newCADir)); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{CAFile, "node-1.pem", "node-1-key.pem", "node-2.pem", "node-2-key.pem"} {
			if err := os.Rename(filepath.Join(dir, "next", name), filepath.Join(dir, name)); err != nil {
				t.Fatal(err)
			}
		}
		// The first call may fail, because it still uses the connection that was opened with the
		// old certificates.
		_, _ = caller.Call(t.Context(), 2, "echo", nil)
		if _, err := caller.Call(t.Context(), 2, "echo", nil); err != nil {
			t.Errorf("with a new certificate: %v", err)
		}
	})
}

// After a certificate is renewed, the next connection uses the new certificate. No restart is
// needed.
func TestCertificatesAreReloaded(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		if _, err := GenerateCertificates(dir, dir, []uint16{1}); err != nil {
			t.Fatal(err)
		}
		cert, key := NodeCertFileNames(1)
		files := TLSFiles{filepath.Join(dir, cert), filepath.Join(dir, key), filepath.Join(dir, CAFile)}
		addresses := map[uint16]string{}
		node1 := startNet(t, 1, "g", files, addresses)
		presentedSerial := func() string {
			conf, err := files.tlsConfig()
			if err != nil {
				t.Fatal(err)
			}
			conf.ServerName = NodeName(1)
			conn := tls.Client(sim.Dial(t, addresses[1]), conf)
			if err := conn.Handshake(); err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			return conn.ConnectionState().PeerCertificates[0].SerialNumber.String()
		}
		serialBefore := presentedSerial()
		certExpiry, caExpiry := node1.CertificateExpiry()
		if _, err := GenerateCertificates(dir, dir, []uint16{1}); err != nil {
			t.Fatal(err)
		}
		if presentedSerial() == serialBefore || certExpiry.IsZero() || !caExpiry.After(certExpiry) {
			t.Errorf("the new certificate is not in use, or the expiry times are wrong: certificate %v, CA %v",
				certExpiry, caExpiry)
		}
	})
}

func TestErrorCodeExplainsPeerRejection(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		addresses := map[uint16]string{}
		startNet(t, 2, "", TLSFiles{}, addresses)
		ourNet := startNet(t, 1, "ours", TLSFiles{}, addresses)
		if err := callEcho(t, ourNet, 2); CodeOf(err) != CodeNoRaftState || !errors.Is(err, ErrUnreachable) {
			t.Errorf("empty node: got %v, want CodeNoState and ErrUnreachable", err)
		}
		startNet(t, 3, "theirs", TLSFiles{}, addresses)
		if err := callEcho(t, ourNet, 3); CodeOf(err) != CodeOtherCluster ||
			!strings.Contains(err.Error(), "node 3 belongs to a different cluster (theirs) than node 1 (ours)") {
			t.Errorf("node of a different cluster: got %v, want CodeOtherCluster", err)
		}
		addresses[4] = addresses[1]
		if callEcho(t, ourNet, 4) == nil {
			t.Error("an RPC succeeded at an address that belongs to another node")
		}
	})
}

// When the CA is kept in a separate directory, a node's directory must contain every file that the
// node needs, and must not contain the CA's private key.
func TestNodeDirectoryDoesNotContainCAKey(t *testing.T) {
	caDir, node1Dir, node2Dir := t.TempDir(), t.TempDir(), t.TempDir()
	for node, dir := range map[uint16]string{1: node1Dir, 2: node2Dir} {
		if _, err := GenerateCertificates(caDir, dir, []uint16{node}); err != nil {
			t.Fatal(err)
		}
		cert, key := NodeCertFileNames(node)
		files := TLSFiles{
			CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key), CAFile: filepath.Join(dir, CAFile),
		}
		if err := files.Check(); err != nil {
			t.Errorf("node %d: %v", node, err)
		}
		if dirEntries, err := os.ReadDir(dir); err != nil || len(dirEntries) != 3 {
			t.Errorf("node %d: got files %v, %v, want 3 files", node, dirEntries, err)
		}
	}
}

// A node certificate never outlives its CA, and an expired CA cannot issue certificates.
func TestCertificateDoesNotOutliveCA(t *testing.T) {
	t.Parallel()
	for days, wantSuccess := range map[int]bool{30: true, -1: false} {
		dir := t.TempDir()
		caTemplate := newCertTemplate("old", days)
		caTemplate.NotBefore = caTemplate.NotAfter.AddDate(0, 0, -60)
		caTemplate.IsCA, caTemplate.BasicConstraintsValid, caTemplate.KeyUsage = true, true, x509.KeyUsageCertSign
		if err := issueCertificate(filepath.Join(dir, CAFile), filepath.Join(dir, CAKeyFile), caTemplate,
			tls.Certificate{}); err != nil {
			t.Fatal(err)
		}
		_, err := GenerateCertificates(dir, dir, []uint16{1})
		if !wantSuccess {
			if err == nil || !strings.Contains(err.Error(), "create a new one in another directory") {
				t.Errorf("expired CA: got %v, want advice to create a new one", err)
			}
			continue
		}
		cert, key := NodeCertFileNames(1)
		certExpiry, caExpiry := TLSFiles{
			filepath.Join(dir, cert), filepath.Join(dir, key), filepath.Join(dir, CAFile),
		}.certAndCAExpiry()
		if err != nil || certExpiry.IsZero() || !certExpiry.Equal(caExpiry) {
			t.Errorf("got error %v, certificate expiry %v and CA expiry %v, want equal expiry times",
				err, certExpiry, caExpiry)
		}
	}
}
