//go:build bench

package benchmark

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"testing"
	"time"

	"forebay/appliance/internal/loadtest"
)

const (
	surgeConnections = 10_000
	// surgeLoadEnvVar makes the test binary run as surgeClients. Its value is a surgeLoad in JSON.
	surgeLoadEnvVar = "FOREBAY_TEST_SURGE_LOAD"
)

// surgeLoad describes what surgeClients send.
type surgeLoad struct {
	URLs, APIKeys []string
	WhatsApp      bool // instead of events
	Duration      time.Duration
	BurstInterval time.Duration // 0 makes every connection send without pause
	// NewConnections makes each burst open its connections, which counts toward its latency.
	NewConnections bool
}

// surgeResult is what surgeClients measured. For bursts, BurstP99s replaces Latency.
type surgeResult struct {
	loadtest.Result
	BurstP99s []float64 // of each burst, in ms and in ascending order
}

// p99 returns the p99 in ms, which for bursts is that of the median burst.
func (r surgeResult) p99() float64 {
	if n := len(r.BurstP99s); n > 0 {
		return (r.BurstP99s[(n-1)/2] + r.BurstP99s[n/2]) / 2
	}
	return r.Latency.P99
}

// surgeClients is a process that sends on surgeConnections connections. In the benchmark's own
// process, its goroutines would keep the receivers waiting, and so distort the times of arrival.
//
// The process prints a line once it is connected, starts when it reads a line, and then prints its
// result. It exits when its input is closed.
type surgeClients struct {
	cmd    *exec.Cmd
	input  io.WriteCloser
	output *bufio.Reader
}

// connectSurgeClients returns once all connections are open.
func connectSurgeClients(b *testing.B, load surgeLoad) *surgeClients {
	loadJSON, err := json.Marshal(load)
	mustSucceed(b, err)
	cmd := exec.CommandContext(b.Context(), os.Args[0])
	// Each garbage collection scans a stack for every connection, on the CPUs that the node needs.
	cmd.Env = append(os.Environ(), "GOGC=400", surgeLoadEnvVar+"="+string(loadJSON))
	cmd.Stderr = os.Stderr
	input, err := cmd.StdinPipe()
	mustSucceed(b, err)
	output, err := cmd.StdoutPipe()
	mustSucceed(b, err)
	mustSucceed(b, cmd.Start())
	c := &surgeClients{cmd, input, bufio.NewReader(output)}
	b.Cleanup(c.disconnect)
	_, err = c.output.ReadString('\n')
	must(b, "connect clients", err)
	return c
}

// send runs the load, and returns after the last response.
func (c *surgeClients) send() (result surgeResult, err error) {
	if _, err := fmt.Fprintln(c.input); err != nil {
		return result, fmt.Errorf("start clients: %w", err)
	}
	if err := json.NewDecoder(c.output).Decode(&result); err != nil {
		return result, fmt.Errorf("read clients' result: %w", err)
	}
	return result, nil
}

func (c *surgeClients) disconnect() {
	c.input.Close()
	c.cmd.Wait()
}

// runSurgeClients is the main function of the surgeClients process.
func runSurgeClients(loadJSON string) (err error) {
	var load surgeLoad
	if err := json.Unmarshal([]byte(loadJSON), &load); err != nil {
		return fmt.Errorf("parse load: %w", err)
	}
	waitForStart := func() {
		runtime.GC() // or the garbage from connecting would be collected during the measurement
		fmt.Println("connected")
		fmt.Scanln()
	}
	var result surgeResult
	if load.BurstInterval > 0 {
		result, err = sendBursts(load, waitForStart)
	} else {
		config := load.lastingConfig()
		config.OnStart = waitForStart
		result.Result, err = loadtest.Run(context.Background(), config)
	}
	if err != nil {
		return fmt.Errorf("run load: %w", err)
	}
	if err := json.NewEncoder(os.Stdout).Encode(result); err != nil {
		return fmt.Errorf("print result: %w", err)
	}
	fmt.Scanln()
	return nil
}

// requestAppender returns a function that appends the ith request of the load.
func (l surgeLoad) requestAppender() func(dst []byte, i uint64) []byte {
	step := ladderStep{events: true, idempotency: true}
	if !l.WhatsApp {
		return step.loadConfig(l.URLs, l.APIKeys, l.Duration).AppendRequest
	}
	return func(dst []byte, i uint64) []byte {
		return step.appendRequest(dst, l.APIKeys[rand.N(len(l.APIKeys))], whatsAppReminder(i))
	}
}

func (l surgeLoad) lastingConfig() loadtest.Config {
	c := ladderStep{}.loadConfig(l.URLs, l.APIKeys, l.Duration)
	c.Connections, c.AppendRequest = surgeConnections, l.requestAppender()
	dial, slots := c.Dial, make(chan struct{}, 200) // more could overflow the listen queue
	c.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		slots <- struct{}{}
		defer func() { <-slots }()
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		conn.(*net.TCPConn).SetLinger(0) // sockets in TIME_WAIT would use up the local ports
		conn.SetDeadline(time.Now().Add(c.Timeout))
		if _, err = conn.Write(l.warmUpRequest()); err == nil {
			_, err = readStatus(bufio.NewReader(conn))
		}
		if err != nil {
			conn.Close()
			return nil, fmt.Errorf("warm up: %w", err)
		}
		return lingeringConn{conn}, nil
	}
	return c
}

func whatsAppReminder(i uint64) string {
	return fmt.Sprintf(`{"channel":"whatsapp","to":"+491701%07d","body":"This is a `+
		`reminder of your appointment tomorrow at 10:30. Please bring your card."}`, i)
}

// warmUpRequest submits a message that needs no delivery, because the node closes a new connection
// if its first request takes too long to come.
func (l surgeLoad) warmUpRequest() []byte {
	apiKey := l.APIKeys[rand.N(len(l.APIKeys))]
	return ladderStep{}.appendRequest(nil, apiKey, `{"channel":"archive","body":"warm-up"}`)
}

func readStatus(r *bufio.Reader) (int, error) {
	response, err := http.ReadResponse(r, nil)
	if err != nil {
		return 0, err
	}
	return response.StatusCode, response.Body.Close() // reads the rest of the body
}

// lingeringConn puts off Close until the measurement is over. Closing all connections after the
// last request would keep the node busy while it delivers.
type lingeringConn struct{ net.Conn }

func (c lingeringConn) Close() error {
	time.AfterFunc(burstInterval+arrivalGracePeriod, func() { c.Conn.Close() })
	return nil
}
