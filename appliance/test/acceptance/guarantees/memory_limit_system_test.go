//go:build system

package guarantees

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/loadtest"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/wal/message"
)

// A process with a small memory limit receives many large requests at once, with random sizes and
// priorities. The request bodies do not all fit in its memory. The process must reject some of the
// requests, stay within the memory limit and accept every short critical message. After the process
// is killed and restarted, it must still have all accepted messages.
func TestProperty04_NodeStaysWithinMemoryLimit(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		limit, body message.Size
		settings    []string
		wantStatus  string // expected status of accepted messages
	}{
		"smallest limit, store unreachable": {128 * config.MiB, 256 * config.KiB,
			[]string{appliancetest.UnreachableDatabaseSetting}, "accepted"},
		"embedded store": {192 * config.MiB, 256 * config.KiB, nil, "stored"},
	} {
		t.Run(name, func(t *testing.T) { testMemoryLimit(t, tc.limit, tc.body, tc.settings, tc.wantStatus) })
	}
}

func testMemoryLimit(t *testing.T, limit, maxBodySize message.Size, settings []string, wantStatus string) {
	seed := testenv.Seed(t)
	p := appliancetest.StartProcess(t, t.TempDir(), append(settings, "FOREBAY_MEMORY_LIMIT="+limit.String(),
		"FOREBAY_HTTP_MAX_BODY_BYTES="+maxBodySize.String(), "FOREBAY_BUFFER_MAX_DISK_BYTES=8GiB")...)
	memoryWatcher := p.WatchMemory()
	bulkLedger, urgentLedger := appliancetest.NewSubmissionLedger(), appliancetest.NewSubmissionLedger()
	stop := make(chan struct{})
	var load sync.WaitGroup
	var sentBytes atomic.Int64 // total size of the submitted bodies, in bytes
	for c := range 192 {       // enough clients that their request bodies cannot all fit in memory
		load.Go(func() {
			r := rand.New(rand.NewPCG(seed, uint64(c)))
			text := randomBase64Text(r, int(maxBodySize)-1000)
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				body := text[:len(text)/8+r.IntN(len(text)*7/8)]
				result := bulkLedger.Submit(p.Target(),
					appliancetest.Submission{ClientRef: fmt.Sprintf("bulk-%d-%d", c, i),
						Priority: message.Priority(1 + r.IntN(message.NumPriorities-1)), Body: body})
				sentBytes.Add(int64(len(body)))
				if result.StatusCode != http.StatusAccepted {
					// Pause after a rejection. Otherwise the clients would retry so fast that most
					// of their requests would be rejected.
					time.Sleep(100 * time.Millisecond)
				}
			}
		})
	}
	load.Go(func() { acceptance.SendCriticalMessages(urgentLedger, p.Target(), "urgent-", stop) })
	hasSentEnough := func() bool {
		return sentBytes.Load() > int64(limit)/2 && bulkLedger.Count("202") >= 50 &&
			bulkLedger.Count("503 overloaded") >= 20 && urgentLedger.Count("202") >= 50
	}
	stopLoad := sync.OnceFunc(func() {
		close(stop)
		load.Wait()
	})
	defer stopLoad()
	appliancetest.Eventually(t, 5*time.Minute, "enough messages are accepted and rejected", hasSentEnough)
	stopLoad()
	peakMemory := memoryWatcher.StopAndGetPeak()
	t.Logf("seed %d: %d MiB sent, peak %d MiB of %d; bulk: %s; critical: %s",
		seed, sentBytes.Load()>>20, peakMemory>>20, limit>>20, bulkLedger.Summary(), urgentLedger.Summary())
	if peakMemory >= int64(limit) {
		t.Errorf("the process used %d bytes, want less than its limit of %d", peakMemory, limit)
	}
	must(t, "check the responses to critical messages", acceptance.CheckOutcomes(urgentLedger, "202"))
	// "no response" is allowed, because the node may close a connection during the upload.
	must(t, "check the responses to bulk messages",
		acceptance.CheckOutcomes(bulkLedger, "202", "503 overloaded", "no response"))
	p.Kill()
	p.Start()
	if wantStatus == "stored" {
		appliancetest.WaitUntilDrained(t, p.Admin())
	}
	must(t, "look up critical messages",
		urgentLedger.CheckMessageLookups(p.Target(), urgentLedger.AckedRefsByID(), wantStatus))
	must(t, "look up bulk messages", bulkLedger.CheckMessageLookups(p.Target(), bulkLedger.AckedRefsByID(), wantStatus))
}

// A node runs with a small memory limit. Hundreds of clients each send half a body, an unfinished
// batch or incomplete headers, and then keep the connection open. The node must stay within its
// memory limit and still accept critical messages.
func TestManySlowClientsStayWithinMemoryLimit(t *testing.T) {
	t.Parallel()
	const limit = 192 << 20
	p := appliancetest.StartProcess(t, t.TempDir(), "FOREBAY_MEMORY_LIMIT=192MiB", "FOREBAY_HTTP_READ_TIMEOUT=60s",
		appliancetest.UnreachableDatabaseSetting)
	memoryWatcher := p.WatchMemory()
	address := strings.TrimPrefix(p.URL, "http://")
	var conns []net.Conn
	defer func() {
		for _, c := range conns {
			c.Close()
		}
	}()
	sendPartialRequest := func(headers string, body string) {
		c, err := net.Dial("tcp", address)
		must(t, "connect", err)
		conns = append(conns, c)
		_, err = io.WriteString(c, headers+body)
		must(t, "send half a request", err)
	}
	halfBody := strings.Repeat("x", 120_000)
	for i := range 1500 {
		switch {
		// Every seventh client sends half of a large body. Together, these 215 clients exceed the
		// memory budget.
		case i%7 == 0:
			c, err := net.Dial("tcp", address)
			must(t, "connect", err)
			conns = append(conns, c)
			fmt.Fprintf(c,
				"POST /v1/messages HTTP/1.1\r\nHost: f\r\nAuthorization: Bearer %s\r\n"+
					"Content-Type: application/json\r\nContent-Length: 250000\r\n\r\n", p.APIKey)
			_ = c.SetWriteDeadline(time.Now().Add(5 * time.Second))
			// Ignore write errors, because the node may reject the request during the upload.
			_, _ = io.WriteString(c, `{"channel":"archive","body":"`+halfBody)
		case i%10 == 1: // a batch with one complete line and one partial line
			partialBatch := `{"channel":"archive","body":"a line of a batch"}` + "\n" + `{"channel":"archive",`
			sendPartialRequest("POST /v1/messages/batch HTTP/1.1\r\nHost: f\r\nAuthorization: Bearer "+p.APIKey+
				"\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n",
				fmt.Sprintf("%x\r\n%s\r\n", len(partialBatch), partialBatch))
		default: // the client sends incomplete headers
			sendPartialRequest("POST /v1/messages HTTP/1.1\r\nHost: f\r\n", "")
		}
	}
	urgentLedger := appliancetest.NewSubmissionLedger()
	for i := range 300 {
		urgentLedger.Submit(p.Target(), appliancetest.Submission{
			ClientRef: fmt.Sprint("urgent-", i), Priority: message.Critical, Body: "the house is on fire",
		})
	}
	peakMemoryBytes := memoryWatcher.StopAndGetPeak()
	t.Logf("peak %d MiB of %d with %d connections; critical: %s",
		peakMemoryBytes>>20, limit>>20, len(conns), urgentLedger.Summary())
	if peakMemoryBytes >= limit {
		t.Errorf("the process used %d bytes, want less than its limit of %d", peakMemoryBytes, limit)
	}
	must(t, "check the responses to critical messages", acceptance.CheckOutcomes(urgentLedger, "202"))
	var ready any
	status, err := p.Target().Get("/readyz", &ready)
	if err != nil || status != http.StatusOK {
		t.Errorf("/readyz: %d %v", status, err)
	}
	must(t, "look up critical messages",
		urgentLedger.CheckMessageLookups(p.Target(), urgentLedger.AckedRefsByID(), "accepted"))
}

// The node runs in a cgroup with a small memory limit, with garbage collector settings that let the
// heap grow. It receives more large messages than fit into memory, so its memory use approaches the
// cgroup's limit. The node must raise its pressure level, fire an alert and accept every critical
// message. It must also recover soon after the load ends.
func TestMemoryPressureShedsLoadBeforeOOMKill(t *testing.T) {
	t.Parallel()
	// Forebay's setting memory.limit is unset, so the node must detect the cgroup's limit.
	cgroup := appliancetest.NewCgroup(t, 128<<20)
	p := appliancetest.NewProcess(t, appliancetest.TempDirOnDisk(t), appliancetest.UnreachableDatabaseSetting,
		"GOGC=200", "GOMEMLIMIT=117MiB")
	p.SetCgroup(cgroup)
	p.StartWithAccount()
	c := p.Admin()
	defer c.Close()
	bulkLedger, urgentLedger := appliancetest.NewSubmissionLedger(), appliancetest.NewSubmissionLedger()
	text := randomBase64Text(rand.New(rand.NewPCG(1, 1)), 250_000)
	stop := make(chan struct{})
	var criticalWG, loadWG sync.WaitGroup
	criticalWG.Go(func() { acceptance.SendCriticalMessages(urgentLedger, p.Target(), "urgent-", stop) })
	ctx, cancel := context.WithCancel(t.Context())
	defer loadWG.Wait()
	defer cancel()
	loadWG.Go(func() {
		bulkLedger.RunLoad(ctx, p.Target(), 32, 0, 1, func(n int, r *rand.Rand) appliancetest.Submission {
			return appliancetest.Submission{
				ClientRef: fmt.Sprint("bulk-", n), Priority: message.Priority(1 + n%3),
				Body: text[r.IntN(len(text)/2):],
			}
		})
	})
	appliancetest.Eventually(t, time.Minute, "the node reports memory pressure", func() bool {
		return pressureSignalValue(t, c, "memory") >= 0.85 && pressureLevel(t, p.Target()) != "normal" &&
			acceptance.IsAlertFiring(c, "memory")
	})
	cancel()
	loadWG.Wait()
	close(stop)
	criticalWG.Wait()
	appliancetest.Eventually(t, time.Minute, "the node reports normal pressure again", func() bool {
		return pressureLevel(t, p.Target()) == "normal" && !acceptance.IsAlertFiring(c, "memory")
	})
	t.Logf("bulk: %s; critical: %s", bulkLedger.Summary(), urgentLedger.Summary())
	must(t, "check the responses to critical messages", acceptance.CheckOutcomes(urgentLedger, "202"))
	if n := cgroup.OOMKills(); n > 0 {
		t.Errorf("the OOM killer killed %d processes", n)
	}
	must(t, "look up bulk messages", bulkLedger.CheckMessageLookups(p.Target(), bulkLedger.AckedRefsByID(), "accepted"))
}

// With 256 MiB of memory and the embedded store, a node must accept 500 messages per second while
// its pressure level stays normal.
func TestSmallMachineSustainsModerateLoad(t *testing.T) {
	t.Parallel()
	cgroup := appliancetest.NewCgroup(t, 256<<20)
	p := appliancetest.NewProcess(t, appliancetest.TempDirOnDisk(t))
	p.SetCgroup(cgroup)
	p.StartWithAccount()
	const count = 2500
	r, err := loadtest.Run(t.Context(), loadtest.Config{
		URL: p.URL, APIKeys: []string{p.APIKey}, MessagesPerSecond: 500, MessageCount: count, Timeout: time.Minute,
	})
	must(t, "send", err)
	if r.OK != count {
		t.Errorf("%d of %d were accepted: %v %v", r.OK, count, r.RejectionsByCode, r.Errors)
	}
	if level := pressureLevel(t, p.Target()); level != "normal" {
		t.Errorf("pressure is %s, want normal", level)
	}
	if n := cgroup.OOMKills(); n > 0 {
		t.Errorf("the OOM killer killed %d processes", n)
	}
}

// withoutKeepAlive returns a copy of target whose client opens a new connection for each request.
func withoutKeepAlive(target appliancetest.APITarget) appliancetest.APITarget {
	target.Client = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	return target
}

// Badger memory-maps every table file, and the kernel setting vm.max_map_count limits a process's
// mappings. A node must refuse to start if a full WAL would exceed that limit. Without this check,
// a large backlog would make the next restart fail.
func TestStartFailsIfWALCouldExceedMaxMapCount(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("/proc/sys/vm/max_map_count")
	must(t, "read the limit", err)
	limit, err := strconv.Atoi(strings.TrimSpace(string(text)))
	must(t, "read the limit", err)
	// Each Badger table file is 2 MiB. A WAL of this size could therefore have vm.max_map_count
	// files, which is the kernel's limit on memory mappings.
	p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"),
		fmt.Sprintf("FOREBAY_BUFFER_MAX_DISK_BYTES=%dMiB", 2*limit))
	p.Spawn()
	if err := p.Wait(); exitCode(err) != 1 || !strings.Contains(p.LogTail(), "vm.max_map_count") {
		t.Fatalf("with %d mappings: %v\n%s", limit, err, p.LogTail())
	}
}

// With a low limit on open files, the process either exits with an explanation or accepts fewer
// connections. Badger must never run out of file descriptors.
func TestOpenFileLimitIsNeverReached(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "prlimit")
	dir := filepath.Join(t.TempDir(), "data")
	lowLimitProcess := appliancetest.NewProcess(t, dir)
	lowLimitProcess.SetOpenFileLimit(256)
	lowLimitProcess.Spawn()
	if err := lowLimitProcess.Wait(); exitCode(err) != 1 ||
		!strings.Contains(lowLimitProcess.LogTail(), "256 open files") ||
		!strings.Contains(lowLimitProcess.LogTail(), "LimitNOFILE") {
		t.Fatalf("with 256 files: %v\n%s", err, lowLimitProcess.LogTail())
	}

	// spareClients is roughly how many client connections the open file limit below leaves room
	// for.
	const spareClients = 60
	p := appliancetest.NewProcess(t, dir, "FOREBAY_BUFFER_MAX_DISK_BYTES=512MiB", "FOREBAY_DATABASE_MAX_POOL_SIZE=10",
		"FOREBAY_MEMORY_LIMIT=1GiB")
	// The open file limit is the sum of 1024 reserved descriptors, 10 database connections, 512/2
	// WAL files (512 MiB at 2 MiB per file), 1024 files for the embedded store, and the client
	// connections.
	p.SetOpenFileLimit(1024 + 10 + 512/2 + 1024 + spareClients)
	p.StartWithAccount()
	ledger := appliancetest.NewSubmissionLedger()
	for round := range 3 {
		_, stop := startSlowloris(t, hostPortOf(p.URL), 400)
		acceptance.SendAll(ledger, withoutKeepAlive(p.Target()),
			acceptance.MakeSubmissions(fmt.Sprintf("crowd%d-", round), 1, slices.Repeat([]int{500}, 200),
				message.NumPriorities), 4)
		stop()
	}
	appliancetest.Eventually(t, time.Minute, "messages are accepted after the slow clients have left", func() bool {
		acceptance.SendAll(ledger, withoutKeepAlive(p.Target()),
			acceptance.MakeSubmissions(fmt.Sprintf("after%d-", len(ledger.AckedRefsByID())), 1, []int{500},
				message.NumPriorities), 1)
		return ledger.Count("202") > 20
	})
	if strings.Contains(p.LogTail(), "too many open files") {
		t.Errorf("the file limit was reached:\n%s", p.LogTail())
	}
	appliancetest.WaitUntilDrained(t, p.Admin())
	acceptance.RunVerifyCommand(t, p)
	must(t, "look up all messages", ledger.CheckMessageLookups(p.Target(), ledger.AckedRefsByID(), "stored"))
	t.Log(ledger.Summary())
}

// TestSlowClientsTimeOutOnEventLoop repeats TestSlowClientsTimeOut on real sockets in order to
// cover the event loop. Simulated sockets do not support epoll, so in a simulation net/http serves
// every connection.
func TestSlowClientsTimeOutOnEventLoop(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t, func(c *config.Config) { c.HTTP.ReadTimeout = 2 * time.Second })
	const slow = 500
	countOpenConns, stop := startSlowloris(t, hostPortOf(n.URL), slow)
	defer stop()
	ledger := appliancetest.NewSubmissionLedger()
	acceptance.RunLoadDuring(ledger, n.Target(), 4, "good-", 1, func() {
		appliancetest.Eventually(t, time.Minute, "the well-behaved client is served", func() bool {
			return ledger.Count("202") > 500
		})
		appliancetest.Eventually(t, time.Minute, "the slow clients are disconnected", func() bool {
			return countOpenConns() == 0
		})
	})
	must(t, "check the responses", acceptance.CheckOutcomes(ledger, "202"))
	t.Log(ledger.Summary())
}
