//go:build system

package outbound

import (
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
)

// nginx sends GOAWAY after a number of requests, while further requests are on their way.
func TestNginxGetsEveryRequestOnceAcrossGOAWAY(t *testing.T) {
	var mu sync.Mutex
	arrivals := map[string]int{}
	backend := httptest.NewTLSServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		arrivals[r.URL.Path]++
	}))
	defer backend.Close()
	keyPair := backend.TLS.Certificates[0] // nginx uses the same certificate
	key, err := x509.MarshalPKCS8PrivateKey(keyPair.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	dir, address := t.TempDir(), freeport.Address(t)
	for name, content := range map[string][]byte{
		"cert.pem": pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: keyPair.Certificate[0]}),
		"key.pem":  pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}),
		"nginx.conf": fmt.Appendf(nil, `daemon off; master_process off; pid nginx.pid; events {}
			http { access_log off; server {
				listen %s ssl http2; ssl_certificate cert.pem; ssl_certificate_key key.pem;
				keepalive_requests 50; http2_max_concurrent_streams 8;
				location / { proxy_pass %s; }
			} }`, address, backend.URL),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	nginx := exec.Command(testenv.RequireProgram(t, "nginx"), "-p", dir, "-c", "nginx.conf", "-e", "stderr")
	nginx.Stderr = t.Output()
	if err := nginx.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = nginx.Process.Kill(); _ = nginx.Wait() }()
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		conn, err := net.Dial("tcp", address)
		if err == nil {
			conn.Close()
			break
		}
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
	trustOnly(t, backend.Certificate())
	transport := (&Dialer{Resolver: &Resolver{}}).NewTransport(nil)
	defer transport.Close()

	const senders, requestsPerSender = 20, 25
	http2Responses := 0
	var wg sync.WaitGroup
	for sender := range senders {
		wg.Go(func() {
			for i := range requestsPerSender {
				url := fmt.Sprintf("https://%s/%d/%d", address, sender, i)
				req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader("body"))
				resp, err := transport.RoundTripHTTP2(req)
				if err != nil {
					t.Error(err)
					return
				}
				resp.Body.Close()
				mu.Lock()
				if got := arrivals[req.URL.Path]; got != 1 {
					t.Errorf("%s arrived %d times, with status %d", url, got, resp.StatusCode)
				}
				if resp.ProtoMajor == 2 {
					http2Responses++
				}
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	if http2Responses <= 50 {
		t.Errorf("only %d requests used HTTP/2, which one connection could have carried", http2Responses)
	}
	t.Logf("%d requests used HTTP/2", http2Responses)
}
