//go:build system

package sink

import (
	"bufio"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/testenv"
	"forebay/sink/sinktest/freeport"
)

// TestSecondHandshake: OpenSSL asks for another handshake, as IIS does when it has read a request. Go's own server can't.
func TestSecondHandshake(t *testing.T) {
	server := httptest.NewTLSServer(nil) // for its certificate
	defer server.Close()
	pair := server.TLS.Certificates[0]
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "pair.pem")
	text := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: pair.Certificate[0]}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	address := freeport.Address(t)
	openssl := exec.CommandContext(t.Context(), testenv.RequireProgram(t, "openssl"), "s_server", "-tls1_2", "-accept", address, "-cert", file)
	typed, err := openssl.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	printed, err := openssl.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := openssl.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = typed.Close(); _ = openssl.Process.Kill(); _ = openssl.Wait() }()
	said := bufio.NewScanner(printed)
	await := func(what string) {
		t.Helper()
		for said.Scan() {
			if strings.Contains(said.Text(), what) {
				return
			}
		}
		t.Fatalf("openssl ended before it said %q", what)
	}
	await("ACCEPT")
	config := ClientTLSConfig()
	config.InsecureSkipVerify = true
	conn, err := tls.DialWithDialer(&net.Dialer{Timeout: time.Minute}, "tcp", address, config)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	got := make(chan string, 1)
	go func() {
		line, err := bufio.NewReader(conn).ReadString('\n')
		got <- fmt.Sprint(line, err)
	}()
	await("Secure Renegotiation IS supported")
	_, _ = io.WriteString(typed, "r\n")
	await("SSL_do_handshake -> 1")
	_, _ = io.WriteString(typed, "hello\n")
	if line := <-got; line != "hello\n<nil>" {
		t.Errorf("got %q after the second handshake", line)
	}
}
