package outbound

import (
	"crypto/tls"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/http2"

	"forebay/appliance/test/testenv/sim"
)

func newHTTP2Fixture(t *testing.T, configure func(*httptest.Server)) *fixture {
	f := newFixture(t, configure)
	f.usesHTTP2 = true
	return f
}

func (f *fixture) wantProtocol(want string) {
	f.t.Helper()
	if got := f.post("a", testURL); !strings.HasPrefix(got, want) {
		f.t.Errorf("got %q, want %s", got, want)
	}
}

func withMaxStreams(n int) func(*httptest.Server) {
	return func(s *httptest.Server) { s.Config.HTTP2 = &http.HTTP2Config{MaxConcurrentStreams: n} }
}

// withHTTP2Server replaces the server's implementation of HTTP/2.
func withHTTP2Server(serve func(*tls.Conn)) func(*httptest.Server) {
	return func(s *httptest.Server) {
		s.Config.TLSNextProto = map[string]func(*http.Server, *tls.Conn, http.Handler){
			"h2": func(_ *http.Server, conn *tls.Conn, _ http.Handler) { serve(conn) },
		}
	}
}

// onHTTP2Request makes the server call respond at the end of each request with HTTP/2.
func onHTTP2Request(respond func(framer *http2.Framer, stream uint32)) func(*httptest.Server) {
	return withHTTP2Server(func(conn *tls.Conn) {
		_, _ = io.CopyN(io.Discard, conn, int64(len(http2.ClientPreface)))
		framer := http2.NewFramer(conn, conn)
		_ = framer.WriteSettings()
		for {
			frame, err := framer.ReadFrame()
			if err != nil {
				return
			}
			if data, ok := frame.(*http2.DataFrame); ok && data.StreamEnded() {
				respond(framer, data.StreamID)
			}
		}
	})
}

// writeStatus200 uses entry 8 of HPACK's static table (RFC 7541, appendix A).
func writeStatus200(framer *http2.Framer, stream uint32) {
	_ = framer.WriteHeaders(http2.HeadersFrameParam{StreamID: stream, BlockFragment: []byte{0x80 | 8},
		EndHeaders: true, EndStream: true})
}

func TestBurstToNewHostOpensOneConnection(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newHTTP2Fixture(t, nil)
		f.postConcurrently(100, "a", testURL+"?1s")
		f.wantProtocol("HTTP/2")
		f.wantSockets(1, 1)
	})
}

func TestRequestsNeverQueueForAConnection(t *testing.T) {
	for name, configure := range map[string]func(*httptest.Server){
		"few streams":   withMaxStreams(2),
		"only HTTP/1.1": func(s *httptest.Server) { s.TLS.NextProtos = []string{"http/1.1"} },
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				f := newHTTP2Fixture(t, configure)
				start := time.Now()
				f.postConcurrently(30, "a", testURL+"?1s")
				f.postConcurrently(30, "a", testURL+"?1s")
				if elapsed, dialed := time.Since(start), f.counts().dialed; elapsed != 2*time.Second || dialed > 30 {
					t.Errorf("took %v and %d connections, want 2s and at most 30", elapsed, dialed)
				}
			})
		})
	}
}

func TestAccountsShareOnlyIdleConnections(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newHTTP2Fixture(t, nil)
		f.post("bystander", testURL)
		var wg sync.WaitGroup
		defer wg.Wait()
		wg.Go(func() { f.postConcurrently(10, "hostile", testURL+"?10s") })
		f.wantSockets(1, 1)
		f.post("bystander", testURL)
		f.wantSockets(2, 2)
	})
}

func TestTimeoutRetiresConnectionButSparesItsOtherRequests(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newHTTP2Fixture(t, nil)
		f.wantProtocol("HTTP/2")
		var wg sync.WaitGroup
		wg.Go(func() { f.post("a", testURL+"?10s") })
		if _, err := f.try("a", testURL+"?10s", time.Second); err == nil {
			t.Error("the request did not time out")
		}
		f.wantProtocol("HTTP/2")
		wg.Wait()
		f.wantSockets(2, 1)
	})
}

func TestPingDetectsDeadConnection(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newHTTP2Fixture(t, nil)
		f.wantProtocol("HTTP/2")
		sim.NetworkOf(t).Isolate("node")
		start := time.Now()
		if _, err := f.try("a", testURL, time.Hour); err == nil || time.Since(start) != 30*time.Second {
			t.Errorf("got error %v after %v, want an error after 30s", err, time.Since(start))
		}
		sim.NetworkOf(t).Heal()
		f.wantProtocol("HTTP/2")
	})
}

func TestOnlyUnprocessedHTTP2RequestsAreRepeated(t *testing.T) {
	reset := func(code http2.ErrCode) func(*http2.Framer, uint32) {
		return func(framer *http2.Framer, stream uint32) { _ = framer.WriteRSTStream(stream, code) }
	}
	for name, test := range map[string]struct {
		respond       func(*http2.Framer, uint32)
		http2Requests int32
		succeeds      bool
	}{
		"refused":           {reset(http2.ErrCodeRefusedStream), 2, true},
		"HTTP/1.1 required": {reset(http2.ErrCodeHTTP11Required), 1, true},
		"protocol error":    {reset(http2.ErrCodeProtocol), 1, false},
		"internal error":    {reset(http2.ErrCodeInternal), 1, false},
		"GOAWAY before":     {func(f *http2.Framer, _ uint32) { _ = f.WriteGoAway(0, http2.ErrCodeNo, nil) }, 2, true},
		"GOAWAY after": {func(f *http2.Framer, id uint32) {
			_ = f.WriteGoAway(id, http2.ErrCodeNo, nil)
		}, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				var requests atomic.Int32
				f := newHTTP2Fixture(t, onHTTP2Request(func(framer *http2.Framer, stream uint32) {
					requests.Add(1)
					test.respond(framer, stream)
				}))
				_, err := f.try("a", testURL, time.Second)
				if (err == nil) != test.succeeds || requests.Load() != test.http2Requests {
					t.Errorf("got error %v after %d requests with HTTP/2, want %+v", err, requests.Load(), test)
				}
			})
		})
	}
}

func TestServerThatOnlyOffersHTTP2LosesNoRequest(t *testing.T) {
	for name, serve := range map[string]func(*tls.Conn){
		"closes": func(*tls.Conn) {},
		"silent": func(conn *tls.Conn) { _, _ = io.Copy(io.Discard, conn) },
		"speaks HTTP/1.1": func(conn *tls.Conn) {
			_, _ = io.WriteString(conn, "HTTP/1.1 400 Bad Request\r\n\r\n")
			_, _ = io.Copy(io.Discard, conn)
		},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				f := newHTTP2Fixture(t, withHTTP2Server(serve))
				f.wantProtocol("HTTP/1.1")
				f.wantProtocol("HTTP/1.1")
				f.wantSockets(2, 1)
			})
		})
	}
}

func TestFailureWithHTTP2FallsBackForAnHour(t *testing.T) {
	for name, fail := range map[string]http.HandlerFunc{
		"reset":  func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
		"hangs":  func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() },
		"status": func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusUnauthorized) },
		"long headers": func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("X", strings.Repeat("x", 20<<10))
		},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				f := newHTTP2Fixture(t, nil)
				f.handle = func(w http.ResponseWriter, r *http.Request) {
					if r.URL.Path == "/fail" {
						fail(w, r)
					}
				}
				_, _ = f.try("a", testURL+"fail", time.Second)
				time.Sleep(time.Hour - time.Nanosecond)
				f.wantProtocol("HTTP/1.1")
				time.Sleep(time.Nanosecond)
				f.wantProtocol("HTTP/2")
			})
		})
	}
}

func TestFloodOfFramesClosesConnectionAndIsNotLogged(t *testing.T) {
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	defer log.SetFlags(log.Flags())
	log.SetOutput(FilterHTTP2Log(&logged))
	log.SetFlags(0)
	log.Print("another line")
	sim.Run(t, func(t *testing.T) {
		f := newHTTP2Fixture(t, onHTTP2Request(func(framer *http2.Framer, stream uint32) {
			writeStatus200(framer, stream)
			time.Sleep(time.Second)
			for range 2 * readAllowancePerRequest / 1024 {
				_ = framer.WriteRawFrame(0xff, 0, 0, make([]byte, 1024)) // an unknown type is ignored
			}
		}))
		f.post("a", testURL)
		f.wantSockets(1, 1)
		time.Sleep(2 * time.Second)
		f.wantSockets(1, 0)
	})
	if got := logged.String(); got != "another line\n" {
		t.Errorf("logged %.200q", got)
	}
}

func TestAccountWithManyClosedConnectionsGetsHTTP1ForAWhile(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newHTTP2Fixture(t, nil)
		f.transport.Pool.SetLimit(4 * connectionsPerLingering)
		post := func(account, host, want string) {
			t.Helper()
			if got := f.post(account, "https://"+host+".example.com"); !strings.HasPrefix(got, want) {
				t.Errorf("%s: got %q, want %s", host, got, want)
			}
			f.server.CloseClientConnections()
			synctest.Wait()
		}
		post("a", "first", "HTTP/2")
		post("a", "second", "HTTP/2")
		post("a", "third", "HTTP/1.1")
		post("b", "bystander", "HTTP/2")
		time.Sleep(http2Config.SendPingTimeout)
		synctest.Wait()
		post("a", "third", "HTTP/2")
	})
}
