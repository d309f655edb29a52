//go:build system

package acceptance

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/sink/sinktest/freeport"
)

// TestStopSignals: SIGTERM under load ends the real process with 0 and loses
// nothing; a second one ends it at once and loses nothing either.
func TestStopSignals(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir)
	ledger := appliancetest.NewLedger()
	underLoad := func() {
		before := ledger.Count("202")
		appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool { return ledger.Count("202") > before+100 })
	}

	loadWhile(ledger, p.Target(), 20, "once-", 1, func() {
		underLoad()
		stopGracefully(t, p)
	})
	p.Start()
	must(t, "look up after SIGTERM", ledger.CheckLookups(p.Target(), ledger.Acked(), ""))

	loadWhile(ledger, p.Target(), 20, "twice-", 2, func() {
		underLoad()
		p.Signal(syscall.SIGTERM)
		p.Signal(syscall.SIGTERM)
		if err := p.Wait(); err != nil && exitCode(err) != 1 {
			t.Errorf("after two SIGTERM: %v", err)
		}
	})
	p.Start()
	must(t, "look up after two SIGTERM", ledger.CheckLookups(p.Target(), ledger.Acked(), ""))
	ledger.RetryUnresolved(p.Target())
	appliancetest.WaitUntilDrained(t, p.Admin())
	commandAudit(t, p)
	stopGracefully(t, p)
	must(t, "compare the store with what was sent", ledger.Compare(appliancetest.EmbeddedRows(t, dir)))
	t.Log(ledger.Summary())
}

// TestSecondStart: a second appliance on the same data is refused in words, and
// the first one does not notice.
func TestSecondStart(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir)
	second := appliancetest.NewProcess(t, dir)
	second.Spawn()
	err := second.Wait()
	if exitCode(err) != 1 || !strings.Contains(second.LogTail(), "another") && !strings.Contains(second.LogTail(), "in use") {
		t.Fatalf("the second appliance: %v\n%s", err, second.LogTail())
	}
	if strings.Count(second.LogTail(), "\n") > 3 {
		t.Errorf("the refusal is no single line:\n%s", second.LogTail())
	}
	ledger := appliancetest.NewLedger()
	if a := ledger.Submit(p.Target(), appliancetest.Submission{ClientRef: "after", Body: "still here", WaitSeconds: 10}); a.StatusCode != 201 {
		t.Fatalf("the first appliance after it: %+v", a)
	}
}

// TestRestartOnAnInheritedSocketRefusesNobody restarts appliances again and
// again on one listening socket, as systemd holds it, under load over
// connections that are kept alive.
func TestRestartOnAnInheritedSocketRefusesNobody(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t) // makes the account
	must(t, "stop", n.Stop())
	c := appliancetest.DefaultConfig(n.DataDir())

	tcp, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, "listen", err)
	defer tcp.Close()
	file, err := tcp.(*net.TCPListener).File()
	must(t, "take the socket's file", err)
	defer file.Close()

	start := func() (stop func() error) {
		socket, err := net.FileListener(file)
		must(t, "inherit the socket", err)
		a, err := appliance.New(appliance.Options{Config: c, Version: "test", Listeners: map[string]net.Listener{"api": socket},
			Logger: slog.New(slog.DiscardHandler)})
		must(t, "start", err)
		ctx, cancel := context.WithCancel(context.Background())
		ended := make(chan error, 1)
		go func() { ended <- a.Run(ctx) }()
		return func() error { cancel(); return <-ended }
	}
	stop := start()
	target := appliancetest.Target{URL: "http://" + tcp.Addr().String(), APIKey: n.APIKey,
		Client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 100}}}
	defer target.Client.CloseIdleConnections()
	ledger := appliancetest.NewLedger()
	awaitTraffic := func() {
		before := ledger.Count("202")
		appliancetest.Eventually(t, time.Minute, "messages are accepted", func() bool { return ledger.Count("202") > before+100 })
	}
	loadWhile(ledger, target, 16, "r-", testenv.Seed(t), func() {
		for range 3 {
			awaitTraffic()
			must(t, "stop", stop())
			stop = start()
		}
		awaitTraffic()
	})
	must(t, "every answer is 202", checkOutcomes(ledger, "202"))
	must(t, "look up", ledger.CheckLookups(target, ledger.Acked(), ""))
	target.Client.CloseIdleConnections()
	must(t, "stop", stop())
}

// TestWatchdogIsFedWhileMessagesGetThrough: the service manager hears that the
// appliance lives for as long as its log takes messages, and not from one whose
// process is well and whose disk is not.
func TestWatchdogIsFedWhileMessagesGetThrough(t *testing.T) {
	testenv.RequireRoot(t)
	testenv.RequireProgram(t, "strace")
	t.Parallel()
	const interval = 1500 * time.Millisecond
	at := &net.UnixAddr{Name: filepath.Join(t.TempDir(), "notify"), Net: "unixgram"}
	manager, err := net.ListenUnixgram("unixgram", at)
	must(t, "listen as a service manager does", err)
	defer manager.Close()
	fed := func(within time.Duration) bool {
		must(t, "set a deadline", manager.SetReadDeadline(time.Now().Add(within)))
		for said := make([]byte, 256); ; {
			n, err := manager.Read(said)
			if err != nil {
				return false
			}
			if strings.Contains(string(said[:n]), "WATCHDOG=1") {
				return true
			}
		}
	}
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "NOTIFY_SOCKET="+at.Name, "WATCHDOG_USEC="+fmt.Sprint(interval.Microseconds()))
	if !fed(time.Minute) {
		t.Fatal("the watchdog was never fed")
	}
	disk := p.StallDisk(time.Minute)
	hungry := time.Now()
	for fed(interval) {
		if time.Since(hungry) > 20*time.Second {
			t.Fatal("the watchdog is fed though no message gets through")
		}
	}
	disk.End()
	if !fed(time.Minute) {
		t.Error("the disk answers again, and the watchdog is not fed")
	}
}

// TestStopBehindALoadBalancer restarts a cluster's leader behind HAProxy and nginx, as the
// manual configures them, without sockets of systemd: nobody is refused.
func TestStopBehindALoadBalancer(t *testing.T) {
	testenv.RequireProgram(t, "haproxy")
	testenv.RequireProgram(t, "nginx")
	t.Parallel()
	c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
		c.HTTP.Listen, c.HTTP.ShutdownTimeout = freeport.Address(t), 30*time.Second
		c.HTTP.ShutdownDelay = config.Auto
	})
	var replace []string
	for n := range uint16(3) {
		replace = append(replace, fmt.Sprintf("10.0.0.%d:8080", n+1), c.Nodes[n+1].Addr().String())
	}
	haproxy, nginx := freeport.Address(t), freeport.Address(t)
	urls := []string{
		startProxy(t, haproxy, shownFile(t, "deployment.md", "haproxy", append(replace, "bind :80", "bind "+haproxy)...), "haproxy", "-db", "-f"),
		startProxy(t, nginx, nginxConfig(t.TempDir(), shownFile(t, "deployment.md", "nginx", append(replace, "listen 80", "listen "+nginx)...)), "nginx", "-c"),
	}
	ledger := appliancetest.NewLedger()
	during := func() {
		leader := c.Leader()
		c.Stop(leader)
		c.Start(leader)
	}
	for i, url := range urls {
		target, next := appliancetest.Target{URL: url, APIKey: c.APIKey, Client: &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 100}}}, during
		defer target.Client.CloseIdleConnections()
		during = func() { loadWhile(ledger, target, 8, fmt.Sprintf("p%d-", i), testenv.Seed(t), next) }
	}
	during()
	for _, n := range c.Nodes {
		n.Drain() // all at once: each takes its time
	}
	t.Log(ledger.Summary())
	must(t, "every answer is 202", checkOutcomes(ledger, "202"))
	if len(ledger.Acked()) < 100 {
		t.Errorf("only %d messages were sent", len(ledger.Acked()))
	}
}

func exitCode(err error) int {
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		return exit.ExitCode()
	}
	return -1
}

// shownFile is the file of this kind that a page of the manual shows.
func shownFile(t *testing.T, page, kind string, replace ...string) string {
	t.Helper()
	all, err := os.ReadFile("../../packaging/doc/" + page)
	must(t, "read the manual", err)
	_, text, found := strings.Cut(string(all), "```"+kind+"\n")
	text, _, ended := strings.Cut(text, "```")
	if !found || !ended {
		t.Fatalf("the manual shows no configuration of %s", kind)
	}
	return strings.NewReplacer(replace...).Replace(text)
}

// startProxy runs a real proxy with a configuration until the test ends, and returns its
// URL once it answers.
func startProxy(t *testing.T, address, text string, command ...string) string {
	t.Helper()
	file := filepath.Join(t.TempDir(), "proxy.conf")
	must(t, "write the configuration", os.WriteFile(file, []byte(text), 0o644))
	cmd := exec.Command(testenv.RequireProgram(t, command[0]), append(command[1:], file)...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	cmd.Stdout, cmd.Stderr = t.Output(), t.Output()
	must(t, "start "+command[0], cmd.Start())
	t.Cleanup(func() { _ = cmd.Process.Kill(); _ = cmd.Wait() })
	url := "http://" + address
	appliancetest.Eventually(t, time.Minute, command[0]+" has a node", func() bool {
		r, err := http.Get(url + "/readyz")
		if err != nil {
			return false
		}
		r.Body.Close()
		return r.StatusCode == http.StatusOK
	})
	return url
}

// nginxConfig puts a file of /etc/nginx/conf.d into a whole configuration of a process that
// leaves nothing outside of dir.
func nginxConfig(dir, text string) string {
	paths := ""
	for _, of := range []string{"client_body", "proxy", "fastcgi", "uwsgi", "scgi"} {
		paths += fmt.Sprintf("%s_temp_path %s/%[1]s;\n", of, dir)
	}
	return fmt.Sprintf("daemon off; master_process off; pid %s/pid; error_log stderr warn;\nevents {}\nhttp {\naccess_log off;\n%s%s}\n", dir, paths, text)
}
