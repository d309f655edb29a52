package postgres

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgproto3"

	"forebay/wal/disk"
)

// newCertificate puts a self-signed certificate for db.example, with its key, into both the
// variable and the file of the given name.
func newCertificate(t *testing.T, name string) tls.Certificate {
	public, private, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{DNSNames: []string{"db.example"}, NotAfter: time.Now().Add(time.Hour)}
	cert, certErr := x509.CreateCertificate(rand.Reader, template, template, public, private)
	key, keyErr := x509.MarshalPKCS8PrivateKey(private)
	text := append(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}),
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})...)
	if err := errors.Join(certErr, keyErr, os.WriteFile(name, text, 0o600)); err != nil {
		t.Fatal(err)
	}
	t.Setenv(name, string(text))
	return tls.Certificate{Certificate: [][]byte{cert}, PrivateKey: private}
}

// describeHandshakes says how each of a URL's connection attempts ends at a server with cert.
func describeHandshakes(t *testing.T, url string, cert tls.Certificate) (outcomes string) {
	c, err := Config{URL: url}.poolConfig()
	if err != nil {
		t.Fatalf("%s: %v", url, err)
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	var server sync.WaitGroup
	config := &c.ConnConfig.Copy().Config
	config.LookupFunc = func(_ context.Context, host string) ([]string, error) { return []string{host}, nil }
	config.DialFunc = func(context.Context, string, string) (net.Conn, error) {
		server.Wait()
		server.Go(func() { outcomes += serveHandshake(listener, cert) + "; " })
		return net.Dial("tcp", listener.Addr().String())
	}
	_, _ = pgconn.ConnectConfig(t.Context(), config) // the server hangs up before the login
	server.Wait()
	return outcomes
}

func serveHandshake(listener net.Listener, cert tls.Certificate) (outcome string) {
	conn, err := listener.Accept()
	if err != nil {
		return err.Error()
	}
	defer conn.Close()
	request, _ := pgproto3.NewBackend(conn, conn).ReceiveStartupMessage()
	if _, ok := request.(*pgproto3.SSLRequest); !ok {
		return "plaintext"
	}
	_, _ = io.WriteString(conn, "S")
	server := tls.Server(conn, &tls.Config{Certificates: []tls.Certificate{cert}, ClientAuth: tls.RequestClientCert})
	if server.Handshake() != nil {
		return "not trusted"
	}
	return fmt.Sprint("trusted, with client certificates: ", len(server.ConnectionState().PeerCertificates))
}

func TestCertificatesInVariablesActLikeThoseInFiles(t *testing.T) {
	t.Chdir(t.TempDir())
	servers := []tls.Certificate{newCertificate(t, "CA"), newCertificate(t, "MY-KEY")}
	toFiles := strings.NewReplacer("env:", "", "env%3A", "")
	for _, format := range []string{
		"postgres://db.example,other.example/d?sslrootcert=env:CA&sslmode=%s",
		"postgresql://db.example?sslmode=%s&sslrootcert=env%%3ACA&sslcert=env:MY-KEY&sslkey=env:MY-KEY&",
		"sslrootcert = 'env:CA' host=/run/postgresql,db.example sslmode=%s",
	} {
		for _, mode := range []string{"disable", "allow", "prefer", "require", "verify-ca", "verify-full"} {
			for i, server := range servers {
				url := fmt.Sprintf(format, mode)
				got, want := describeHandshakes(t, url, server), describeHandshakes(t, toFiles.Replace(url), server)
				if got != want {
					t.Errorf("%s, server %d: got %q, want %q", url, i, got, want)
				}
			}
		}
	}
	if err := CheckURL("sslrootcert=env:UNSET"); !errors.Is(err, disk.ErrUnsetVariable) {
		t.Errorf("unset variable: got %v", err)
	}
}
