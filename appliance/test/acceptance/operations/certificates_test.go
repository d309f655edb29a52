package operations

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
	"forebay/appliance/internal/reload"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

// tlsClients holds two HTTPS clients of the public API: noKeepAliveClient opens a new connection
// for each request, and keepAliveClient reuses its connection.
type tlsClients struct {
	url, apiKey                        string
	noKeepAliveClient, keepAliveClient *http.Client
}

func newTLSClients(t *testing.T, n *appliancetest.Node, certificates ...string) *tlsClients {
	t.Helper()
	trusted := x509.NewCertPool()
	for _, name := range certificates {
		text, err := os.ReadFile(name)
		must(t, "read a certificate", err)
		trusted.AppendCertsFromPEM(text)
	}
	newClient := func(disableKeepAlives bool) *http.Client {
		return &http.Client{
			Timeout: 20 * time.Second,
			Transport: &http.Transport{
				DialContext: sim.Dialer(t), DisableKeepAlives: disableKeepAlives,
				TLSClientConfig: &tls.Config{RootCAs: trusted, ServerName: "localhost"},
			},
		}
	}
	c := &tlsClients{"https://" + n.Addr().String(), n.APIKey, newClient(true), newClient(false)}
	t.Cleanup(c.keepAliveClient.CloseIdleConnections)
	return c
}

// submit sends a message and returns the response status and the server's certificate in DER form.
func (c *tlsClients) submit(client *http.Client) (status int, serverCert []byte, err error) {
	req, err := http.NewRequest("POST", c.url+"/v1/messages", strings.NewReader(`{"channel":"archive","body":"b"}`))
	if err != nil {
		return 0, nil, err
	}
	req.Header.Set("Authorization", "Bearer "+c.apiKey)
	req.Header.Set("Content-Type", "application/json")
	resp, err := client.Do(req)
	if err != nil {
		return 0, nil, err
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body) // Read the whole body, so that the connection can be reused.
	return resp.StatusCode, resp.TLS.PeerCertificates[0].Raw, err
}

func readCertificateDER(t *testing.T, name string) []byte {
	t.Helper()
	text, err := os.ReadFile(name)
	must(t, "read a certificate", err)
	block, _ := pem.Decode(text)
	return block.Bytes
}

// TestReloadCertificate switches the public API from plain HTTP to TLS, and then to a new
// certificate while clients are sending. Every request must be accepted, new connections must get
// the new certificate, and an existing connection must keep working.
//
// Finally, the test configures a private key that does not match the certificate. That reload must
// be rejected with an error that names the line in the configuration file, and the current
// certificate must stay in use.
func TestReloadCertificate(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		cert, key := writeSelfSignedCert(t, time.Hour)
		nextCert, nextKey := writeSelfSignedCert(t, time.Hour)
		firstCertDER, secondCertDER := readCertificateDER(t, cert), readCertificateDER(t, nextCert)
		f := appliancetest.NewConfigFile(t, "")
		n := appliancetest.StartFromFile(t, f, nil)
		c := newTLSClients(t, n, cert, nextCert)
		if _, _, err := c.submit(c.noKeepAliveClient); err == nil {
			t.Fatal("a TLS request succeeded before a certificate was configured")
		}
		text := fmt.Sprintf("http:\n  tls_cert_file: %q\n  tls_key_file: %q\n", cert, key)
		f.Write(text)
		n.ReloadConfig()
		if status, presentedCert, err := c.submit(c.noKeepAliveClient); status != http.StatusAccepted ||
			!bytes.Equal(presentedCert, firstCertDER) {
			t.Fatalf("the first request over TLS: %d %v, with the first certificate: %v",
				status, err, bytes.Equal(presentedCert, firstCertDER))
		}
		if status, _, err := c.submit(c.keepAliveClient); status != http.StatusAccepted {
			t.Fatalf("request on the keep-alive connection: %d %v", status, err)
		}

		ctx, stop := context.WithCancel(t.Context())
		var clients sync.WaitGroup
		var mu sync.Mutex // guards failed and requestsByCert
		var failed []string
		requestsByCert := map[string]int{} // number of requests, by the certificate that the server presented
		for range 4 {
			clients.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
					status, presentedCert, err := c.submit(c.noKeepAliveClient)
					mu.Lock()
					requestsByCert[string(presentedCert)]++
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
			return requestsByCert[string(certificate)]
		}
		appliancetest.Eventually(t, time.Minute, "requests have succeeded with the first certificate", func() bool {
			return count(firstCertDER) > 20
		})
		// Replace the key and then the certificate, as a renewal tool does.
		must(t, "replace the key", os.Rename(nextKey, key))
		must(t, "replace the certificate", os.Rename(nextCert, cert))
		n.ReloadConfig()
		appliancetest.Eventually(t, time.Minute, "requests have succeeded with the second certificate", func() bool {
			return count(secondCertDER) > 20
		})
		stop()
		clients.Wait()
		if len(failed) > 0 {
			t.Errorf("%d of %d requests failed, the first with %q",
				len(failed), count(firstCertDER)+count(secondCertDER), failed[0])
		}
		t.Logf("%d requests with the first certificate, %d with the second, %d failed",
			count(firstCertDER), count(secondCertDER), len(failed))
		if status, presentedCert, err := c.submit(c.keepAliveClient); status != http.StatusAccepted ||
			!bytes.Equal(presentedCert, firstCertDER) {
			t.Errorf("request on the keep-alive connection: %d %v, reconnected: %v",
				status, err, !bytes.Equal(presentedCert, firstCertDER))
		}

		_, mismatchedKey := writeSelfSignedCert(t, time.Hour)
		f.Write(strings.Replace(text, key, mismatchedKey, 1))
		r := n.ReloadConfig()
		if r.Outcome != reload.OutcomeRejected || len(r.RejectedChanges) != 1 ||
			r.RejectedChanges[0].Location != f.Path+":4" || r.RejectedChanges[0].Key != "http.tls_cert_file" ||
			!strings.Contains(r.RejectedChanges[0].Message, "private key does not match public key") {
			t.Errorf("reload with a mismatched key: got %+v, want it rejected", r)
		}
		if status, presentedCert, err := c.submit(c.noKeepAliveClient); status != http.StatusAccepted ||
			!bytes.Equal(presentedCert, secondCertDER) {
			t.Errorf("after the rejected reload: %d %v, with the second certificate: %v",
				status, err, bytes.Equal(presentedCert, secondCertDER))
		}
	})
}

// TestReloadAdminToken checks that the admin token changes when the token file changes, and that
// the old token is rejected afterward. An empty file leaves the token unchanged.
func TestReloadAdminToken(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte("correct-horse\n"), 0o600))
		f := appliancetest.NewConfigFile(t, fmt.Sprintf("http: {admin_token_file: %q}\n", token))
		n := appliancetest.StartFromFile(t, f, nil)
		statusOf := func(token string) int {
			req, err := http.NewRequest("GET", n.OpsURL+"/admin/v1/accounts", nil)
			must(t, "create a request", err)
			req.Header.Set("Authorization", "Bearer "+token)
			resp, err := n.Client.Do(req)
			must(t, "send the request", err)
			resp.Body.Close()
			return resp.StatusCode
		}
		if statusOf("correct-horse") != http.StatusOK || statusOf("battery-staple") != http.StatusUnauthorized {
			t.Fatalf("before the change: got %d with the right token and %d with a wrong one",
				statusOf("correct-horse"), statusOf("battery-staple"))
		}
		must(t, "write a new token", os.WriteFile(token, []byte("battery-staple\n"), 0o600))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.AppliedChanges) != 1 ||
			strings.Contains(fmt.Sprint(r), "staple") {
			t.Errorf("reload: %+v", r)
		}
		if statusOf("correct-horse") != http.StatusUnauthorized || statusOf("battery-staple") != http.StatusOK {
			t.Errorf("after the change: got %d with the old token and %d with the new one",
				statusOf("correct-horse"), statusOf("battery-staple"))
		}
		// An empty file is a mistake. It must neither disable authentication nor lock operators
		// out.
		must(t, "empty the file", os.WriteFile(token, nil, 0o600))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeRejected ||
			!strings.Contains(r.RejectedChanges[0].Message, "is empty; it must contain the secret") {
			t.Errorf("reload of an empty file: %+v", r)
		}
		if got := statusOf("battery-staple"); got != http.StatusOK {
			t.Errorf("after the rejected reload: got %d, want 200", got)
		}
		f.Write("")
		n.ReloadConfig()
		if got := statusOf("battery-staple"); got != http.StatusForbidden {
			t.Errorf("admin API over TCP without a configured token: got %d, want 403", got)
		}
	})
}

// TestOperationsPortOverTLS configures a TLS certificate and a metrics token for the operations
// listener of a running node. A client that presents the token, as Prometheus would, must be able
// to read the metrics. The host name that the client uses must not matter.
func TestOperationsPortOverTLS(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := appliancetest.NewConfigFile(t, "")
		n := appliancetest.StartFromFile(t, f, nil)
		cert, key := writeSelfSignedCert(t, time.Hour)
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte("reads\n"), 0o600))
		f.Write(fmt.Sprintf("http: {ops_tls_cert_file: %q, ops_tls_key_file: %q, metrics_token_file: %q}\n",
			cert, key, tokenFile))
		if r := n.ReloadConfig(); r.Outcome != reload.OutcomeApplied || len(r.AppliedChanges) != 3 {
			t.Fatalf("reload: %+v", r)
		}
		client := newTLSClients(t, n, cert).noKeepAliveClient
		statusOf := func(path, host, token string) int {
			req, err := http.NewRequest(http.MethodGet, "https://"+n.OpsAddr().String()+path, nil)
			must(t, "create a request", err)
			req.Host = host
			if token != "" {
				req.Header.Set("Authorization", "Bearer "+token)
			}
			resp, err := client.Do(req)
			must(t, "send the request over TLS", err)
			resp.Body.Close()
			return resp.StatusCode
		}
		for _, test := range []struct {
			path, host, token string
			want              int
		}{{"/metrics", "forebay.monitoring.svc", "reads", 200}, {"/", "forebay.monitoring.svc", "reads", 200},
			{"/status.json", "localhost", "", 401},
			{"/metrics", "forebay.monitoring.svc", "", 401}, {"/admin/v1/accounts", "localhost", "reads", 403}} {
			if got := statusOf(test.path, test.host, test.token); got != test.want {
				t.Errorf("%s at %s with the token %q: got %d, want %d", test.path, test.host,
					test.token, got, test.want)
			}
		}
		resp, err := n.Client.Get(n.OpsURL + "/metrics")
		must(t, "send the request without TLS", err)
		resp.Body.Close()
		if resp.StatusCode != http.StatusBadRequest {
			t.Errorf("without TLS: got %d, want 400", resp.StatusCode)
		}
	})
}

// jsonLogBuffer collects JSON log output. It can be read while it is being written.
type jsonLogBuffer struct {
	mu   sync.Mutex // guards text
	text bytes.Buffer
}

func (l *jsonLogBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// accessLogEntries returns the decoded access log lines.
func (l *jsonLogBuffer) accessLogEntries(t *testing.T) (entries []map[string]any) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(l.text.String()) {
		fields := map[string]any{}
		must(t, "decode a log line", json.Unmarshal([]byte(line), &fields))
		if fields["msg"] == "request" {
			entries = append(entries, fields)
		}
	}
	return entries
}

// TestAccessLog checks that each request is logged as one line, but only while the access log is
// enabled. The logged client address is taken from X-Forwarded-For only if the request comes from a
// trusted proxy.
func TestAccessLog(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, testAccessLog)
}

func testAccessLog(t *testing.T) {
	var log jsonLogBuffer
	f := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, f, func(o *appliance.Options) {
		o.DisableFileWatch, o.Logger = true, slog.New(slog.NewJSONHandler(&log, nil))
	})
	header := map[string]string{
		"Authorization": "Bearer " + n.APIKey, "Content-Type": "application/json",
		"X-Forwarded-For": "1.1.1.1, 198.51.100.7",
	}
	send := func() {
		t.Helper()
		req, err := http.NewRequest(http.MethodPost, n.URL+"/v1/messages",
			strings.NewReader(acceptance.ArchiveMessageJSON))
		must(t, "create a request", err)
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
	header["Prefer"] = "wait=1" // this header makes net/http serve the request instead of the fast path
	send()
	f.Write("")
	n.ReloadConfig()
	send()
	got := log.accessLogEntries(t)
	if len(got) != 3 {
		t.Fatalf("got %d access log lines, want 3: %v", len(got), got)
	}
	for i, client := range []string{"127.0.0.1", "198.51.100.7", "198.51.100.7"} {
		if l := got[i]; l["client"] != client || l["method"] != "POST" || l["path"] != "/v1/messages" ||
			l["account"] != "acme" || l["status"] == nil || l["request_id"] == nil || l["duration"] == nil {
			t.Errorf("line %d: got %v, want client %s", i+1, l, client)
		}
	}
}
