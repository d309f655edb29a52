//go:build system

package acceptance

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

// TestAccessLogOnTheFastPath is TestAccessLog on real sockets, which the event loop needs.
func TestAccessLogOnTheFastPath(t *testing.T) {
	t.Parallel()
	testAccessLog(t)
}

// TestRenewedCertificateTakesEffect: a node notices by itself that the files of its certificate
// have been replaced. TestReloadCertificate checks what clients see during the change.
func TestRenewedCertificateTakesEffect(t *testing.T) {
	t.Parallel()
	cert, key := selfSigned(t, time.Hour)
	nextCert, nextKey := selfSigned(t, time.Hour)
	file := appliancetest.NewConfigFile(t, "")
	n := appliancetest.StartFromFile(t, file, nil)
	clients := newTLSClients(t, n, cert, nextCert)
	awaitCertificate := func(what string) {
		t.Helper()
		want := derOf(t, cert)
		appliancetest.Eventually(t, time.Minute, "the API presents "+what, func() bool {
			status, shown, _ := clients.submit(clients.fresh)
			return status == http.StatusAccepted && bytes.Equal(shown, want)
		})
	}
	file.Write(fmt.Sprintf("http: {tls_cert_file: %q, tls_key_file: %q}\n", cert, key))
	awaitCertificate("the first certificate")
	must(t, "replace the key", os.Rename(nextKey, key))
	must(t, "replace the certificate", os.Rename(nextCert, cert))
	awaitCertificate("the renewed certificate")
}
