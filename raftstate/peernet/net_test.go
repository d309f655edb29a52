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

	"forebay/appliance/testenv/sim"
)

// open makes node of a group, with its port; nodes finds the others.
func open(t *testing.T, node uint16, group string, files TLSFiles, nodes map[uint16]string, edits ...func(*Config)) *Net {
	t.Helper()
	cfg := Config{Node: node, Listen: "127.0.0.1:0", TLS: files, Logger: slog.New(slog.DiscardHandler),
		Network:         sim.NetworkOf(t).Host(fmt.Sprint("node", node)),
		LookupAddresses: func(node uint16) []string { return []string{nodes[node]} }}
	for _, edit := range edits {
		edit(&cfg)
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
	if group != "" {
		n.SetIncarnationID(group)
	}
	n.Handle("echo", func(_ context.Context, _ uint16, body []byte) ([]byte, error) { return body, nil })
	n.Serve()
	nodes[node] = n.listener.Addr().String()
	return n
}

// reach tries to call another node.
func reach(t *testing.T, from *Net, to uint16) error {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	_, err := from.Call(ctx, to, "echo", []byte("x"))
	return err
}

// TestWhoIsLetIn: a node of the same group that can prove its number, and nobody else.
func TestWhoIsLetIn(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir, strange := t.TempDir(), t.TempDir()
		for _, d := range []string{dir, strange} {
			if _, err := GenerateCertificates(d, d, []uint16{1, 2, 3}); err != nil {
				t.Fatal(err)
			}
		}
		files := func(dir string, node uint16) TLSFiles {
			cert, key := NodeFiles(node)
			return TLSFiles{CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key), CAFile: filepath.Join(dir, CAFile)}
		}
		another := files(strange, 1)
		another.CAFile = files(dir, 1).CAFile
		if err := files(dir, 1).Check(); err != nil {
			t.Errorf("the files of a node: %v", err)
		}
		if err := another.Check(); err == nil { // as after a renewal in a directory without the authority
			t.Error("a certificate that no other node takes is not refused")
		}
		nodes := map[uint16]string{}
		open(t, 2, "ours", files(dir, 2), nodes)
		for name, test := range map[string]struct {
			group string
			files TLSFiles
			in    bool
		}{
			"a member":                          {"ours", files(dir, 1), true},
			"of another group":                  {"theirs", files(dir, 1), false},
			"empty":                             {"", files(dir, 1), false},
			"with another node's certificate":   {"ours", files(dir, 3), false},
			"with one of another authority":     {"ours", another, false},
			"without a certificate, and no TLS": {"ours", TLSFiles{}, false},
		} {
			if err := reach(t, open(t, 1, test.group, test.files, nodes), 2); (err == nil) != test.in {
				t.Errorf("%s: got %v, want let in %v", name, err, test.in)
			}
		}
		for _, name := range []string{CAKeyFile, "node-1-key.pem"} {
			if info, err := os.Stat(filepath.Join(dir, name)); err != nil || info.Mode().Perm() != 0o600 {
				t.Errorf("%s: mode %v, %v, want 0600", name, info.Mode(), err)
			}
		}
	})
}

// TestWhoIsLetInNoMore: a connection that stands ends, too, when its node is removed, or when the authority
// of its certificate is replaced.
func TestWhoIsLetInNoMore(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir, next := t.TempDir(), t.TempDir()
		for _, d := range []string{dir, next} {
			if _, err := GenerateCertificates(d, d, []uint16{1, 2}); err != nil {
				t.Fatal(err)
			}
		}
		files := func(node uint16) TLSFiles {
			cert, key := NodeFiles(node)
			return TLSFiles{CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key), CAFile: filepath.Join(dir, CAFile)}
		}
		nodes := map[uint16]string{}
		var removed atomic.Bool
		one := open(t, 1, "g", files(1), nodes)
		open(t, 2, "g", files(2), nodes, func(c *Config) { c.IsMember = func(uint16) bool { return !removed.Load() } })
		own, err := os.ReadFile(files(2).CAFile)
		if err != nil {
			t.Fatal(err)
		}
		for name, change := range map[string]func(out bool) error{
			"removed": func(out bool) error { removed.Store(out); return nil },
			"revoked": func(out bool) error {
				if !out {
					return os.WriteFile(files(2).CAFile, own, 0o600)
				}
				other, err := os.ReadFile(filepath.Join(next, CAFile))
				return errors.Join(err, os.WriteFile(files(2).CAFile, other, 0o600))
			},
		} {
			if _, err := one.Call(t.Context(), 2, "echo", nil); err != nil {
				t.Errorf("before it was %s: %v", name, err)
			}
			if err := change(true); err != nil {
				t.Fatal(err)
			}
			if _, err := one.Call(t.Context(), 2, "echo", nil); err == nil {
				t.Errorf("a call is answered after it was %s", name)
			}
			if err := change(false); err != nil {
				t.Fatal(err)
			}
		}

		// All get new certificates, of another authority.
		if err := os.CopyFS(filepath.Join(dir, "next"), os.DirFS(next)); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{CAFile, "node-1.pem", "node-1-key.pem", "node-2.pem", "node-2-key.pem"} {
			if err := os.Rename(filepath.Join(dir, "next", name), filepath.Join(dir, name)); err != nil {
				t.Fatal(err)
			}
		}
		_, _ = one.Call(t.Context(), 2, "echo", nil) // over the connection that there was
		if _, err := one.Call(t.Context(), 2, "echo", nil); err != nil {
			t.Errorf("with a new certificate: %v", err)
		}
	})
}

// TestCertificatesAreReadAgain: the next connection is made with the new ones.
func TestCertificatesAreReadAgain(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		dir := t.TempDir()
		if _, err := GenerateCertificates(dir, dir, []uint16{1}); err != nil {
			t.Fatal(err)
		}
		cert, key := NodeFiles(1)
		files := TLSFiles{filepath.Join(dir, cert), filepath.Join(dir, key), filepath.Join(dir, CAFile)}
		nodes := map[uint16]string{}
		one := open(t, 1, "g", files, nodes)
		shown := func() string {
			conf, err := files.tlsConfig()
			if err != nil {
				t.Fatal(err)
			}
			conf.ServerName = NodeName(1)
			conn := tls.Client(sim.Dial(t, nodes[1]), conf)
			if err := conn.Handshake(); err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			return conn.ConnectionState().PeerCertificates[0].SerialNumber.String()
		}
		before := shown()
		ends, authority := one.CertificateExpiry()
		if _, err := GenerateCertificates(dir, dir, []uint16{1}); err != nil {
			t.Fatal(err)
		}
		if shown() == before || ends.IsZero() || !authority.After(ends) {
			t.Errorf("the new certificate is not in use; the first one ends %v, and its authority %v", ends, authority)
		}
	})
}

// TestWhatIsWrongWithTheOther is told by the type of the error.
func TestWhatIsWrongWithTheOther(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		nodes := map[uint16]string{}
		open(t, 2, "", TLSFiles{}, nodes)
		ours := open(t, 1, "ours", TLSFiles{}, nodes)
		if err := reach(t, ours, 2); CodeOf(err) != CodeNoState || !errors.Is(err, ErrUnreachable) {
			t.Errorf("an empty node: got %v", err)
		}
		open(t, 3, "theirs", TLSFiles{}, nodes)
		if err := reach(t, ours, 3); CodeOf(err) != CodeOtherCluster ||
			!strings.Contains(err.Error(), "node 3 belongs to another group (theirs) than node 1 (ours)") {
			t.Errorf("a node of another group: got %v", err)
		}
		nodes[4] = nodes[1]
		if reach(t, ours, 4) == nil {
			t.Error("an address that is another node's now was called")
		}
	})
}

// TestAuthorityStaysElsewhere: what is made for a node has all that it needs, and not the key that
// could make others.
func TestAuthorityStaysElsewhere(t *testing.T) {
	ca, one, two := t.TempDir(), t.TempDir(), t.TempDir()
	for node, dir := range map[uint16]string{1: one, 2: two} {
		if _, err := GenerateCertificates(ca, dir, []uint16{node}); err != nil {
			t.Fatal(err)
		}
		cert, key := NodeFiles(node)
		files := TLSFiles{CertFile: filepath.Join(dir, cert), KeyFile: filepath.Join(dir, key), CAFile: filepath.Join(dir, CAFile)}
		if err := files.Check(); err != nil {
			t.Errorf("node %d: %v", node, err)
		}
		if all, err := os.ReadDir(dir); err != nil || len(all) != 3 {
			t.Errorf("node %d has %v, %v", node, all, err)
		}
	}
}

// TestAnAuthorityEnds: with all that it has signed, so no certificate says that it is good for longer. One that has expired signs
// nothing more.
func TestAnAuthorityEnds(t *testing.T) {
	t.Parallel()
	for days, works := range map[int]bool{30: true, -1: false} {
		dir := t.TempDir()
		authority := newCertTemplate("old", days)
		authority.NotBefore = authority.NotAfter.AddDate(0, 0, -60)
		authority.IsCA, authority.BasicConstraintsValid, authority.KeyUsage = true, true, x509.KeyUsageCertSign
		if err := issueCertificate(filepath.Join(dir, CAFile), filepath.Join(dir, CAKeyFile), authority, tls.Certificate{}); err != nil {
			t.Fatal(err)
		}
		_, err := GenerateCertificates(dir, dir, []uint16{1})
		if !works {
			if err == nil || !strings.Contains(err.Error(), "make a new one in another directory") {
				t.Errorf("an expired authority signs: %v", err)
			}
			continue
		}
		cert, key := NodeFiles(1)
		ends, last := TLSFiles{filepath.Join(dir, cert), filepath.Join(dir, key), filepath.Join(dir, CAFile)}.expiry()
		if err != nil || ends.IsZero() || !ends.Equal(last) {
			t.Errorf("%v; the certificate ends %v, and its authority %v", err, ends, last)
		}
	}
}
