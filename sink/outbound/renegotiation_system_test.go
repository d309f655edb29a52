//go:build system

package outbound

import (
	"bufio"
	"context"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
)

// TestClientAllowsTLSRenegotiation makes an OpenSSL server ask for a TLS renegotiation, as
// Microsoft IIS does after reading a request. The test needs OpenSSL because Go's TLS server cannot
// renegotiate.
func TestClientAllowsTLSRenegotiation(t *testing.T) {
	server := httptest.NewTLSServer(nil) // used only for its certificate
	defer server.Close()
	keyPair := server.TLS.Certificates[0]
	key, err := x509.MarshalPKCS8PrivateKey(keyPair.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "pair.pem")
	pemData := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: keyPair.Certificate[0]}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	if err := os.WriteFile(file, pemData, 0o600); err != nil {
		t.Fatal(err)
	}
	address := freeport.Address(t)
	openssl := exec.CommandContext(t.Context(), testenv.RequireProgram(t, "openssl"), "s_server", "-tls1_2", "-accept",
		address, "-cert", file)
	stdin, err := openssl.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	stdout, err := openssl.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := openssl.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = stdin.Close(); _ = openssl.Process.Kill(); _ = openssl.Wait() }()
	output := bufio.NewScanner(stdout)
	waitForOutput := func(substring string) {
		t.Helper()
		for output.Scan() {
			if strings.Contains(output.Text(), substring) {
				return
			}
		}
		t.Fatalf("openssl exited before printing %q", substring)
	}
	waitForOutput("ACCEPT")
	trustOnly(t, server.Certificate())
	dialer := &Dialer{Resolver: &Resolver{}}
	transport := dialer.NewTransport(nil)
	pooled, _ := transport.Pool.acquire(origin{transport: transport, address: address, usesTLS: true}, "", false)
	if err := transport.connectTLS(context.WithValue(t.Context(), openingConnKey{}, pooled), pooled,
		"example.com"); err != nil {
		t.Fatal(err)
	}
	conn := pooled.Conn
	defer conn.Close()
	got := make(chan string, 1)
	go func() {
		line, err := bufio.NewReader(conn).ReadString('\n')
		got <- fmt.Sprint(line, err)
	}()
	waitForOutput("Secure Renegotiation IS supported")
	_, _ = io.WriteString(stdin, "r\n")
	waitForOutput("SSL_do_handshake -> 1")
	_, _ = io.WriteString(stdin, "hello\n")
	if line := <-got; line != "hello\n<nil>" {
		t.Errorf("got %q after the renegotiation, want hello and no error", line)
	}
	if rate := pooled.tls.bytesPerByte; rate != bytesPerHandshakeByte {
		t.Errorf("each byte is charged as %d, want %d as in a handshake", rate, bytesPerHandshakeByte)
	}
}
