package outbound

import (
	"crypto/tls"
	"encoding/pem"
	"io"
	"log"
	"net/http/httptest"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// TestRootCAsAreReloadedWithoutRestart checks that a CA added to the system's trust store takes
// effect without a restart. The previous CAs must stay trusted while the trust store's file is
// being replaced.
func TestRootCAsAreReloadedWithoutRestart(t *testing.T) {
	server := httptest.NewUnstartedServer(nil)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	dir := t.TempDir()
	bundle := filepath.Join(dir, "bundle.pem")
	t.Setenv("SSL_CERT_FILE", bundle)
	t.Setenv("SSL_CERT_DIR", filepath.Join(dir, "none"))
	var cache rootCACache
	now := time.Now()
	isTrusted := func() bool {
		conn, err := tls.Dial("tcp", server.Listener.Addr().String(), &tls.Config{RootCAs: cache.currentPool(now)})
		if err == nil {
			_ = conn.Close()
		}
		return err == nil
	}
	if isTrusted() {
		t.Fatal("the CA is trusted before it is in the system's trust store")
	}
	pemData := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	if err := os.WriteFile(bundle, pemData, 0o600); err != nil {
		t.Fatal(err)
	}
	now = now.Add(rootCARefreshInterval + 1)
	if !isTrusted() {
		t.Error("the new CA is not trusted")
	}
	if err := os.Remove(bundle); err != nil {
		t.Fatal(err)
	}
	now = now.Add(rootCARefreshInterval + 1)
	if !isTrusted() {
		t.Error("the previous CA is not trusted while its file is missing")
	}
}
