//go:build bench

package benchmark

import (
	"crypto/tls"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/loadtest"
)

const manyConnections = 10_000

// BenchmarkManyConnections measures criterion 1.3 of packaging/doc/criteria.md: the p99 latency
// when each of 10,000 open connections sends one message a second. The node drains into its
// embedded store meanwhile. Latency counts from the time at which a message was due, so it includes
// any delay in the load generator. The baseline is the bare handler under the same load.
func BenchmarkManyConnections(b *testing.B) {
	certDir := generateServerCert(b)
	for _, c := range []struct {
		name      string
		useTLS    bool
		burstSize uint64
	}{
		{"plain/spread", false, 1},
		{"plain/simultaneous", false, manyConnections},
		{"TLS/spread", true, 1},
		{"TLS/simultaneous", true, manyConnections},
	} {
		b.Run(c.name, func(b *testing.B) {
			var p99, bareP99 []float64
			for range measurementRounds {
				kind, p := "bare", appliancetest.NewProcess(b, filepath.Join(b.TempDir(), "data"))
				if c.useTLS {
					kind = "bare-tls"
					enableTLS(p, certDir)
				}
				url, pid := startBaselineServer(b, kind, certDir)
				bareP99 = append(bareP99, measureManyConnections(b, url, "none", c.burstSize))
				mustSucceed(b, syscall.Kill(pid, syscall.SIGKILL))

				p.StartWithAccount()
				p99 = append(p99, measureManyConnections(b, p.URL, p.APIKey, c.burstSize))
				p.Kill()
			}
			b.Logf("p99 in ms: %.0f; bare handler: %.0f", p99, bareP99)
			addResultRow("10,000 connections, one message a second each, "+c.name+": p99",
				fmt.Sprintf("%.0f ms (bare handler: %.0f ms)", median(p99), median(bareP99)),
				"< 500 ms")
			b.ReportMetric(median(p99), "ms-p99")
			b.ReportMetric(median(p99)/median(bareP99), "ratio")
		})
	}
}

// enableTLS makes the public API of p use the certificate in certDir. p must not have started yet.
func enableTLS(p *appliancetest.Process, certDir string) {
	certFile, keyFile := serverCertFiles(certDir)
	p.SetEnv("FOREBAY_HTTP_TLS_CERT_FILE="+certFile, "FOREBAY_HTTP_TLS_KEY_FILE="+keyFile)
	p.URL = strings.Replace(p.URL, "http:", "https:", 1)
	p.Client.Transport.(*http.Transport).TLSClientConfig = &tls.Config{InsecureSkipVerify: true}
}

// measureManyConnections returns the p99 latency in milliseconds. Every message must be accepted.
func measureManyConnections(b *testing.B, url, apiKey string, burstSize uint64) float64 {
	b.Helper()
	const messageCount = 5 * manyConnections
	r := runLoad(b, loadtest.Config{
		URL: url, TLS: &tls.Config{InsecureSkipVerify: true}, APIKeys: []string{apiKey},
		Connections: manyConnections, MessagesPerSecond: manyConnections, BurstSize: burstSize,
		MessageCount: messageCount, Timeout: 30 * time.Second,
	})
	requireAllConnections(b, r)
	if r.OK != messageCount {
		b.Errorf("%d of %d messages were accepted: %v", r.OK, messageCount, r.RejectionsByCode)
	}
	return r.Latency.P99
}
