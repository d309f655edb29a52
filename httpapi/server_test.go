package httpapi

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"math/big"
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// blockingWaitUntilStored returns a fake WaitUntilStored that closes entered and then blocks until
// release is closed or the context ends.
func blockingWaitUntilStored(entered, release chan struct{}) func(context.Context, message.ID) (message.State, error) {
	return func(ctx context.Context, _ message.ID) (message.State, error) {
		close(entered)
		select {
		case <-release:
			return message.State{Status: message.Stored}, nil
		case <-ctx.Done():
			return message.State{}, ctx.Err()
		}
	}
}

func TestTLSServesHTTP1AndShutsDownGracefully(t *testing.T) {
	runOnEventLoopAndNetHTTP(t, func(t *testing.T) {
		f, listener := newFixture(t), newTLSListener(t, sim.Listen(t))
		appendStarted, release := make(chan struct{}), make(chan struct{})
		f.wal.beforeAppend = func([]*message.Message) { close(appendStarted); <-release }
		server := f.Server()
		done := make(chan error, 1)
		go func() { done <- server.Serve(listener) }()
		defer server.Close()
		client := sim.Client(t)
		transport := client.Transport.(*http.Transport)
		transport.TLSClientConfig, transport.ForceAttemptHTTP2 = &tls.Config{InsecureSkipVerify: true}, true
		resp, err := client.Get("https://" + listener.Addr().String() + "/healthz")
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != 200 || resp.ProtoMajor != 1 {
			t.Errorf("got %s %s", resp.Proto, resp.Status)
		}

		// A request that is in flight during shutdown gets a response with Connection: close.
		stopped := make(chan error, 1)
		go func() {
			<-appendStarted
			stopped <- server.Shutdown(t.Context())
		}()
		go func() {
			if err := <-done; err != http.ErrServerClosed {
				t.Error(err)
			}
			close(release)
		}()
		r := newRequest("POST", "https://"+listener.Addr().String()+"/v1/messages", validMessage)
		r.RequestURI = ""
		if resp, err = client.Do(r); err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusAccepted || !resp.Close {
			t.Errorf("during shutdown: got %s, close %v; want 202 and Connection: close", resp.Status, resp.Close)
		}
		transport.CloseIdleConnections()
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
}

func selfSignedCertificate(t testing.TB) tls.Certificate {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	if err != nil {
		t.Fatal(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}
