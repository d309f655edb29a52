//go:build system

package operations

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
)

// TestAccessLogOnTheFastPath repeats TestAccessLog on real sockets, because the event loop that
// serves the fast path works only with real sockets.
func TestAccessLogOnTheFastPath(t *testing.T) {
	t.Parallel()
	testAccessLog(t)
}

// TestRenewedCertificateTakesEffect checks that a node notices by itself that its certificate files
// have been replaced. TestReloadCertificate checks what clients see during the change.
func TestRenewedCertificateTakesEffect(t *testing.T) {
	t.Parallel()
	cert, key := writeSelfSignedCert(t, time.Hour)
	nextCert, nextKey := writeSelfSignedCert(t, time.Hour)
	file := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, file, nil)
	clients := newTLSClients(t, n, cert, nextCert)
	waitForCertificate := func(description string) {
		t.Helper()
		want := readCertificateDER(t, cert)
		appliancetest.Eventually(t, time.Minute, "the API presents "+description, func() bool {
			status, presentedCert, _ := clients.submit(clients.noKeepAliveClient)
			return status == http.StatusAccepted && bytes.Equal(presentedCert, want)
		})
	}
	file.Write(fmt.Sprintf("http: {tls_cert_file: %q, tls_key_file: %q}\n", cert, key))
	waitForCertificate("the first certificate")
	must(t, "replace the key", os.Rename(nextKey, key))
	must(t, "replace the certificate", os.Rename(nextCert, cert))
	waitForCertificate("the renewed certificate")
}
