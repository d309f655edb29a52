//go:build bench

package benchmark

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"math"
	"math/rand/v2"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/emersion/go-smtp"
)

// This file has the servers that BenchmarkArrival and BenchmarkSurge deliver to. They listen on
// loopback addresses, and behave as if they were far away.

// responseTime is a log-normal distribution. The zero value is an instant response.
type responseTime struct {
	median time.Duration
	sigma  float64 // the standard deviation of the logarithm; at 0.7, p99 is five times the median
}

func (t responseTime) draw() time.Duration {
	return time.Duration(float64(t.median) * math.Exp(t.sigma*rand.NormFloat64()))
}

// certificateAuthority issues the certificates of remote hosts.
type certificateAuthority struct {
	file string // the PEM certificate, for SSL_CERT_FILE
	cert *x509.Certificate
	key  *ecdsa.PrivateKey // also the key of every host
	// lastHost is the address of the latest host. Linux routes all of 127.0.0.0/8 to loopback.
	lastHost netip.Addr
}

func newCertificateAuthority(b *testing.B) *certificateAuthority {
	key, err := ecdsa.GenerateKey(elliptic.P256(), cryptorand.Reader)
	mustSucceed(b, err)
	ca := &certificateAuthority{file: filepath.Join(b.TempDir(), "ca.pem"), key: key,
		lastHost: netip.MustParseAddr("127.1.0.0"),
		cert: &x509.Certificate{Subject: pkix.Name{CommonName: "benchmark"}, IsCA: true,
			BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}}
	block := pem.Block{Type: "CERTIFICATE", Bytes: ca.sign(b, ca.cert)}
	mustSucceed(b, os.WriteFile(ca.file, pem.EncodeToMemory(&block), 0o600))
	return ca
}

func (ca *certificateAuthority) sign(b *testing.B, cert *x509.Certificate) (der []byte) {
	cert.NotAfter = time.Now().Add(24 * time.Hour)
	der, err := x509.CreateCertificate(cryptorand.Reader, cert, ca.cert, ca.key.Public(), ca.key)
	mustSucceed(b, err)
	return der
}

// newHost returns a loopback address that no other host has, and a certificate for it.
func (ca *certificateAuthority) newHost(b *testing.B) (netip.Addr, tls.Certificate) {
	ca.lastHost = ca.lastHost.Next()
	der := ca.sign(b, &x509.Certificate{IPAddresses: []net.IP{ca.lastHost.AsSlice()}})
	return ca.lastHost, tls.Certificate{Certificate: [][]byte{der}, PrivateKey: ca.key}
}

// remoteService is a group of webhook receivers or providers that all behave alike.
type remoteService struct {
	roundTrip    time.Duration
	responseTime responseTime
	onArrival    func(body []byte)
	connections  atomic.Int64 // opened so far
	// onAccepted gets the body of an HTTP request, and the message ID in its response. It may be nil.
	onAccepted func(body []byte, id string)
	// isUnauthorized selects the HTTP requests that get 401. It may be nil.
	isUnauthorized func(*http.Request) bool
	errorRate      float64 // the fraction of HTTP requests that get 500, chosen at random
	file           []byte  // if not nil, the response to every HTTP request
}

// respondLater reports the arrival of body, and then waits for the response time or until ctx is
// canceled. It returns the content of body.
func (s *remoteService) respondLater(ctx context.Context, body io.Reader) ([]byte, error) {
	text, err := io.ReadAll(body)
	if err != nil {
		return nil, err
	}
	s.onArrival(text)
	select {
	case <-time.After(s.responseTime.draw()):
	case <-ctx.Done():
	}
	return text, nil
}

// ServeHTTP accepts any authorized message, except for s.errorRate. WhatsApp's response also
// satisfies other channels.
func (s *remoteService) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if s.isUnauthorized != nil && s.isUnauthorized(r) {
		time.Sleep(s.roundTrip)
		w.WriteHeader(http.StatusUnauthorized)
	} else if rand.Float64() < s.errorRate {
		w.WriteHeader(http.StatusInternalServerError)
	} else if s.file != nil {
		time.Sleep(s.responseTime.draw())
		w.Write(s.file)
	} else if body, err := s.respondLater(r.Context(), r.Body); err == nil {
		id := fmt.Sprintf("wamid.%016x", rand.Uint64())
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprintf(w, `{"messages":[{"id":%q}]}`, id)
		if s.onAccepted != nil {
			s.onAccepted(body, id)
		}
	}
}

// startHTTPSHost starts a host that offers HTTP/1.1 and HTTP/2, and returns its URL. The response
// time stands for the whole exchange, so s.roundTrip delays only new connections.
func (s *remoteService) startHTTPSHost(b *testing.B, ca *certificateAuthority) (url string) {
	address, cert := ca.newHost(b)
	l, err := net.Listen("tcp", netip.AddrPortFrom(address, 0).String())
	mustSucceed(b, err)
	delayHandshake := func(*tls.ClientHelloInfo) (*tls.Config, error) {
		s.connections.Add(1)
		time.Sleep(2 * s.roundTrip) // one for TCP, and one for TLS 1.3
		return nil, nil
	}
	server := &http.Server{Handler: s, ErrorLog: log.New(io.Discard, "", 0), TLSConfig: &tls.Config{
		Certificates: []tls.Certificate{cert}, GetConfigForClient: delayHandshake}}
	var serving sync.WaitGroup
	serving.Go(func() { server.ServeTLS(l, "", "") })
	b.Cleanup(func() { server.Close(); serving.Wait() })
	return "https://" + l.Addr().String()
}

// startSMTPRelay starts a relay on 127.0.0.1 and returns its port. Every reply takes s.roundTrip,
// and the reply to the end of an email also takes the response time.
func (s *remoteService) startSMTPRelay(b *testing.B) (port uint16) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	mustSucceed(b, err)
	server := smtp.NewServer(smtp.BackendFunc(func(*smtp.Conn) (smtp.Session, error) {
		s.connections.Add(1)
		return relaySession{b.Context(), s}, nil
	}))
	server.Domain, server.ErrorLog = "relay.test", log.New(io.Discard, "", 0)
	var serving sync.WaitGroup
	serving.Go(func() { server.Serve(l) })
	b.Cleanup(func() { server.Close(); l.Close(); serving.Wait() })
	return netip.MustParseAddrPort(startDelayingProxy(b, l.Addr().String(), s.roundTrip/2)).Port()
}

type relaySession struct {
	ctx     context.Context
	service *remoteService
}

func (s relaySession) Data(r io.Reader) error {
	_, err := s.service.respondLater(s.ctx, r)
	return err
}

func (relaySession) Mail(string, *smtp.MailOptions) error { return nil }
func (relaySession) Rcpt(string, *smtp.RcptOptions) error { return nil }
func (relaySession) Reset()                               {}
func (relaySession) Logout() error                        { return nil }
