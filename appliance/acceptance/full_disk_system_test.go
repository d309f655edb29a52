//go:build system

package acceptance

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/httpapi/admin"
)

// TestPowerCut takes the power of the disk away from a running process. What it
// had acknowledged by then is on the disk, and it acknowledges nothing after.
func TestPowerCut(t *testing.T) {
	t.Parallel()
	disk := appliancetest.NewDisk(t, 2048)
	dir := filepath.Join(disk.Path, "data")
	p := appliancetest.StartProcess(t, dir)
	ledger := appliancetest.NewLedger()
	for round := range 2 {
		before := ledger.Count("202")
		loadWhile(ledger, p.Target(), 4, fmt.Sprintf("cut%d-", round), uint64(round), func() {
			appliancetest.Eventually(t, time.Minute, "messages are taken", func() bool { return ledger.Count("202") > before+200*(round+1) })
			disk.CutPower()
			// A log that can't sync must end its process; one that goes on would
			// acknowledge what is not there.
			ended := make(chan error, 1)
			go func() { ended <- p.Wait() }()
			select {
			case err := <-ended:
				if err == nil {
					t.Error("forebay ended with 0 after its disk had failed")
				}
			case <-time.After(time.Minute):
				t.Errorf("forebay runs a minute after its disk has failed\n%s", p.LogTail())
				p.Kill()
				<-ended
			}
		})
		disk.Remount()
		p.Start()
		if err := ledger.CheckLookups(p.Target(), ledger.Acked(), ""); err != nil {
			t.Fatalf("after cut %d: %v\n%s", round, err, p.LogTail())
		}
		ledger.RetryUnresolved(p.Target())
	}
	appliancetest.WaitUntilDrained(t, p.Admin())
	commandAudit(t, p)
	stopGracefully(t, p)
	must(t, "compare the store with what was sent", ledger.Compare(appliancetest.EmbeddedRows(t, dir)))
	t.Log(ledger.Summary())
}

// TestFullDisk fills the disk under load: the appliance refuses with 503
// storage_full, raises alerts, lives on, and accepts again by itself when there is
// space. It starts on a full disk, too, after a kill and after a stop. Nothing that it accepted is lost.
func TestFullDisk(t *testing.T) {
	t.Parallel()
	disk, r := appliancetest.NewDisk(t, 2048), newReceiver(t)
	dir := filepath.Join(disk.Path, "data")
	p := appliancetest.StartProcess(t, dir, "FOREBAY_BUFFER_MAX_DISK_BYTES=512MiB", "FOREBAY_BUFFER_CAPACITY=200", "FOREBAY_ALERTS_WEBHOOK_URL="+r.URL)
	c := p.Admin()
	defer c.Close()
	ledger := appliancetest.NewLedger()
	unready := func() bool {
		var r admin.Readiness
		status, err := p.Target().Get("/readyz", &r)
		return err == nil && status == http.StatusServiceUnavailable && r.Status == admin.StatusUnready && r.Checks["disk"].Status == "failed"
	}
	accepts := func(ref string) func() bool {
		n := 0
		return func() bool {
			n++
			return ledger.Submit(p.Target(), appliancetest.Submission{ClientRef: fmt.Sprint(ref, n), Body: "b"}).StatusCode == http.StatusAccepted
		}
	}
	loadWhile(ledger, p.Target(), 8, "full-", 1, func() {
		appliancetest.Eventually(t, time.Minute, "messages are taken", func() bool { return ledger.Count("202") > 300 })
		appliancetest.Eventually(t, time.Minute, "refused with 503 storage_full", func() bool {
			disk.Fill(0) // again and again: whoever fills a disk takes every block that is freed
			return ledger.Count("503 storage_full") > 100
		})
		appliancetest.Eventually(t, time.Minute, "/readyz is unready for the disk", unready)
		must(t, "look up on the full disk", ledger.CheckLookups(p.Target(), ledger.Acked(), ""))
		alertComes(t, c, r, "disk")
		alertComes(t, c, r, "error_rate")
		disk.Unfill()
		before := ledger.Count("202")
		appliancetest.Eventually(t, time.Minute, "accepted again", func() bool { return ledger.Count("202") > before+300 })
		alertGoes(t, c, r, "error_rate")
		alertGoes(t, c, r, "disk")
	})
	// Before the disk is full, what is not critical is shed.
	must(t, "the answers", checkOutcomes(ledger, "202", "503 storage_full", "503 overloaded"))
	appliancetest.WaitUntilDrained(t, p.Admin())

	defer func() {
		if t.Failed() {
			t.Logf("end of the log:\n%s", p.LogTail())
		}
	}()
	for _, end := range []struct {
		name string
		end  func()
	}{{"kill", p.Kill}, {"stop", func() { stopGracefully(t, p) }}} {
		end.end()
		refused := ledger.Count("503 storage_full")
		disk.Fill(0)
		p.Spawn()
		// What the log kept for the start is not for taking.
		accepted, onFull := accepts("on-full-"+end.name), func() bool { return ledger.Count("503 storage_full") > refused }
		appliancetest.Eventually(t, time.Minute, "refused with 503 storage_full after the "+end.name, func() bool { accepted(); return onFull() })
		appliancetest.Eventually(t, time.Minute, "/readyz is unready for the disk after the "+end.name, unready)
		disk.Unfill()
		appliancetest.Eventually(t, time.Minute, "accepted again after the "+end.name, accepts("again-"+end.name))
	}
	must(t, "look up all", ledger.CheckLookups(p.Target(), ledger.Acked(), ""))
	appliancetest.WaitUntilDrained(t, p.Admin())
	commandAudit(t, p)
	stopGracefully(t, p)
	must(t, "compare the store with what was sent", ledger.Compare(appliancetest.EmbeddedRows(t, dir)))
	t.Log(ledger.Summary())
}

// TestHungDisk: the disk stops answering. Clients are told so, those with an
// Idempotency-Key and those who ask for a message, too. When it answers again messages
// are taken by the same process; and one whose disk hangs can be stopped.
func TestHungDisk(t *testing.T) {
	t.Parallel()
	const clients = 30 // more than there are goroutines that append
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_HTTP_SHUTDOWN_TIMEOUT=1s")
	ask := func(method, path, key string) int {
		req, err := http.NewRequest(method, p.URL+path, strings.NewReader(`{"channel":"archive","body":"x"}`))
		if err != nil {
			t.Error(err)
			return 0
		}
		req.Header = http.Header{"Authorization": {"Bearer " + p.APIKey}, "Content-Type": {"application/json"}}
		if key != "" {
			req.Header.Set("Idempotency-Key", key)
		}
		resp, err := (&http.Client{Timeout: 30 * time.Second, Transport: p.Client.Transport}).Do(req)
		if err != nil {
			t.Logf("%s %s with key %q: %v", method, path, key, err)
			return 0
		}
		defer resp.Body.Close()
		return resp.StatusCode
	}
	var all sync.WaitGroup
	stall := func() *appliancetest.DiskStall {
		disk := p.StallDisk(5 * time.Minute)
		all.Go(func() { ask("POST", "/v1/messages", "") })
		appliancetest.Eventually(t, time.Minute, "a sync is held up", func() bool { return disk.StalledSyncs() > 0 })
		return disk
	}
	defer func() {
		if t.Failed() {
			t.Logf("end of the log:\n%s", p.LogTail())
		}
	}()
	if status := ask("POST", "/v1/messages", ""); status != http.StatusAccepted {
		t.Fatalf("before: %d", status)
	}

	disk := stall()
	c := p.Admin()
	defer c.Close()
	all.Go(func() { // hangs, too, but in the log of the group
		_, err := c.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: "late", Plan: "test"})
		t.Logf("an account that is made as the disk hangs: %v", err)
	})
	for i := range clients {
		all.Go(func() {
			if status := ask("POST", "/v1/messages", fmt.Sprint("key-", i)); status != http.StatusServiceUnavailable {
				t.Errorf("with a key, as the disk hangs: %d, want 503", status)
			}
		})
		all.Go(func() {
			if ask("GET", "/v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f", "") == 0 {
				t.Error("who asks for a message as the disk hangs gets no answer")
			}
		})
	}
	all.Wait()
	if status := ask("POST", "/v1/messages", ""); status != http.StatusServiceUnavailable {
		t.Errorf("afterwards: %d, want 503", status)
	}
	disk.End()
	appliancetest.Eventually(t, time.Minute, "messages are taken again", func() bool {
		return ask("POST", "/v1/messages", "") == http.StatusAccepted
	})
	appliancetest.Eventually(t, time.Minute, "the account is there, or can be made now", func() bool {
		_, err := c.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: "late", Plan: "test"})
		return err == nil || strings.Contains(err.Error(), "exists")
	})

	disk = stall()
	p.Signal(syscall.SIGTERM)
	appliancetest.Eventually(t, time.Minute, "the process ends", p.IsExiting)
	disk.End()
	all.Wait()
	if err := p.Wait(); err == nil {
		t.Error("the stop succeeded though the disk hangs")
	}
}
