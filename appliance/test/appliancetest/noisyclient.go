package appliancetest

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
)

const (
	// neighborEnvVar turns a test binary into a noisy neighbor. The value is the scenario's name,
	// the node's URL and an API key, separated by spaces.
	neighborEnvVar = "FOREBAYTEST_NEIGHBOR"
	// neighborReadyLine is what the neighbor's process prints once its load is running.
	neighborReadyLine = "ready\n"
)

// NeighborAddress is the IP address of a noisy neighbor. Neither the victim nor a proxy uses it.
const NeighborAddress = "127.0.0.2"

var neighborDialer = net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(NeighborAddress)}}

// RunNoisyNeighborIfRequested does nothing unless NoisyNeighborHarness.StartNeighbor has started
// this process. In that case, it generates the load until standard input is closed, and then exits.
func RunNoisyNeighborIfRequested() {
	args := strings.Fields(os.Getenv(neighborEnvVar))
	if len(args) == 0 {
		return
	}
	transport := &http.Transport{
		DialContext: neighborDialer.DialContext, MaxIdleConnsPerHost: 1000, DisableCompression: true,
	}
	c := &noisyClient{APITarget: APITarget{args[1], args[2], &http.Client{Transport: transport}}}
	scenarios := append([]NoisyNeighbor{ControlNeighbor}, NoisyNeighbors...)
	i := slices.IndexFunc(scenarios, func(n NoisyNeighbor) bool { return n.Name == args[0] })
	scenarios[i].start(c)
	fmt.Fprint(os.Stdout, neighborReadyLine)
	_, _ = io.Copy(io.Discard, os.Stdin)
	for _, socket := range c.sockets {
		socket.Close()
	}
	os.Exit(0)
}

// noisyClient generates a noisy neighbor's load. Its goroutines run until the process exits.
type noisyClient struct {
	APITarget
	sockets []io.Closer // referenced here so that the garbage collector does not close them
}

// rawHeaders returns the request line and headers of an authenticated request.
func (c *noisyClient) rawHeaders(requestLine string, fields ...string) string {
	return requestLine + " HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer " + c.APIKey + "\r\n" +
		strings.Join(append(fields, "", ""), "\r\n")
}

// connect opens a connection to the API. It returns nil if the connection fails.
func (c *noisyClient) connect() net.Conn {
	conn, err := neighborDialer.Dial("tcp", strings.TrimPrefix(c.URL, "http://"))
	if err != nil {
		return nil
	}
	c.sockets = append(c.sockets, conn)
	return conn
}

// holdConnections opens n connections, sends text on each, and leaves them open.
func (c *noisyClient) holdConnections(n int, text string) {
	for range n {
		if conn := c.connect(); conn != nil {
			go io.WriteString(conn, text)
		}
	}
}

// streamEndlessBatch sends a batch request that repeats line forever. It reads the response only if
// readResponse is set.
func (c *noisyClient) streamEndlessBatch(line string, readResponse bool) {
	conn := c.connect()
	if conn == nil {
		return
	}
	if readResponse {
		go io.Copy(io.Discard, conn)
	}
	go func() {
		_, err := io.WriteString(conn, c.rawHeaders("POST /v1/messages/batch",
			"Content-Type: application/x-ndjson", "Transfer-Encoding: chunked"))
		lines := strings.Repeat(line, 1000)
		for err == nil {
			_, err = fmt.Fprintf(conn, "%x\r\n%s\r\n", len(lines), lines)
		}
	}()
}

// floodConnections exceeds the concurrency limit of the neighbor's plan.
const floodConnections = 120

// floodRequests repeats a request without pause on each of floodConnections connections.
func (c *noisyClient) floodRequests(method, path, body string) {
	for range floodConnections {
		go func() {
			for {
				_, _, _ = c.request(method, path, body)
			}
		}()
	}
}

// startHangingReceiver returns the URL of a webhook receiver that never responds. The kernel
// completes the TCP handshakes and buffers the requests.
func (c *noisyClient) startHangingReceiver() (url string) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatalf("start the receiver: %v", err)
	}
	c.sockets = append(c.sockets, listener)
	return "http://" + listener.Addr().String() + "/x"
}

// submitBatch sends one batch of n messages. fieldsFor(i) returns the JSON fields of message i.
func (c *noisyClient) submitBatch(n int, fieldsFor func(int) string) {
	var lines strings.Builder
	for i := range n {
		lines.WriteString("{" + fieldsFor(i) + `,"body":"x"}` + "\n")
	}
	status, text, err := c.request(http.MethodPost, "/v1/messages/batch", lines.String(),
		"Content-Type", "application/x-ndjson")
	if err != nil || status != http.StatusOK || !strings.Contains(text, `"accepted"`) {
		log.Fatalf("send a batch: %d %.200s, %v", status, text, err)
	}
}
