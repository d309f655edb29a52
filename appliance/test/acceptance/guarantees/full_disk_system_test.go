//go:build system

package guarantees

import (
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/internal/cluster"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/httpapi/admin"
)

// TestAcknowledgedMessagesSurvivePowerCut simulates a power failure on the disk of a running
// process. Every message that was acknowledged before the failure must be on the disk, and no
// message may be acknowledged after the failure.
func TestAcknowledgedMessagesSurvivePowerCut(t *testing.T) {
	t.Parallel()
	disk := appliancetest.NewDiskImage(t, 2048)
	dir := filepath.Join(disk.Path, "data")
	p := appliancetest.StartProcess(t, dir)
	ledger := appliancetest.NewSubmissionLedger()
	for round := range 2 {
		before := ledger.Count("202")
		acceptance.RunLoadDuring(ledger, p.Target(), 4, fmt.Sprintf("cut%d-", round), uint64(round), func() {
			appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool {
				return ledger.Count("202") > before+200*(round+1)
			})
			disk.CutPower()
			// A node whose WAL cannot sync must exit. Otherwise it would acknowledge messages that
			// are not durable.
			exited := make(chan error, 1)
			go func() { exited <- p.Wait() }()
			select {
			case err := <-exited:
				if err == nil {
					t.Error("forebay exited with code 0 after its disk had failed")
				}
			case <-time.After(time.Minute):
				t.Errorf("forebay is still running a minute after its disk failed\n%s", p.LogTail())
				p.Kill()
				<-exited
			}
		})
		disk.Remount()
		p.Start()
		if err := ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), ""); err != nil {
			t.Fatalf("after power cut %d: %v\n%s", round, err, p.LogTail())
		}
		ledger.RetryUnknownOutcomes(p.Target())
	}
	appliancetest.WaitUntilDrained(t, p.Admin())
	acceptance.RunVerifyCommand(t, p)
	stopGracefully(t, p)
	must(t, "compare the store with what was sent", ledger.CheckRows(appliancetest.ReadEmbeddedStoreRows(t, dir)))
	t.Log(ledger.Summary())
}

// TestNodeSurvivesFullDiskWithoutLoss fills the disk under load. The node rejects messages with 503
// storage_full, raises alerts, keeps running, and accepts messages again by itself when there is
// space. It also starts on a full disk, both after a kill and after a graceful stop. No accepted
// message is lost.
func TestNodeSurvivesFullDiskWithoutLoss(t *testing.T) {
	t.Parallel()
	disk := appliancetest.NewDiskImage(t, 2048)
	dir := filepath.Join(disk.Path, "data")
	p := appliancetest.StartProcess(t, dir, "FOREBAY_BUFFER_MAX_DISK_BYTES=512MiB", "FOREBAY_BUFFER_CAPACITY=200")
	c := p.Admin()
	defer c.Close()
	ledger := appliancetest.NewSubmissionLedger()
	isUnreadyForDisk := func() bool {
		var r admin.Readiness
		status, err := p.Target().Get("/readyz", &r)
		return err == nil && status == http.StatusServiceUnavailable && r.Status == admin.StatusUnready &&
			r.Checks["disk"].Status == "failed"
	}
	submitIsAccepted := func(ref string) func() bool {
		n := 0
		return func() bool {
			n++
			return ledger.Submit(p.Target(),
				appliancetest.Submission{ClientRef: fmt.Sprint(ref, n), Body: "b"}).StatusCode == http.StatusAccepted
		}
	}
	acceptance.RunLoadDuring(ledger, p.Target(), 8, "full-", 1, func() {
		appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool {
			return ledger.Count("202") > 300
		})
		appliancetest.Eventually(t, time.Minute, "messages are rejected with 503 storage_full", func() bool {
			// Refill the disk on every poll, like a runaway process that takes all space that
			// becomes free.
			disk.Fill(0)
			return ledger.Count("503 storage_full") > 100
		})
		appliancetest.Eventually(t, time.Minute, "/readyz is unready for the disk", isUnreadyForDisk)
		must(t, "look up on the full disk", ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), ""))
		for _, name := range []string{"disk", "error_rate"} {
			appliancetest.Eventually(t, time.Minute, name+" fires", func() bool {
				return acceptance.IsAlertFiring(c, name)
			})
		}
		disk.RemoveFillerFile()
		acceptedBefore := ledger.Count("202")
		appliancetest.Eventually(t, time.Minute, "messages are accepted again", func() bool {
			return ledger.Count("202") > acceptedBefore+300
		})
		for _, name := range []string{"disk", "error_rate"} {
			appliancetest.Eventually(t, 2*time.Minute, name+" resolves", func() bool {
				return !acceptance.IsAlertFiring(c, name)
			})
		}
	})
	// "503 overloaded" is expected too, because the node starts rejecting non-critical messages
	// shortly before the disk is full.
	must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202", "503 storage_full", "503 overloaded"))
	appliancetest.WaitUntilDrained(t, p.Admin())

	defer func() {
		if t.Failed() {
			t.Logf("end of the log:\n%s", p.LogTail())
		}
	}()
	for _, shutdownMethod := range []struct {
		name string
		run  func()
	}{{"kill", p.Kill}, {"stop", func() { stopGracefully(t, p) }}} {
		shutdownMethod.run()
		rejectedBefore := ledger.Count("503 storage_full")
		disk.Fill(0)
		p.Spawn()
		// The WAL reserves disk space so that the node can start on a full disk. The node must
		// reject new messages rather than use the reserved space for them.
		submit, wasRejected := submitIsAccepted("on-full-"+shutdownMethod.name), func() bool {
			return ledger.Count("503 storage_full") > rejectedBefore
		}
		appliancetest.Eventually(t, time.Minute, "messages are rejected with 503 storage_full after the "+
			shutdownMethod.name, func() bool { submit(); return wasRejected() })
		appliancetest.Eventually(t, time.Minute, "/readyz is unready for the disk after the "+shutdownMethod.name,
			isUnreadyForDisk)
		disk.RemoveFillerFile()
		appliancetest.Eventually(t, time.Minute, "messages are accepted again after the "+shutdownMethod.name,
			submitIsAccepted("again-"+shutdownMethod.name))
	}
	must(t, "look up all messages", ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), ""))
	appliancetest.WaitUntilDrained(t, p.Admin())
	acceptance.RunVerifyCommand(t, p)
	stopGracefully(t, p)
	must(t, "compare the store with what was sent", ledger.CheckRows(appliancetest.ReadEmbeddedStoreRows(t, dir)))
	t.Log(ledger.Summary())
}

// TestNodeRespondsWhileDiskHangs stalls the disk. Every request must still get a response,
// including submissions with an Idempotency-Key and message lookups. When the disk recovers, the
// node must accept messages again without a restart. It must also be possible to stop the node
// while its disk hangs.
func TestNodeRespondsWhileDiskHangs(t *testing.T) {
	t.Parallel()
	const clientCount = 30 // Use more clients than the node has goroutines for appending to the WAL.
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_HTTP_SHUTDOWN_TIMEOUT=1s")
	request := func(method, path, key string) int {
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
	var requestGroup sync.WaitGroup
	stallDisk := func() *appliancetest.DiskStall {
		stalledDisk := p.StallDisk(5 * time.Minute)
		requestGroup.Go(func() { request("POST", "/v1/messages", "") })
		appliancetest.Eventually(t, time.Minute, "a sync is stalled", func() bool {
			return stalledDisk.StalledSyncs() > 0
		})
		return stalledDisk
	}
	defer func() {
		if t.Failed() {
			t.Logf("end of the log:\n%s", p.LogTail())
		}
	}()
	if status := request("POST", "/v1/messages", ""); status != http.StatusAccepted {
		t.Fatalf("before the stall: got %d, want 202", status)
	}

	stalledDisk := stallDisk()
	c := p.Admin()
	defer c.Close()
	requestGroup.Go(func() { // Creating an account also hangs, because it writes to the Raft log.
		_, err := c.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: "late", Plan: "test"})
		t.Logf("create an account while the disk hangs: %v", err)
	})
	for i := range clientCount {
		requestGroup.Go(func() {
			if status := request("POST", "/v1/messages",
				fmt.Sprint("key-", i)); status != http.StatusServiceUnavailable {
				t.Errorf("submit with an idempotency key while the disk hangs: got %d, want 503", status)
			}
		})
		requestGroup.Go(func() {
			if request("GET", "/v1/messages/019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f", "") == 0 {
				t.Error("a lookup got no response while the disk hangs")
			}
		})
	}
	requestGroup.Wait()
	if status := request("POST", "/v1/messages", ""); status != http.StatusServiceUnavailable {
		t.Errorf("submit after the first requests have timed out: got %d, want 503", status)
	}
	stalledDisk.End()
	appliancetest.Eventually(t, time.Minute, "messages are accepted again", func() bool {
		return request("POST", "/v1/messages", "") == http.StatusAccepted
	})
	appliancetest.Eventually(t, time.Minute, "the account exists or can be created now", func() bool {
		_, err := c.CreateAccount(t.Context(), cluster.CreateAccountRequest{ID: "late", Plan: "test"})
		return err == nil || strings.Contains(err.Error(), "exists")
	})

	stalledDisk = stallDisk()
	p.Signal(syscall.SIGTERM)
	appliancetest.Eventually(t, time.Minute, "the process exits", p.IsExiting)
	stalledDisk.End()
	requestGroup.Wait()
	if err := p.Wait(); err == nil {
		t.Error("the stop succeeded though the disk hangs")
	}
}
