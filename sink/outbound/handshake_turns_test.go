package outbound

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http/httptest"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// compute stands for a small handshake that takes so long.
func compute(t *testing.T, turns *handshakeTurns, account string, duration time.Duration) {
	release, err := turns.acquire(t.Context(), account, 1)
	if err != nil {
		t.Error(err)
		return
	}
	time.Sleep(duration)
	release()
}

func TestAccountComputesOneHandshakeForEachCPU(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f, start := newFixture(t, nil), time.Now()
		f.transport.hasOperatorHosts = false
		for range runtime.GOMAXPROCS(0) {
			go compute(t, &f.transport.Pool.handshakeTurns, "eve", time.Second)
		}
		synctest.Wait()
		f.post("ann", "https://ann.example.com")
		ann := time.Since(start)
		f.post("eve", "https://eve.example.com")
		if eve := time.Since(start); ann != 0 || eve != time.Second {
			t.Errorf("ann waited %v and eve %v, want 0s and 1s", ann, eve)
		}
	})
}

func TestWaitForATurnDoesNotCountTowardTheHandshakeTimeout(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const wait = 2 * tlsHandshakeTimeout
		f := newFixture(t, func(s *httptest.Server) {
			s.TLS.MaxVersion = tls.VersionTLS12 // the client waits for a second flight
			s.TLS.VerifyConnection = func(tls.ConnectionState) error {
				<-t.Context().Done()
				return nil
			}
		})
		f.transport.hasOperatorHosts = false
		for range runtime.GOMAXPROCS(0) {
			go compute(t, &f.transport.Pool.handshakeTurns, "ann", wait)
		}
		synctest.Wait()
		start := time.Now()
		_, err := f.try("ann", testURL, time.Minute)
		got, want := time.Since(start), wait+tlsHandshakeTimeout
		if !errors.Is(err, context.DeadlineExceeded) || got != want {
			t.Errorf("got %v after %v, want a timeout after %v", err, got, want)
		}
	})
}

func TestCheapHandshakePassesAccountsWithCostlyOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const cost, rounds = 200 * time.Millisecond, 10
		var turns handshakeTurns
		var flood sync.WaitGroup
		for i := range rounds * 2 * runtime.GOMAXPROCS(0) {
			flood.Go(func() {
				for range 3 {
					compute(t, &turns, fmt.Sprint(i), cost)
				}
			})
		}
		time.Sleep(rounds*cost + cost/2)
		start := time.Now()
		compute(t, &turns, "ann", 0)
		if got := time.Since(start); got != cost/2 {
			t.Errorf("waited %v, want the %v until the next turn ends", got, cost/2)
		}
		flood.Wait()
		time.Sleep(turnHistory + time.Second)
		if got := turns.small.TotalInUse(); got != 0 {
			t.Errorf("%d units have leaked", got)
		}
	})
}

func TestSilentServerHoldsNoTurn(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var f *fixture
		var held []int64
		pause := func() {
			time.Sleep(time.Second)
			held = append(held, f.transport.Pool.handshakeTurns.small.TotalInUse())
		}
		f = newFixture(t, func(s *httptest.Server) {
			s.TLS.MaxVersion = tls.VersionTLS12 // the client waits for two flights
			s.TLS.VerifyConnection = func(tls.ConnectionState) error { pause(); return nil }
			s.TLS.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
				pause()
				return s.TLS, nil
			}
		})
		f.post("eve", testURL)
		if fmt.Sprint(held) != "[0 0]" {
			t.Errorf("units held during the server's pauses: got %v, want [0 0]", held)
		}
	})
}

func TestProviderHandshakeDoesNotWaitBehindItsAccount(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f, start := newFixture(t, nil), time.Now()
		var flood sync.WaitGroup
		for range 10 * runtime.GOMAXPROCS(0) {
			flood.Go(func() { compute(t, &f.transport.Pool.handshakeTurns, "eve", time.Second/10) })
		}
		synctest.Wait()
		f.post("eve", testURL)
		if got := time.Since(start); got != 0 {
			t.Errorf("waited %v, want 0s", got)
		}
		flood.Wait()
	})
}

func TestLargeHandshakeDoesNotWaitForTheBacklogsOfOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var turns handshakeTurns
		var flood sync.WaitGroup
		computeLarge := func(account string) {
			release, _ := turns.acquire(t.Context(), account, largeHandshakeBytes+1)
			release()
		}
		for i := range maxLargeHandshakes {
			for range 10 * runtime.GOMAXPROCS(0) {
				flood.Go(func() { compute(t, &turns, fmt.Sprint(i), time.Second) })
			}
			synctest.Wait()
			flood.Go(func() { computeLarge(fmt.Sprint(i)) })
		}
		synctest.Wait()
		start := time.Now()
		computeLarge("ann")
		if got := time.Since(start); got != 0 {
			t.Errorf("waited %v, want 0s", got)
		}
		flood.Wait()
	})
}
