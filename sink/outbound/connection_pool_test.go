package outbound

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/sim"
)

func TestIdleConnectionsTimeOut(t *testing.T) {
	runWithBothProtocols(t, func(_ *testing.T, f *fixture) {
		f.post("a", testURL)
		time.Sleep(idleTimeout - time.Nanosecond)
		f.wantSockets(1, 1)
		time.Sleep(time.Nanosecond)
		f.wantSockets(1, 0)
	})
}

func TestConnectionsOfABurstAreGivenUp(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.postConcurrently(20, "a", testURL+"?1s")
		for range 60 {
			f.postConcurrently(2, "a", testURL+"?1s")
		}
		f.wantSockets(20, 2)
	})
}

func TestConnectionClosedByServerIsNotCounted(t *testing.T) {
	runWithBothProtocols(t, func(t *testing.T, f *fixture) {
		f.post("a", testURL)
		f.server.CloseClientConnections()
		f.wantSockets(1, 0)
		if pool := f.transport.Pool; pool.count != 0 || len(pool.idleByOrigin) != 0 {
			t.Errorf("the pool still has the connection: %+v", pool)
		}
	})
}

func TestManyHostsStayWithinLimitAndSpareBystander(t *testing.T) {
	testenv.SkipIfShort(t)
	runWithBothProtocols(t, func(t *testing.T, f *fixture) {
		const limit = 10
		f.transport.Pool.SetLimit(limit)
		f.post("bystander", testURL)
		f.post("hostile", testURL) // reusing the connection does not make it this account's
		var hanging sync.WaitGroup
		defer hanging.Wait()
		for i := range 4 {
			hanging.Go(func() { _, _ = f.try("hostile", fmt.Sprintf("https://%s:%d", deadAddr, 1+i), time.Second) })
		}
		f.wantSockets(5, 5)
		start := time.Now()
		for i := range 100 {
			f.post("hostile", fmt.Sprintf("https://host%d.example.com", i))
		}
		if peak := f.counts().peak; peak != limit || time.Since(start) != 0 {
			t.Errorf("got %d sockets at once and waited %v, want %d and no wait", peak, time.Since(start), limit)
		}
		f.post("bystander", testURL)
		f.wantSockets(105, limit)

		f.transport.Pool.SetLimit(5)
		f.post("bystander", testURL)
		f.wantSockets(105, 5)
	})
}

func TestRequestsDoNotWaitIfAllConnectionsAreBusy(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t, nil)
		f.transport.Pool.SetLimit(2)
		start := time.Now()
		f.postConcurrently(3, "a", testURL+"?1s")
		if elapsed := time.Since(start); elapsed != time.Second {
			t.Errorf("the requests took %v, want 1s", elapsed)
		}
		f.wantSockets(3, 2)
	})
}
