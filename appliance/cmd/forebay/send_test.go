package main

import (
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/raftstate/peernet"
)

// `forebay send` and `forebay bench` can connect to the local node even though the node's
// certificate comes from a private CA and is not valid for 127.0.0.1. The two commands must not
// send the API key to a server that presents any other certificate.
func TestLocalCertificateIsPinned(t *testing.T) {
	dir := t.TempDir()
	if _, err := peernet.GenerateCertificates(dir, dir, []uint16{1, 2}); err != nil {
		t.Fatal(err)
	}
	startTLSServer := func(node uint16) (configPath string) {
		cert, key := peernet.NodeCertFileNames(node)
		keyPair, err := tls.LoadX509KeyPair(filepath.Join(dir, cert), filepath.Join(dir, key))
		if err != nil {
			t.Fatal(err)
		}
		server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusAccepted)
			_, _ = io.WriteString(w, `{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"}`)
		}))
		server.TLS = &tls.Config{Certificates: []tls.Certificate{keyPair}}
		server.Config.ErrorLog = log.New(io.Discard, "", 0)
		server.StartTLS()
		t.Cleanup(server.Close)
		configPath = filepath.Join(dir, fmt.Sprintf("%d.yaml", node))
		text := fmt.Sprintf("http: {listen: '%s', tls_cert_file: node-1.pem, tls_key_file: node-1-key.pem}\n",
			server.Listener.Addr())
		if err := os.WriteFile(configPath, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return configPath
	}
	matchingConfig, impostorConfig := startTLSServer(1), startTLSServer(2)
	for _, args := range [][]string{{"send", "x"}, {"bench", "--count", "2", "--connections", "1", "--timeout", "1h"}} {
		if o := runCommand(t, dir, []string{"FOREBAY_KEY=k"},
			append(args, "--config", matchingConfig)...); o.exitCode != 0 {
			t.Errorf("%v: %+v", args, o)
		}
		if o := runCommand(t, dir, []string{"FOREBAY_KEY=k"},
			append(args, "--config", impostorConfig)...); o.exitCode != 1 ||
			!strings.Contains(o.stderr, "certificate") {
			t.Errorf("%v against a server with another certificate: %+v", args, o)
		}
	}
	if err := os.Remove(filepath.Join(dir, "node-1.pem")); err != nil {
		t.Fatal(err)
	}
	checkOneErrorLine(t, runCommand(t, dir, []string{"FOREBAY_KEY=k"}, "send", "x", "--config", matchingConfig),
		"alternatively, set --url")
}
