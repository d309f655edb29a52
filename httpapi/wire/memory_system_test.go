//go:build system

package wire

import (
	"crypto/tls"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"forebay/appliance/testenv/sim"
)

func liveMemory() int64 {
	synctest.Wait()
	runtime.GC()
	runtime.GC() // empties the pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc + m.StackInuse)
}

// trickleConn waits for the server after each KiB, so that the simulated network buffers no more.
type trickleConn struct {
	net.Conn
	isDeaf bool
}

func (c trickleConn) Write(p []byte) (int, error) {
	for part := range slices.Chunk(p, 1<<10) {
		_, _ = c.Conn.Write(part)
		synctest.Wait()
	}
	return len(p), nil
}

func (c trickleConn) Read(p []byte) (int, error) {
	if c.isDeaf {
		return 0, io.EOF
	}
	return c.Conn.Read(p)
}

// The test is not parallel, because it measures the memory of the whole process. It is a system
// test so that it does not run with the race detector, which makes stacks larger.
func TestStalledConnectionsStayWithinTheirCharge(t *testing.T) {
	const start = "POST / HTTP/1.1\r\nHost: x\r\n"
	const bodyFollows = "Content-Length: 99999\r\n\r\n"
	encrypt := func(c net.Conn) *tls.Conn {
		return tls.Client(c, &tls.Config{InsecureSkipVerify: true, DynamicRecordSizingDisabled: true})
	}
	attacks := map[string]func(trickleConn){
		"TLS/announced record": func(c trickleConn) { _, _ = c.Write([]byte{22, 3, 1, 64, 0}) },
		"TLS/large records":    func(c trickleConn) { _, _ = c.Write(unfinishedClientHello(27<<10, 16<<10)) },
		"TLS/small records":    func(c trickleConn) { _, _ = c.Write(unfinishedClientHello(20<<10, 100)) },
		"TLS/only ClientHello": func(c trickleConn) { _ = encrypt(trickleConn{c.Conn, true}).Handshake() },
	}
	for name, request := range map[string]string{
		"ordinary":        start + headerFields(12, 40) + bodyFollows,
		"large body":      start + bodyFollows + strings.Repeat("x", 40_000),
		"long line":       start + "A: " + strings.Repeat("x", 19_000),
		"long target":     "POST /" + strings.Repeat("a", 19_000) + "%41" + start[6:] + bodyFollows,
		"long fields":     start + headerFields(98, 190) + bodyFollows,
		"short fields":    start + headerFields(98, 0) + bodyFollows,
		"too many fields": start + headerFields(600, 0),
		"announced trailers": start + "Transfer-Encoding: chunked\r\nTrailer: " +
			strings.ReplaceAll(headerFields(4000, 0), ":\r\n", ",") + "\r\n\r\n",
	} {
		attacks["plain/"+name] = func(c trickleConn) { _, _ = io.WriteString(c, request) }
		attacks["TLS/"+name] = func(c trickleConn) { _, _ = io.WriteString(encrypt(c), request) }
	}
	configs := map[string]*tls.Config{"TLS": newTLSListener(nil).(tlsListener).config}
	for name, attack := range attacks {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				const count = 200
				protocol, _, _ := strings.Cut(name, "/")
				s, addr := serveSimulated(t, configs[protocol], 0)
				before := liveMemory()
				for range count {
					attack(trickleConn{Conn: sim.Dial(t, addr)})
				}
				used, charged := (liveMemory()-before)/count, s.chargedBytes.Load()/count
				t.Logf("each connection takes %d KiB, and is charged %d KiB", used>>10, charged>>10)
				if used > charged || s.OpenConns() != count {
					t.Errorf("the charge is too low, or only %d connections are open", s.OpenConns())
				}
			})
		})
	}
}
