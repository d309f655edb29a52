//go:build system

package wire

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/sim"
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

// helloWithKeyShares returns a ClientHello (RFC 8446 §4.1.2) with tiny key shares of an unknown
// group. The server keeps it while it waits for a second one.
func helloWithKeyShares(count int) []byte {
	sized := func(s string) string { return string([]byte{byte(len(s) >> 8), byte(len(s))}) + s }
	extensions := "\x00\x2b" + sized("\x02\x03\x04") + // TLS 1.3
		"\x00\x0a" + sized(sized("\x00\x1d")) + // X25519
		"\x00\x0d" + sized(sized("\x08\x04")) + // RSA-PSS
		"\x00\x33" + sized(sized(strings.Repeat("\x0a\x0a"+sized("k"), count)))
	hello := "\x03\x03" + strings.Repeat("\x00", 33) + sized("\x13\x01") + "\x01\x00" + sized(extensions)
	return []byte("\x16\x03\x01" + sized("\x01\x00"+sized(hello)))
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
	for _, count := range []int{240, 380, 1000, 3000} {
		hello := helloWithKeyShares(count)
		attacks[fmt.Sprintf("TLS/%d key shares", count)] = func(c trickleConn) { _, _ = c.Write(hello) }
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
				for range count {
					attack(trickleConn{Conn: sim.Dial(t, addr)})
				}
				// Count what closing the server frees, which excludes the clients.
				used, charged, open := liveMemory(), s.chargedBytes.Load()/count, s.OpenConns()
				time.Sleep(lingeringCloseTimeout)
				_ = s.Close()
				time.Sleep(lingeringCloseTimeout)
				used = (used - liveMemory()) / count
				t.Logf("each connection takes %d KiB, and is charged %d KiB", used>>10, charged>>10)
				if used > charged || open != count {
					t.Errorf("the charge is too low, or only %d connections are open", open)
				}
			})
		})
	}
}
