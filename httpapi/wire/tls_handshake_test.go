package wire

import (
	"crypto/tls"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/sim"
)

const handshakeTestTimeout = 10 * time.Second

// runWithTLSServer runs test on virtual time, against a server that keeps at most maxConns.
func runWithTLSServer(t *testing.T, maxConns int, test func(t *testing.T, s *Server, addr string)) {
	config := newTLSListener(nil).(tlsListener).config
	sim.Run(t, func(t *testing.T) {
		s, addr := serveSimulated(t, config, 0)
		limits := *s.limits.Load()
		limits.ReadTimeout, limits.MaxConnections = handshakeTestTimeout, maxConns
		s.SetLimits(limits)
		test(t, s, addr)
	})
}

func newTLSClient(conn net.Conn) *tls.Conn {
	return tls.Client(conn, &tls.Config{InsecureSkipVerify: true})
}

// queueHandshake makes one handshake wait for a slot for d, and returns its connection.
func queueHandshake(t *testing.T, s *Server, addr string, d time.Duration) net.Conn {
	s.handshakeSlots.SetSize(0)
	time.AfterFunc(d, func() { s.handshakeSlots.SetSize(2) })
	conn := newTLSClient(sim.Dial(t, addr))
	if err := conn.Handshake(); err != nil {
		t.Errorf("handshake: %v", err)
	}
	return conn
}

func TestWaitForCPUDoesNotCountTowardHandshakeTimeout(t *testing.T) {
	runWithTLSServer(t, 10, func(t *testing.T, s *Server, addr string) {
		const wait = 10 * handshakeTestTimeout
		start := time.Now()
		conn := queueHandshake(t, s, addr, wait)
		if d := time.Since(start); d != wait {
			t.Errorf("the handshake took %v without a slot, want %v", d, wait)
		}
		time.Sleep(handshakeTestTimeout - time.Millisecond)
		if status := responseStatus(t, conn, plainRequest); status != http.StatusOK {
			t.Errorf("got %d", status)
		}
	})
}

// deafConn sends a ClientHello, and then never reads.
type deafConn struct{ net.Conn }

func (deafConn) Read([]byte) (int, error) { return 0, io.EOF }

func TestStalledTLSClientsAreBounded(t *testing.T) {
	for name, stall := range map[string]func(net.Conn){
		"silent": func(net.Conn) {},
		"trickling": func(conn net.Conn) {
			for _, b := range unfinishedClientHello(100, 200) {
				if _, err := conn.Write([]byte{b}); err != nil {
					return
				}
				time.Sleep(time.Second)
			}
		},
		"silent after its ClientHello": func(conn net.Conn) { _ = newTLSClient(deafConn{conn}).Handshake() },
	} {
		for surge, want := range map[time.Duration]time.Duration{
			0:               handshakeTestTimeout,
			4 * time.Second: 4*time.Second + handshakeTestTimeout,
			time.Minute:     maxHandshakeTimeoutFactor * handshakeTestTimeout,
		} {
			t.Run(name+"/surge of "+surge.String(), func(t *testing.T) {
				runWithTLSServer(t, 10, func(t *testing.T, s *Server, addr string) {
					conn, start := sim.Dial(t, addr), time.Now()
					go stall(conn)
					synctest.Wait()
					if n := s.handshakeSlots.TotalInUse(); n != 0 {
						t.Errorf("the client holds %d slots", n)
					}
					closedAfter := make(chan time.Duration, 1)
					go func() {
						_, _ = io.Copy(io.Discard, conn)
						closedAfter <- time.Since(start)
					}()
					for time.Since(start) < surge {
						queueHandshake(t, s, addr, time.Second).Close()
					}
					if got := <-closedAfter; got != want {
						t.Errorf("the connection was closed after %v, want %v", got, want)
					}
					time.Sleep(time.Hour) // lets the trickling end
				})
			})
		}
	}
}

func TestEvictedHandshakeStopsWaitingForSlot(t *testing.T) {
	runWithTLSServer(t, 5, func(t *testing.T, s *Server, addr string) {
		s.handshakeSlots.SetSize(0)
		for range 20 {
			go newTLSClient(sim.Dial(t, addr)).Handshake()
			synctest.Wait()
		}
		if n := s.OpenConns(); n != 5 {
			t.Errorf("%d connections are open, want 5", n)
		}
	})
}

func TestQueuedHandshakeIsServedAtShutdown(t *testing.T) {
	runWithTLSServer(t, 10, func(t *testing.T, s *Server, addr string) {
		stopped := make(chan error, 1)
		time.AfterFunc(time.Second, func() { stopped <- s.Shutdown(t.Context()) })
		conn := queueHandshake(t, s, addr, 2*time.Second)
		time.Sleep(time.Second)
		if status := responseStatus(t, conn, plainRequest); status != http.StatusOK {
			t.Errorf("got %d", status)
		}
		conn.Close()
		if err := <-stopped; err != nil {
			t.Error(err)
		}
	})
}
