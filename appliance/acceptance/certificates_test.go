package acceptance

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/reload"
	"forebay/appliance/testenv/sim"
)

// tlsClients are clients of a public API that speaks TLS: one that connects anew
// for each request, and one that keeps its connection.
type tlsClients struct {
	url, key    string
	fresh, kept *http.Client
}

func newTLSClients(t *testing.T, n *appliancetest.Node, certificates ...string) *tlsClients {
	t.Helper()
	trusted := x509.NewCertPool()
	for _, name := range certificates {
		text, err := os.ReadFile(name)
		must(t, "read a certificate", err)
		trusted.AppendCertsFromPEM(text)
	}
	transport := func(anew bool) *http.Client {
		return &http.Client{Timeout: 20 * time.Second, Transport: &http.Transport{DialContext: sim.Dialer(t), DisableKeepAlives: anew, TLSClientConfig: &tls.Config{RootCAs: trusted, ServerName: "localhost"}}}
	}
	c := &tlsClients{"https://" + n.Addr().String(), n.APIKey, transport(true), transport(false)}
	t.Cleanup(c.kept.CloseIdleConnections)
	return c
}

// submit returns the status and the certificate that was shown.
func (c *tlsClients) submit(client *http.Client) (status int, shown []byte, err error) {
	req, err := http.NewRequest("POST", c.url+"/v1/messages", strings.NewReader(`{"channel":"archive","body":"b"}`))
	if err != nil {
		return 0, nil, err
	}
	req.Header.Set("Authorization", "Bearer "+c.key)
	req.Header.Set("Content-Type", "application/json")
	resp, err := client.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body) // else the connection is not kept
	return resp.StatusCode, resp.TLS.PeerCertificates[0].Raw, err
}

func derOf(t *testing.T, name string) []byte {
	t.Helper()
	text, err := os.ReadFile(name)
	must(t, "read a certificate", err)
	block, _ := pem.Decode(text)
	return block.Bytes
}

// TestReloadCertificate: the public API goes from plain HTTP to TLS, and from one
// certificate to the next, while clients send: each request is taken, a new
// connection sees the new certificate, one that is kept goes on. A pair that does
// not fit is refused with the line, and the old certificate stays.
func TestReloadCertificate(t *testing.T) {
	simulate(t, func(t *testing.T) {
		cert, key := selfSigned(t, time.Hour)
		nextCert, nextKey := selfSigned(t, time.Hour)
		first, second := derOf(t, cert), derOf(t, nextCert)
		f := appliancetest.NewConfigFile(t, "")
		n := appliancetest.StartFromFile(t, f, nil)
		c := newTLSClients(t, n, cert, nextCert)
		if _, _, err := c.submit(c.fresh); err == nil {
			t.Fatal("TLS before there is a certificate")
		}
		text := fmt.Sprintf("http:\n  tls_cert_file: %q\n  tls_key_file: %q\n", cert, key)
		f.Write(text)
		n.ReloadConfig()
		if status, shown, err := c.submit(c.fresh); status != http.StatusAccepted || !bytes.Equal(shown, first) {
			t.Fatalf("the first request over TLS: %d %v, with the first certificate: %v", status, err, bytes.Equal(shown, first))
		}
		if status, _, err := c.submit(c.kept); status != http.StatusAccepted {
			t.Fatalf("on a connection to keep: %d %v", status, err)
		}

		ctx, stop := context.WithCancel(t.Context())
		var senders sync.WaitGroup
		var mu sync.Mutex // guards what follows
		var failed []string
		sent := map[string]int{} // by certificate
		for range 4 {
			senders.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
					status, shown, err := c.submit(c.fresh)
					mu.Lock()
					sent[string(shown)]++
					if status != http.StatusAccepted {
						failed = append(failed, fmt.Sprint(status, " ", err))
					}
					mu.Unlock()
				}
			})
		}
		count := func(certificate []byte) int {
			mu.Lock()
			defer mu.Unlock()
			return sent[string(certificate)]
		}
		appliancetest.Eventually(t, time.Minute, "requests with the first certificate", func() bool { return count(first) > 20 })
		// As a tool that renews it does: the key and the certificate, one after the other.
		must(t, "replace the key", os.Rename(nextKey, key))
		must(t, "replace the certificate", os.Rename(nextCert, cert))
		n.ReloadConfig()
		appliancetest.Eventually(t, time.Minute, "requests with the second certificate", func() bool { return count(second) > 20 })
		stop()
		senders.Wait()
		if len(failed) > 0 {
			t.Errorf("%d of %d requests failed, as %q", len(failed), count(first)+count(second), failed[0])
		}
		t.Logf("%d requests with the first certificate, %d with the second, %d failed", count(first), count(second), len(failed))
		if status, shown, err := c.submit(c.kept); status != http.StatusAccepted || !bytes.Equal(shown, first) {
			t.Errorf("the connection that was kept: %d %v, a new one: %v", status, err, !bytes.Equal(shown, first))
		}

		_, stranger := selfSigned(t, time.Hour)
		f.Write(strings.Replace(text, key, stranger, 1))
		r := n.ReloadConfig()
		if r.Outcome != reload.OutcomeRejected || len(r.Rejected) != 1 || r.Rejected[0].Location != f.Path+":4" || r.Rejected[0].Key != "http.tls_cert_file" || !strings.Contains(r.Rejected[0].Message, "private key does not match public key") {
			t.Errorf("a key of another certificate: %+v", r)
		}
		if status, shown, err := c.submit(c.fresh); status != http.StatusAccepted || !bytes.Equal(shown, second) {
			t.Errorf("after a refused pair: %d %v, the second certificate: %v", status, err, bytes.Equal(shown, second))
		}
	})
}

// TestReloadAdminToken: the token changes with its file; the old one is refused
// from then on. An empty file changes nothing.
func TestReloadAdminToken(t *testing.T) {
	simulate(t, func(t *testing.T) {
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte("correct-horse\n"), 0o600))
		f := appliancetest.NewConfigFile(t, fmt.Sprintf("http: {admin_token_file: %q}\n", token))
		n := appliancetest.StartFromFile(t, f, nil)
		asks := func(token string) int {
			req, err := http.NewRequest("GET", n.OpsURL+"/admin/v1/accounts", nil)
			must(t, "make a request", err)
			req.Header.Set("Authorization", "Bearer "+token)
			resp, err := n.Client.Do(req)
			must(t, "ask", err)
			resp.Body.Close()
			return resp.StatusCode
		}
		if asks("correct-horse") != http.StatusOK || asks("battery-staple") != http.StatusUnauthorized {
			t.Fatalf("at first: %d, and %d with another", asks("correct-horse"), asks("battery-staple"))
		}
		must(t, "write another", os.WriteFile(token, []byte("battery-staple\n"), 0o600))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.Applied) != 1 || strings.Contains(fmt.Sprint(r), "staple") {
			t.Errorf("reload: %+v", r)
		}
		if asks("correct-horse") != http.StatusUnauthorized || asks("battery-staple") != http.StatusOK {
			t.Errorf("after the change: %d with the old one, %d with the new one", asks("correct-horse"), asks("battery-staple"))
		}
		// An empty file is a mistake, not an open door and not a locked one.
		must(t, "empty the file", os.WriteFile(token, nil, 0o600))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected || !strings.Contains(r.Rejected[0].Message, "is empty; write the secret into it") {
			t.Errorf("reload of an empty file: %+v", r)
		}
		if got := asks("battery-staple"); got != http.StatusOK {
			t.Errorf("after a refused change: %d", got)
		}
		f.Write("")
		n.ReloadConfig()
		if got := asks("battery-staple"); got != http.StatusForbidden {
			t.Errorf("without a token there is no administration over TCP: %d", got)
		}
	})
}

// TestOperatorsOverTLS: the operators' listener gets a certificate and a token that may only
// read while it runs. By that a Prometheus reads the metrics, under whichever name.
func TestOperatorsOverTLS(t *testing.T) {
	simulate(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "")
		n := appliancetest.StartFromFile(t, f, nil)
		cert, key := selfSigned(t, time.Hour)
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte("reads\n"), 0o600))
		f.Write(fmt.Sprintf("http: {ops_tls_cert_file: %q, ops_tls_key_file: %q, metrics_token_file: %q}\n", cert, key, token))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.Applied) != 3 {
			t.Fatalf("reload: %+v", r)
		}
		client := newTLSClients(t, n, cert).fresh
		asks := func(path, host, token string) int {
			req, err := http.NewRequest(http.MethodGet, "https://"+n.OpsAddr().String()+path, nil)
			must(t, "make a request", err)
			req.Host = host
			if token != "" {
				req.Header.Set("Authorization", "Bearer "+token)
			}
			resp, err := client.Do(req)
			must(t, "ask over TLS", err)
			resp.Body.Close()
			return resp.StatusCode
		}
		for _, ask := range []struct {
			path, host, token string
			want              int
		}{{"/metrics", "forebay.monitoring.svc", "reads", 200}, {"/", "forebay.monitoring.svc", "reads", 200}, {"/status.json", "localhost", "", 200},
			{"/metrics", "forebay.monitoring.svc", "", 401}, {"/admin/v1/accounts", "localhost", "reads", 403}} {
			if got := asks(ask.path, ask.host, ask.token); got != ask.want {
				t.Errorf("%s at %s with the token %q: %d, want %d", ask.path, ask.host, ask.token, got, ask.want)
			}
		}
		resp, err := n.Client.Get(n.OpsURL + "/metrics")
		must(t, "ask without TLS", err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusBadRequest {
			t.Errorf("without TLS: %d", resp.StatusCode)
		}
	})
}

// lines is a log that can be read while it is written.
type lines struct {
	mu   sync.Mutex // guards text
	text bytes.Buffer
}

func (l *lines) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// requests are the lines of the access log.
func (l *lines) requests(t *testing.T) (list []map[string]any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(l.text.String()) {
		fields := map[string]any{}
		must(t, "read a line of the log", json.Unmarshal([]byte(line), &fields))
		if fields["msg"] == "request" {
			list = append(list, fields)
		}
	}
	return list
}

// TestAccessLog: nothing is logged until the access log is switched on, and then one line a
// request, with the client's address from a proxy that is trusted.
func TestAccessLog(t *testing.T) { simulate(t, testAccessLog) }

func testAccessLog(t *testing.T) {
	var log lines
	f := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) {
		o.DisableFileWatch, o.Logger = true, slog.New(slog.NewJSONHandler(&log, nil))
	})
	header := map[string]string{"Authorization": "Bearer " + n.APIKey, "Content-Type": "application/json", "X-Forwarded-For": "1.1.1.1, 198.51.100.7"}
	send := func() {
		t.Helper()
		req, err := http.NewRequest(http.MethodPost, n.URL+"/v1/messages", strings.NewReader(storeBody))
		must(t, "make a request", err)
		for name, value := range header {
			req.Header.Set(name, value)
		}
		resp, err := n.Client.Do(req)
		must(t, "send", err)
		resp.Body.Close()
		if resp.StatusCode/100 != 2 {
			t.Fatalf("send: %d", resp.StatusCode)
		}
	}
	send()
	f.Write("http: {access_log: true}\n")
	n.ReloadConfig()
	send()
	f.Write("http: {access_log: true, trusted_proxies: [127.0.0.0/8]}\n")
	n.ReloadConfig()
	send()
	header["Prefer"] = "wait=1" // by net/http
	send()
	f.Write("")
	n.ReloadConfig()
	send()
	got := log.requests(t)
	if len(got) != 3 {
		t.Fatalf("%d lines, want 3: %v", len(got), got)
	}
	for i, client := range []string{"127.0.0.1", "198.51.100.7", "198.51.100.7"} {
		if l := got[i]; l["client"] != client || l["method"] != "POST" || l["path"] != "/v1/messages" || l["account"] != "acme" || l["status"] == nil || l["request_id"] == nil || l["duration"] == nil {
			t.Errorf("line %d: %v, want the client %s", i+1, l, client)
		}
	}
}
