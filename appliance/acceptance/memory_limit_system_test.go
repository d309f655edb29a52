//go:build system

package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/loadtest"
	"forebay/appliance/testenv"
	"forebay/wal/message"
)

// TestProperty04_MemoryLimit: a process with a small memory limit gets more large
// bodies at once, of random sizes and priorities, than it may hold. It refuses
// some of them and stays inside its limit; not one short critical message is
// refused; and what it accepted is there after it is killed.
func TestProperty04_MemoryLimit(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		limit, body message.Size
		settings    []string
		found       string // status of what was accepted
	}{
		"smallest, store away": {128 * config.MiB, 256 * config.KiB, []string{appliancetest.UnreachableDatabase}, "accepted"},
		"embedded store":       {192 * config.MiB, 256 * config.KiB, nil, "stored"},
	} {
		t.Run(name, func(t *testing.T) { testMemoryLimit(t, tc.limit, tc.body, tc.settings, tc.found) })
	}
}

func testMemoryLimit(t *testing.T, limit, largest message.Size, settings []string, found string) {
	seed := testenv.Seed(t)
	p := appliancetest.StartProcess(t, t.TempDir(), append(settings, "FOREBAY_MEMORY_LIMIT="+limit.String(),
		"FOREBAY_HTTP_MAX_BODY_BYTES="+largest.String(), "FOREBAY_BUFFER_MAX_DISK_BYTES=8GiB")...)
	memory := p.WatchMemory()
	bulk, urgent := appliancetest.NewLedger(), appliancetest.NewLedger()
	stop := make(chan struct{})
	var load sync.WaitGroup
	var sent atomic.Int64 // bytes
	for c := range 192 {  // more than there is room for at once
		load.Go(func() {
			r := rand.New(rand.NewPCG(seed, uint64(c)))
			text := letters(r, int(largest)-1000)
			for i := 0; ; i++ {
				select {
				case <-stop:
					return
				default:
				}
				body := text[:len(text)/8+r.IntN(len(text)*7/8)]
				a := bulk.Submit(p.Target(), appliancetest.Submission{ClientRef: fmt.Sprintf("bulk-%d-%d", c, i),
					Priority: message.Priority(1 + r.IntN(message.NumPriorities-1)), Body: body})
				sent.Add(int64(len(body)))
				if a.StatusCode != http.StatusAccepted {
					time.Sleep(100 * time.Millisecond) // else most of the test would be refusals
				}
			}
		})
	}
	load.Go(func() { criticals(urgent, p.Target(), "urgent-", stop) })
	enough := func() bool {
		return sent.Load() > int64(limit)/2 && bulk.Count("202") >= 50 && bulk.Count("503 overloaded") >= 20 && urgent.Count("202") >= 50
	}
	stopLoad := sync.OnceFunc(func() {
		close(stop)
		load.Wait()
	})
	defer stopLoad()
	appliancetest.Eventually(t, 5*time.Minute, "enough messages are accepted and rejected", enough)
	stopLoad()
	peak := memory.Stop()
	t.Logf("seed %d: %d MiB sent, peak %d MiB of %d; bulk: %s; critical: %s", seed, sent.Load()>>20, peak>>20, limit>>20, bulk.Summary(), urgent.Summary())
	if peak >= int64(limit) {
		t.Errorf("the process used %d bytes of its own, its limit is %d", peak, limit)
	}
	must(t, "the answers to critical messages", checkOutcomes(urgent, "202"))
	must(t, "the answers to the others", checkOutcomes(bulk, "202", "503 overloaded", "no answer")) // cut off while it sends
	p.Kill()
	p.Start()
	if found == "stored" {
		appliancetest.WaitUntilDrained(t, p.Admin())
	}
	must(t, "look up critical messages", urgent.CheckLookups(p.Target(), urgent.Acked(), found))
	must(t, "look up the others", bulk.CheckLookups(p.Target(), bulk.Acked(), found))
}

// TestSlowAndMany: hundreds of clients hold connections with half a body, send
// slow batches, or are just there, under a small memory limit. The process stays
// inside it and critical messages are answered.
func TestSlowAndMany(t *testing.T) {
	t.Parallel()
	const limit = 192 << 20
	p := appliancetest.StartProcess(t, t.TempDir(), "FOREBAY_MEMORY_LIMIT=192MiB", "FOREBAY_HTTP_READ_TIMEOUT=60s", appliancetest.UnreachableDatabase)
	memory := p.WatchMemory()
	address := strings.TrimPrefix(p.URL, "http://")
	var held []net.Conn
	defer func() {
		for _, c := range held {
			c.Close()
		}
	}()
	open := func(head string, body string) {
		c, err := net.Dial("tcp", address)
		must(t, "connect", err)
		held = append(held, c)
		_, err = io.WriteString(c, head+body)
		must(t, "send half a request", err)
	}
	half := strings.Repeat("x", 120_000)
	for i := range 1500 {
		switch {
		case i%7 == 0: // half of a large body: 215 of them, over the budget together
			c, err := net.Dial("tcp", address)
			must(t, "connect", err)
			held = append(held, c)
			fmt.Fprintf(c, "POST /v1/messages HTTP/1.1\r\nHost: f\r\nAuthorization: Bearer %s\r\nContent-Type: application/json\r\nContent-Length: 250000\r\n\r\n", p.APIKey)
			_ = c.SetWriteDeadline(time.Now().Add(5 * time.Second))
			_, _ = io.WriteString(c, `{"channel":"archive","body":"`+half) // may be refused while it comes
		case i%10 == 1: // a batch with one line and the beginning of another
			lines := `{"channel":"archive","body":"a line of a batch"}` + "\n" + `{"channel":"archive",`
			open("POST /v1/messages/batch HTTP/1.1\r\nHost: f\r\nAuthorization: Bearer "+p.APIKey+"\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\n\r\n",
				fmt.Sprintf("%x\r\n%s\r\n", len(lines), lines))
		default: // a head that does not end
			open("POST /v1/messages HTTP/1.1\r\nHost: f\r\n", "")
		}
	}
	urgent := appliancetest.NewLedger()
	for i := range 300 {
		urgent.Submit(p.Target(), appliancetest.Submission{ClientRef: fmt.Sprint("urgent-", i), Priority: message.Critical, Body: "the house is on fire"})
	}
	peak := memory.Stop()
	t.Logf("peak %d MiB of %d with %d connections; critical: %s", peak>>20, limit>>20, len(held), urgent.Summary())
	if peak >= limit {
		t.Errorf("the process used %d bytes of its own, its limit is %d", peak, limit)
	}
	must(t, "the answers to critical messages", checkOutcomes(urgent, "202"))
	var ready any
	status, err := p.Target().Get("/readyz", &ready)
	if err != nil || status != http.StatusOK {
		t.Errorf("/readyz: %d %v", status, err)
	}
	must(t, "look up critical messages", urgent.CheckLookups(p.Target(), urgent.Acked(), "accepted"))
}

// TestMemoryRunsFull: a process whose control group has little memory, and whose
// collector is told to leave much lying about, gets more large messages than it can
// hold. Its memory fills nearly to where the kernel kills; it climbs the ladder, says so,
// and takes every critical message. Behind the load all is well again, soon.
func TestMemoryRunsFull(t *testing.T) {
	t.Parallel()
	g := appliancetest.NewCgroup(t, 128<<20) // and no memory.limit: it is found
	p := appliancetest.NewProcess(t, appliancetest.TempDirOnDisk(t), appliancetest.UnreachableDatabase, "GOGC=200", "GOMEMLIMIT=117MiB")
	p.SetCgroup(g)
	p.StartWithAccount()
	c := p.Admin()
	defer c.Close()
	bulk, urgent := appliancetest.NewLedger(), appliancetest.NewLedger()
	text := letters(rand.New(rand.NewPCG(1, 1)), 250_000)
	stop := make(chan struct{})
	var critical, load sync.WaitGroup
	critical.Go(func() { criticals(urgent, p.Target(), "urgent-", stop) })
	ctx, cancel := context.WithCancel(t.Context())
	defer load.Wait()
	defer cancel()
	load.Go(func() {
		bulk.RunLoad(ctx, p.Target(), 32, 0, 1, func(n int, r *rand.Rand) appliancetest.Submission {
			return appliancetest.Submission{ClientRef: fmt.Sprint("bulk-", n), Priority: message.Priority(1 + n%3), Body: text[r.IntN(len(text)/2):]}
		})
	})
	appliancetest.Eventually(t, time.Minute, "memory is nearly full, and it says so", func() bool {
		return signalValue(t, c, "memory") >= 0.85 && levelOf(t, p.Target()) != "normal" && fires(c, "memory")
	})
	cancel()
	load.Wait()
	close(stop)
	critical.Wait()
	appliancetest.Eventually(t, time.Minute, "memory is free again, and it says so", func() bool {
		return levelOf(t, p.Target()) == "normal" && !fires(c, "memory")
	})
	t.Logf("bulk: %s; critical: %s", bulk.Summary(), urgent.Summary())
	must(t, "the answers to critical messages", checkOutcomes(urgent, "202"))
	if n := g.OOMKills(); n > 0 {
		t.Errorf("the kernel has killed %d processes for want of memory", n)
	}
	must(t, "look up what was accepted", bulk.CheckLookups(p.Target(), bulk.Acked(), "accepted"))
}

// TestSmallMachine: with 256 MiB and the embedded store, 500 messages a second are all taken,
// and pressure stays low.
func TestSmallMachine(t *testing.T) {
	t.Parallel()
	g := appliancetest.NewCgroup(t, 256<<20)
	p := appliancetest.NewProcess(t, appliancetest.TempDirOnDisk(t))
	p.SetCgroup(g)
	p.StartWithAccount()
	const count = 2500
	r, err := loadtest.Run(t.Context(), loadtest.Config{URL: p.URL, APIKeys: []string{p.APIKey}, Rate: 500, Count: count, Timeout: time.Minute})
	must(t, "send", err)
	if r.OK != count {
		t.Errorf("%d of %d are accepted: %v %v", r.OK, count, r.Rejected, r.Errors)
	}
	if level := levelOf(t, p.Target()); level != "normal" {
		t.Errorf("pressure is %s", level)
	}
	if n := g.OOMKills(); n > 0 {
		t.Errorf("the kernel has killed %d processes for want of memory", n)
	}
}

// once is a target whose client makes a connection for each request.
func once(t appliancetest.Target) appliancetest.Target {
	t.Client = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	return t
}

// TestMapLimit: a log that could grow to more tables than the process may map is refused at the start,
// for with them it could not start again.
func TestMapLimit(t *testing.T) {
	t.Parallel()
	text, err := os.ReadFile("/proc/sys/vm/max_map_count")
	must(t, "read the limit", err)
	limit, err := strconv.Atoi(strings.TrimSpace(string(text)))
	must(t, "read the limit", err)
	p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprintf("FOREBAY_BUFFER_MAX_DISK_BYTES=%dMiB", 2*limit)) // a table has 2 MiB
	p.Spawn()
	if err := p.Wait(); exitCode(err) != 1 || !strings.Contains(p.LogTail(), "vm.max_map_count") {
		t.Fatalf("with %d mappings: %v\n%s", limit, err, p.LogTail())
	}
}

// TestFileLimit: a process that may open few files either says so and ends, or
// takes fewer clients; Badger never meets the limit.
func TestFileLimit(t *testing.T) {
	t.Parallel()
	testenv.RequireProgram(t, "prlimit")
	dir := filepath.Join(t.TempDir(), "data")
	few := appliancetest.NewProcess(t, dir)
	few.LimitFiles(256)
	few.Spawn()
	if err := few.Wait(); exitCode(err) != 1 || !strings.Contains(few.LogTail(), "256 files") || !strings.Contains(few.LogTail(), "LimitNOFILE") {
		t.Fatalf("with 256 files: %v\n%s", err, few.LogTail())
	}

	const spare = 60 // clients that the limit leaves room for, about
	p := appliancetest.NewProcess(t, dir, "FOREBAY_BUFFER_MAX_DISK_BYTES=512MiB", "FOREBAY_DATABASE_MAX_POOL_SIZE=10", "FOREBAY_MEMORY_LIMIT=1GiB")
	p.LimitFiles(1024 + 10 + 512/2 + 1024 + spare) // a file of the log has 2 MiB; the last 1024 are the store's
	p.StartWithAccount()
	ledger := appliancetest.NewLedger()
	for crowd := range 3 {
		_, stop := slowloris(t, address(p.URL), 400)
		sendAll(ledger, once(p.Target()), makeSubmissions(fmt.Sprintf("crowd%d-", crowd), 1, slices.Repeat([]int{500}, 200), message.NumPriorities), 4)
		stop()
	}
	appliancetest.Eventually(t, time.Minute, "messages are taken when the crowd has gone", func() bool {
		sendAll(ledger, once(p.Target()), makeSubmissions(fmt.Sprintf("after%d-", len(ledger.Acked())), 1, []int{500}, message.NumPriorities), 1)
		return ledger.Count("202") > 20
	})
	if strings.Contains(p.LogTail(), "too many open files") {
		t.Errorf("the file limit was met:\n%s", p.LogTail())
	}
	appliancetest.WaitUntilDrained(t, p.Admin())
	commandAudit(t, p)
	must(t, "look up all", ledger.CheckLookups(p.Target(), ledger.Acked(), "stored"))
	t.Log(ledger.Summary())
}

// TestSlowClientsOnTheEventLoop is TestSlowClients on real sockets. A simulation has no epoll, so
// there net/http serves every connection.
func TestSlowClientsOnTheEventLoop(t *testing.T) {
	t.Parallel()
	n := appliancetest.Start(t, func(c *config.Config) { c.HTTP.ReadTimeout = 2 * time.Second })
	const slow = 500
	open, stop := slowloris(t, address(n.URL), slow)
	defer stop()
	ledger := appliancetest.NewLedger()
	loadWhile(ledger, n.Target(), 4, "good-", 1, func() {
		appliancetest.Eventually(t, time.Minute, "the good client is served", func() bool { return ledger.Count("202") > 500 })
		appliancetest.Eventually(t, time.Minute, "the slow ones are cut off", func() bool { return open() == 0 })
	})
	must(t, "the answers", checkOutcomes(ledger, "202"))
	t.Log(ledger.Summary())
}
