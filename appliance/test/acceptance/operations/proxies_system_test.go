//go:build system

package operations

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/proxytest"
)

const proxiedMessage = `{"channel":"archive","body":"x"}`

// proxiedCluster is three processes behind each proxy configuration that Forebay ships.
type proxiedCluster struct {
	postgres *pgtest.Postgres
	nodes    []*appliancetest.Process
	urls     map[string]string // by the name of the configuration
}

func startProxiedCluster(t *testing.T) proxiedCluster {
	testenv.RequireProgram(t, "haproxy")
	testenv.RequireProgram(t, "nginx")
	c := proxiedCluster{postgres: pgtest.StartPostgres(t), urls: map[string]string{}}
	url := c.postgres.URL()
	c.nodes = acceptance.StartThreeProcessCluster(t, [3]string{url, url, url}, "FOREBAY_HTTP_SHUTDOWN_DELAY=auto")
	replacements := proxytest.ReplaceHost("10.0.2.1", c.nodes[0].URL, c.nodes[0].OpsURL)
	for i, p := range c.nodes {
		for _, prefix := range []string{"10.0.0.", "forebay-"} {
			replacements = append(replacements, proxytest.ReplaceHost(fmt.Sprint(prefix, i+1), p.URL, p.OpsURL)...)
		}
		appliancetest.Eventually(t, time.Minute, "the node accepts the API key", func() bool {
			status, _ := p.Target().Get("/v1/limits", new(any))
			return status == http.StatusOK
		})
	}
	cells := proxytest.ConfigFromManual(t, "scaling.md", "haproxy", "/etc/haproxy/cells.map", "/dev/null")
	// The example for cells lists only the first node of a cell.
	cells = regexp.MustCompile(`.* 10\.0\.1\.1:.*\n`).ReplaceAllStringFunc(cells, func(line string) (lines string) {
		for _, n := range []string{"1", "2", "3"} {
			lines += strings.NewReplacer("node1", "node"+n, "10.0.1.1", "10.0.0."+n).Replace(line)
		}
		return lines
	})
	for name, config := range map[string]string{
		"HAProxy": proxytest.ConfigFromManual(t, "deployment.md", "haproxy"),
		"nginx":   proxytest.ConfigFromManual(t, "deployment.md", "nginx"),
		"Compose": proxytest.ConfigFromCompose(t),
		"cells":   cells,
	} {
		address, start := freeport.Address(t), proxytest.StartHAProxy
		if name == "nginx" {
			start = proxytest.StartNginx
		}
		config = regexp.MustCompile(`(bind|listen) :?\d+`).ReplaceAllString(config, "$1 "+address)
		c.urls[name] = start(t, address, strings.NewReplacer(replacements...).Replace(config))
	}
	return c
}

// submit posts a message on a new connection, on which net/http does not repeat a request.
func (c proxiedCluster) submit(ctx context.Context, url, prefer string, body io.Reader) error {
	req, err := http.NewRequestWithContext(ctx, "POST", url+"/v1/messages", body)
	if err != nil {
		return err
	}
	req.Header.Set("Authorization", "Bearer "+c.nodes[0].APIKey)
	req.Header.Set("Content-Type", "application/json")
	if prefer != "" {
		req.Header.Set("Prefer", prefer)
	}
	resp, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	if resp.StatusCode/100 != 2 {
		return fmt.Errorf("%s: %s", resp.Status, text)
	}
	return err
}

// sendSurge opens count connections, sends a submission on each, and only then reads the responses.
// It returns how often each status or error occurred. If inTransit is not nil, sendSurge calls it
// before it reads.
func sendSurge(t *testing.T, url, apiKey string, count int, inTransit func()) map[string]int {
	conns := make([]net.Conn, count)
	for i := range conns {
		conn, err := net.Dial("tcp", strings.TrimPrefix(url, "http://"))
		must(t, "connect", err)
		defer conn.Close()
		must(t, "set linger", conn.(*net.TCPConn).SetLinger(0)) // TIME_WAIT would use up the local ports
		conns[i] = conn
	}
	deadline := time.Now().Add(time.Minute)
	for _, conn := range conns {
		_ = conn.SetDeadline(deadline) // reading reports the errors
		fmt.Fprintf(conn, "POST /v1/messages HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer %s\r\n"+
			"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s", apiKey, len(proxiedMessage), proxiedMessage)
	}
	if inTransit != nil {
		inTransit()
	}
	outcomes := map[string]int{}
	for _, conn := range conns {
		if resp, err := http.ReadResponse(bufio.NewReader(conn), nil); err != nil {
			outcomes["no response"]++
		} else {
			outcomes[resp.Status]++
			resp.Body.Close()
		}
	}
	return outcomes
}

const accepted = "202 Accepted"

// All connections stay open until the last response, so each proxy must hold them at once.
func TestProxiesHoldSurge(t *testing.T) {
	const count = 4000
	c := startProxiedCluster(t)
	for name, url := range c.urls {
		if outcomes := sendSurge(t, url, c.nodes[0].APIKey, count, nil); outcomes[accepted] != count {
			t.Errorf("%s: got %v", name, outcomes)
		}
	}
}

// The node is frozen while the requests arrive, so that it finds them all at once.
func TestNodePostponesGCInBurstUnlessGOGCIsSet(t *testing.T) {
	const count = 4000
	for gogc, want := range map[string]bool{"": true, "120": false} {
		p := appliancetest.StartProcess(t, t.TempDir(), "GOGC="+gogc, "FOREBAY_LOG_LEVEL=debug")
		p.Freeze()
		outcomes := sendSurge(t, p.URL, p.APIKey, count, func() { p.Signal(syscall.SIGCONT) })
		if outcomes[accepted] != count {
			t.Errorf("got %v", outcomes)
		}
		appliancetest.WaitUntilDrained(t, p.Admin())
		p.Signal(syscall.SIGTERM)
		must(t, "stop", p.Wait())
		if got := strings.Contains(p.LogTail(), "postponed garbage collection"); got != want {
			t.Errorf("GOGC=%s: garbage collection was postponed: %v", gogc, got)
		}
	}
}

func TestProxiesRecoverFromFrozenNode(t *testing.T) {
	t.Parallel()
	c := startProxiedCluster(t)
	c.nodes[2].Freeze()
	frozenAt := time.Now()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	const requestsPerKind = 20 // nginx chooses nodes at random
	var clients sync.WaitGroup
	for name, url := range c.urls {
		for i := range 2 * requestsPerKind {
			clients.Go(func() {
				prefer := []string{"", "wait=1"}[i%2]
				body := fmt.Sprintf(`{"channel":"archive","body":"x","client_ref":"%s-%d"}`, name, i)
				err := c.submit(ctx, url, prefer, strings.NewReader(body))
				if err != nil && name != "nginx" { // nginx retries by itself
					time.Sleep(500 * time.Millisecond) // like the supplied clients
					err = c.submit(ctx, url, prefer, strings.NewReader(body))
				}
				if err != nil {
					t.Errorf("%s, Prefer %q: %v", name, prefer, err)
				}
			})
		}
	}
	clients.Wait()
	t.Log("the last request was accepted after", time.Since(frozenAt))

	// The node now reads the submissions that nginx has repeated elsewhere.
	c.nodes[2].Signal(syscall.SIGCONT)
	c.nodes[2].WaitUntilReady(time.Minute)
	for _, p := range c.nodes {
		appliancetest.WaitUntilDrained(t, p.Admin())
	}
	conn, err := pgx.Connect(t.Context(), c.postgres.URL())
	must(t, "connect", err)
	defer conn.Close(t.Context())
	var stored, withKey int
	must(t, "count messages", conn.QueryRow(t.Context(), `SELECT count(*), count(nullif(idempotency_key, ''))
		FROM messages WHERE client_ref LIKE 'nginx-%' AND status = 'stored'`).Scan(&stored, &withKey))
	if stored != 2*requestsPerKind || withKey != requestsPerKind {
		t.Errorf("nginx: %d messages, %d with a key; want %d, half with a key", stored, withKey, 2*requestsPerKind)
	}
}

// A node that shuts down fails /readyz for 5 s, and then closes its port. Neither must look like a
// freeze, and nor must a request that waits for the database.
func TestProxiesLetSlowRequestsFinishDuringShutdown(t *testing.T) {
	t.Parallel()
	c := startProxiedCluster(t)
	c.postgres.Stop(pgtest.StopFast)
	var clients sync.WaitGroup
	for name, url := range c.urls {
		for range 4 * len(c.nodes) {
			upload, w := io.Pipe()
			clients.Go(func() {
				defer w.Close()
				// Late wakeups must not add up, or the upload would exceed http.read_timeout.
				start, interval := time.Now(), 9*time.Second/time.Duration(len(proxiedMessage))
				for i := range len(proxiedMessage) {
					io.WriteString(w, proxiedMessage[i:i+1])
					time.Sleep(time.Until(start.Add(time.Duration(i+1) * interval)))
				}
			})
			for prefer, body := range map[string]io.Reader{"": upload, "wait=7": strings.NewReader(proxiedMessage)} {
				clients.Go(func() {
					start := time.Now()
					err := c.submit(t.Context(), url, prefer, body)
					if d := time.Since(start); err != nil || d < 5*time.Second {
						t.Errorf("%s, Prefer %q: ended after %v: %v", name, prefer, d, err)
					}
				})
			}
		}
	}
	time.Sleep(500 * time.Millisecond)
	c.nodes[2].Signal(syscall.SIGTERM)
	clients.Wait()
}
