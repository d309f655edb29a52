//go:build bench

package benchmark

import (
	"bytes"
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"crypto/tls"
	"encoding/hex"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/jackc/pgx/v5/pgxpool"

	"forebay/appliance/test/appliancetest"
	"forebay/raftstate/peernet"
	"forebay/wal/message"
)

// baselineEnvVar makes the test binary run as a baseline: a minimal server to compare Forebay
// with. Its value is "KIND ADDRESS DATABASE_URL", where KIND is "bare" (stores nothing) or "insert"
// (one INSERT per request). KIND "bare-tls" is "bare" over TLS, and takes a directory from
// generateServerCert instead of DATABASE_URL. KIND "relay" takes a CA file; see newRelay.
const baselineEnvVar = "FOREBAY_TEST_BASELINE"

func runBaselineServer(serverSpec string) {
	kind, rest, _ := strings.Cut(serverSpec, " ")
	addr, url, _ := strings.Cut(rest, " ")
	if kind == "relay" {
		os.Setenv("SSL_CERT_FILE", url)
		panic(http.ListenAndServe(addr, newRelay()))
	}
	var insert func(context.Context, message.ID, *submission) error
	if kind == "insert" {
		pc, err := pgxpool.ParseConfig(url)
		if err != nil {
			panic(err)
		}
		pc.MaxConns = 32
		pool, err := pgxpool.NewWithConfig(context.Background(), pc)
		if err != nil {
			panic(err)
		}
		if _, err := pool.Exec(context.Background(),
			"CREATE TABLE IF NOT EXISTS baseline (id uuid PRIMARY KEY, channel text, priority text, body text, "+
				"client_ref text, accepted_at timestamptz)"); err != nil {
			panic(err)
		}
		insert = func(ctx context.Context, id message.ID, s *submission) error {
			_, err := pool.Exec(ctx, "INSERT INTO baseline VALUES ($1, $2, $3, $4, $5, now())", [16]byte(id), s.Channel,
				s.Priority, s.Body, s.ClientRef)
			return err
		}
	}
	var mu sync.Mutex
	counter := uint16(0)
	handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var s submission
		if err := json.UnmarshalRead(http.MaxBytesReader(w, r.Body, 256<<10), &s,
			json.RejectUnknownMembers(true)); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		now := time.Now().UTC()
		mu.Lock()
		counter++
		id := message.NewID(uint64(now.UnixMilli()), counter, 1, message.Normal, uint64(now.UnixNano()))
		mu.Unlock()
		if insert != nil {
			if err := insert(r.Context(), id, &s); err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
				return
			}
		}
		h := w.Header()
		h.Set("Content-Type", "application/json")
		h.Set("Location", "/v1/messages/"+id.String())
		w.WriteHeader(http.StatusAccepted)
		fmt.Fprintf(w, `{"id":%q,"status":"accepted","accepted_at":%q}`, id, now.Format(time.RFC3339Nano))
	})
	if kind == "bare-tls" {
		log.SetOutput(io.Discard) // waitForListener causes a handshake error
		certFile, keyFile := serverCertFiles(url)
		panic(http.ListenAndServeTLS(addr, certFile, keyFile, handler))
	}
	panic(http.ListenAndServe(addr, handler))
}

// newRelay returns the least that a webhook service can do: it responds with 202, signs the body
// and posts it once. It neither stores nor checks anything. The API key is the receiver's URL.
func newRelay() http.Handler {
	transport := &http.Transport{ForceAttemptHTTP2: true, MaxConnsPerHost: 1}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, readErr := io.ReadAll(r.Body)
		url := strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer ")
		webhook, err := http.NewRequest(http.MethodPost, url, bytes.NewReader(body))
		if err := cmp.Or(readErr, err); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		signature := hmac.New(sha256.New, []byte(url))
		signature.Write(body)
		webhook.Header.Set("Webhook-Signature", hex.EncodeToString(signature.Sum(nil)))
		w.WriteHeader(http.StatusAccepted)
		go func() { // ends with the process
			if response, err := transport.RoundTrip(webhook); err == nil {
				io.Copy(io.Discard, response.Body)
				response.Body.Close()
			}
		}()
	})
}

// generateServerCert returns a new directory with a certificate and its key.
func generateServerCert(b *testing.B) (dir string) {
	dir = b.TempDir()
	_, err := peernet.GenerateCertificates(dir, dir, []uint16{1})
	mustSucceed(b, err)
	return dir
}

func serverCertFiles(dir string) (certFile, keyFile string) {
	certFile, keyFile = peernet.NodeCertFileNames(1)
	return filepath.Join(dir, certFile), filepath.Join(dir, keyFile)
}

// enableTLS makes the public API of p use the certificate in certDir. p must not have started yet.
func enableTLS(p *appliancetest.Process, certDir string) {
	certFile, keyFile := serverCertFiles(certDir)
	p.SetEnv("FOREBAY_HTTP_TLS_CERT_FILE="+certFile, "FOREBAY_HTTP_TLS_KEY_FILE="+keyFile)
	p.URL = strings.Replace(p.URL, "http:", "https:", 1)
	p.Client.Transport.(*http.Transport).TLSClientConfig = &tls.Config{InsecureSkipVerify: true}
}

type submission struct {
	Channel   string         `json:"channel"`
	Body      string         `json:"body"`
	Priority  string         `json:"priority"`
	ClientRef string         `json:"client_ref"`
	To        string         `json:"to"`
	Type      string         `json:"type"`
	Payload   jsontext.Value `json:"payload"`
}

// startBaselineServer runs a baseline server in a separate process.
func startBaselineServer(b *testing.B, kind, url string) (baseURL string, pid int) {
	b.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	addr := l.Addr().String()
	l.Close()
	cmd := exec.Command(os.Args[0])
	cmd.Env = append(os.Environ(), baselineEnvVar+"="+kind+" "+addr+" "+url)
	cmd.Stderr = os.Stderr
	if err := cmd.Start(); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { cmd.Process.Kill(); cmd.Wait() })
	waitForListener(b, addr)
	if kind == "bare-tls" {
		return "https://" + addr, cmd.Process.Pid
	}
	return "http://" + addr, cmd.Process.Pid
}

func waitForListener(b *testing.B, address string) {
	b.Helper()
	appliancetest.Eventually(b, time.Minute, "a server is listening on "+address, func() bool {
		c, err := net.Dial("tcp", address)
		if err == nil {
			c.Close()
		}
		return err == nil
	})
}
