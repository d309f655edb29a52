//go:build system

package guarantees

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/proxytest"
)

// On SIGTERM under load, the process exits with status 0 and loses no message. A second SIGTERM
// makes it exit immediately, also without loss.
func TestSIGTERMLosesNothing(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir)
	ledger := appliancetest.NewSubmissionLedger()
	awaitMoreAccepted := func() {
		acceptedBefore := ledger.Count("202")
		appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool {
			return ledger.Count("202") > acceptedBefore+100
		})
	}

	acceptance.RunLoadDuring(ledger, p.Target(), 20, "once-", 1, func() {
		awaitMoreAccepted()
		stopGracefully(t, p)
	})
	p.Start()
	must(t, "look up after SIGTERM", ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), ""))

	acceptance.RunLoadDuring(ledger, p.Target(), 20, "twice-", 2, func() {
		awaitMoreAccepted()
		p.Signal(syscall.SIGTERM)
		p.Signal(syscall.SIGTERM)
		if err := p.Wait(); err != nil && exitCode(err) != 1 {
			t.Errorf("after two SIGTERM: %v", err)
		}
	})
	p.Start()
	must(t, "look up after two SIGTERM", ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), ""))
	ledger.RetryUnknownOutcomes(p.Target())
	appliancetest.WaitUntilDrained(t, p.Admin())
	acceptance.RunVerifyCommand(t, p)
	stopGracefully(t, p)
	must(t, "compare the store with the submitted messages",
		ledger.CheckRows(appliancetest.ReadEmbeddedStoreRows(t, dir)))
	t.Log(ledger.Summary())
}

// A second node on the same data directory exits with a short error, and the first node is
// unaffected.
func TestSecondNodeOnSameDataDirFailsToStart(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir)
	secondProcess := appliancetest.NewProcess(t, dir)
	secondProcess.Spawn()
	err := secondProcess.Wait()
	if exitCode(err) != 1 ||
		!strings.Contains(secondProcess.LogTail(), "another") && !strings.Contains(secondProcess.LogTail(), "in use") {
		t.Fatalf("the second node: %v\n%s", err, secondProcess.LogTail())
	}
	if strings.Count(secondProcess.LogTail(), "\n") > 3 {
		t.Errorf("the error has too many lines:\n%s", secondProcess.LogTail())
	}
	ledger := appliancetest.NewSubmissionLedger()
	if result := ledger.Submit(p.Target(),
		appliancetest.Submission{ClientRef: "after", Body: "still here", WaitSeconds: 10}); result.StatusCode != 201 {
		t.Fatalf("submit to the first node: got %+v, want 201", result)
	}
}

// TestRestartOnInheritedSocketDropsNoRequests restarts a node several times while clients send
// requests over keep-alive connections. Each new process inherits the same listening socket, as
// with systemd socket activation.
func TestRestartOnInheritedSocketDropsNoRequests(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t) // the node is started once here, only to create the test account
	must(t, "stop", n.Stop())
	c := appliancetest.DefaultConfig(n.DataDir())

	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, "listen", err)
	defer tcp.Close()
	file, err := tcp.(*net.TCPListener).File()
	must(t, "get the socket's file descriptor", err)
	defer file.Close()

	start := func() (stop func() error) {
		socket, err := net.FileListener(file)
		must(t, "inherit the socket", err)
		a, err := appliance.New(appliance.Options{Config: c, Version: "test",
			Listeners: map[string]net.Listener{"api": socket},
			Logger:    slog.New(slog.DiscardHandler)})
		must(t, "start", err)
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- a.Run(ctx) }()
		return func() error { cancel(); return <-done }
	}
	stop := start()
	target := appliancetest.APITarget{URL: "http://" + tcp.Addr().String(), APIKey: n.APIKey,
		Client: appliancetest.NewRealTimeClient(t)}
	ledger := appliancetest.NewSubmissionLedger()
	awaitTraffic := func() {
		acceptedBefore := ledger.Count("202")
		appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool {
			return ledger.Count("202") > acceptedBefore+100
		})
	}
	acceptance.RunLoadDuring(ledger, target, 16, "r-", testenv.Seed(t), func() {
		for range 3 {
			awaitTraffic()
			must(t, "stop", stop())
			stop = start()
		}
		awaitTraffic()
	})
	must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
	must(t, "look up", ledger.CheckMessageLookups(target, ledger.AckedRefsByID(), ""))
	target.Client.CloseIdleConnections()
	must(t, "stop", stop())
}

// The node sends keep-alive pings to the systemd watchdog as long as WAL writes complete. The pings
// stop when the disk stalls, even though the process is still running.
func TestSystemdWatchdogIsPingedOnlyWhileWALWorks(t *testing.T) {
	testenv.RequireRoot(t)
	testenv.RequireProgram(t, "strace")
	t.Parallel()
	const interval = 1500 * time.Millisecond
	addr := &net.UnixAddr{Name: filepath.Join(t.TempDir(), "notify"), Net: "unixgram"}
	systemdSocket, err := net.ListenUnixgram("unixgram", addr)
	must(t, "listen on the notification socket", err)
	defer systemdSocket.Close()
	waitForPing := func(timeout time.Duration) bool {
		must(t, "set a deadline", systemdSocket.SetReadDeadline(time.Now().Add(timeout)))
		for buf := make([]byte, 256); ; {
			n, err := systemdSocket.Read(buf)
			if err != nil {
				return false
			}
			if strings.Contains(string(buf[:n]), "WATCHDOG=1") {
				return true
			}
		}
	}
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "NOTIFY_SOCKET="+addr.Name,
		"WATCHDOG_USEC="+fmt.Sprint(interval.Microseconds()))
	if !waitForPing(time.Minute) {
		t.Fatal("the watchdog was never pinged")
	}
	diskStall := p.StallDisk(time.Minute)
	stalledAt := time.Now()
	for waitForPing(interval) {
		if time.Since(stalledAt) > 20*time.Second {
			t.Fatal("the watchdog is pinged although the disk is stalled")
		}
	}
	diskStall.End()
	if !waitForPing(time.Minute) {
		t.Error("the watchdog is not pinged after the disk has recovered")
	}
}

// TestRestartBehindLoadBalancerDropsNoRequests restarts a cluster's leader behind HAProxy and
// nginx, configured as in the manual and without socket activation. Every request must be accepted.
func TestRestartBehindLoadBalancerDropsNoRequests(t *testing.T) {
	testenv.RequireProgram(t, "haproxy")
	testenv.RequireProgram(t, "nginx")
	t.Parallel()
	c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
		c.HTTP.Listen, c.HTTP.ShutdownTimeout = freeport.Address(t), 30*time.Second
		c.HTTP.OpsListen, c.HTTP.ShutdownDelay = freeport.Address(t), config.AutoValue
	})
	var nodes []proxytest.Node
	for _, n := range c.Nodes {
		nodes = append(nodes, proxytest.Node{URL: n.URL, OpsURL: n.OpsURL})
	}
	urls := []string{proxytest.HAProxy(t).Start(t, nodes...).URL, proxytest.Nginx(t).Start(t, nodes...).URL}
	ledger := appliancetest.NewSubmissionLedger()
	restartUnderLoad := func() {
		leader := c.WaitForLeader()
		c.Stop(leader)
		c.Start(leader)
	}
	for i, url := range urls {
		target, innerAction := appliancetest.APITarget{
			URL: url, APIKey: c.APIKey, Client: appliancetest.NewRealTimeClient(t),
		}, restartUnderLoad
		restartUnderLoad = func() {
			acceptance.RunLoadDuring(ledger, target, 8, fmt.Sprintf("p%d-", i), testenv.Seed(t), innerAction)
		}
	}
	restartUnderLoad()
	for _, n := range c.Nodes {
		n.RequestShutdown() // start shutting down all nodes now, so that their shutdown delays overlap
	}
	t.Log(ledger.Summary())
	must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
	if len(ledger.AckedRefsByID()) < 100 {
		t.Errorf("only %d messages were sent", len(ledger.AckedRefsByID()))
	}
}

func exitCode(err error) int {
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		return exit.ExitCode()
	}
	return -1
}
