//go:build system

package guarantees

import (
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/wal/badgerfile"
)

// Twelve accounts name files on an HTTPS server that sends most of the allowed size, and then
// stalls. Together, these are far larger than the disk and the node's memory.
func TestHostileFileServersExhaustNeitherDiskNorMemory(t *testing.T) {
	t.Parallel()
	const (
		mib              = 1 << 20
		accounts, emails = 12, 20
		memoryLimit      = 512 * mib
		minFreeBytes     = 256 * mib // the default of StartProcess
		// alertThreshold is the free space below which the pressure level is "elevated".
		alertThreshold = minFreeBytes * 10 / 7
	)

	var hostileResponses atomic.Int32
	healed, hostileFile := make(chan struct{}), make([]byte, 14*mib)
	heal := sync.OnceFunc(func() { close(healed) })
	files := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		select {
		case <-healed:
			fmt.Fprint(w, "an invoice")
			return
		default:
		}

		w.Write(hostileFile)
		hostileResponses.Add(1)
		select {
		case <-healed:
		case <-r.Context().Done():
		}
		panic(http.ErrAbortHandler)
	}))
	defer files.Close()
	defer heal()
	certFile := filepath.Join(t.TempDir(), "ca.pem")
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: files.Certificate().Raw})
	must(t, "write the certificate", os.WriteFile(certFile, certificate, 0o600))

	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	disk := appliancetest.NewDiskImage(t, 1024)
	p := appliancetest.StartProcess(t, filepath.Join(disk.Path, "data"), "SSL_CERT_FILE="+certFile,
		fmt.Sprint("FOREBAY_MEMORY_LIMIT=", memoryLimit), "FOREBAY_DELIVERY_MAX_DELAY=1s",
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_TLS=none",
		"FOREBAY_CHANNELS_EMAIL_FROM=shop@example.org", "FOREBAY_CHANNELS_EMAIL_HOST="+relay.Host(),
		fmt.Sprint("FOREBAY_CHANNELS_EMAIL_PORT=", relay.Port()))
	admin := p.Admin()
	defer admin.Close()
	var hostileAccounts []appliancetest.APITarget
	for i := range accounts {
		target := p.Target()
		target.APIKey = appliancetest.EnsureAccount(t, admin, fmt.Sprint("hostile", i), "test")
		hostileAccounts = append(hostileAccounts, target)
	}

	// The node measures the disk every second.
	disk.Fill(alertThreshold + 200*mib)
	time.Sleep(3 * time.Second)
	memory := p.WatchMemory()
	invoice := acceptance.EmailTo("ann@example.org")
	invoice["attachments"] = []any{map[string]any{"filename": "invoice.pdf", "url": files.URL}}
	for _, target := range hostileAccounts {
		for range emails {
			if target.TrySubmit(invoice) == "" {
				t.Fatal("an email was rejected")
			}
		}
	}

	appliancetest.Eventually(t, time.Minute, "more has been offered than the disk holds", func() bool {
		return hostileResponses.Load() >= 40 && strings.Contains(p.LogTail(), "low on space")
	})
	for range 30 {
		free, err := badgerfile.FreeBytes(disk.Path)
		must(t, "measure the free space", err)
		id := p.Target().TrySubmit(map[string]any{"channel": "archive", "priority": "low", "body": "b"})
		if id == "" || free < alertThreshold {
			t.Fatalf("got the message ID %q, with %d MiB free", id, free/mib)
		}
		time.Sleep(100 * time.Millisecond)
	}
	if peak := memory.StopAndGetPeak(); peak > memoryLimit {
		t.Errorf("the node used %d MiB", peak/mib)
	}

	heal()
	appliancetest.Eventually(t, 2*time.Minute, "all emails are sent", func() bool {
		return len(relay.AcceptedCounts()) == accounts*emails
	})
}
