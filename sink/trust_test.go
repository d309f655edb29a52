package sink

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

// TestRenewedAuthority: an authority that the system has begun to trust counts without a restart. While its file is being
// replaced, the former ones do.
func TestRenewedAuthority(t *testing.T) {
	server := httptest.NewUnstartedServer(nil)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	dir := t.TempDir()
	bundle := filepath.Join(dir, "bundle.pem")
	t.Setenv("SSL_CERT_FILE", bundle)
	t.Setenv("SSL_CERT_DIR", filepath.Join(dir, "none"))
	var r rootCACache
	now := time.Now()
	trusted := func() bool {
		conn, err := tls.Dial("tcp", server.Listener.Addr().String(), &tls.Config{RootCAs: r.currentPool(now)})
		if err == nil {
			_ = conn.Close()
		}
		return err == nil
	}
	if trusted() {
		t.Fatal("trusted before the system does")
	}
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	if err := os.WriteFile(bundle, text, 0o600); err != nil {
		t.Fatal(err)
	}
	now = now.Add(rootCARefreshInterval + 1)
	if !trusted() {
		t.Error("the new authority is not trusted")
	}
	if err := os.Remove(bundle); err != nil {
		t.Fatal(err)
	}
	now = now.Add(rootCARefreshInterval + 1)
	if !trusted() {
		t.Error("the former authority is not trusted while there is no file")
	}
}
