package main

import (
	"io"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

// While Forebay restarts, systemd holds the socket open, so requests hang until the new process is
// ready. waitForExit must keep polling until the new process responds.
func TestDrainWaitsForRestartedProcess(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		var shouldHang atomic.Bool
		shouldHang.Store(true)
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if shouldHang.Swap(false) {
				<-r.Context().Done() // hang until the client times out
				return
			}
			_, _ = w.Write([]byte(`{"uptime_seconds":1}`))
		}))
		c, err := admin.NewClient(server.URL, "")
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		c.Dial = sim.Dialer(t)
		a := &app{serverURL: server.URL, stderr: io.Discard}
		start := time.Now()
		if restarted, err := waitForExit(t.Context(), a, c, start); !restarted || err != nil {
			t.Errorf("got restarted = %v, err = %v; want true, nil", restarted, err)
		}
		if elapsed, want := time.Since(start), 10*time.Second+100*time.Millisecond; elapsed != want {
			t.Errorf("waited %v, want %v (one request timeout plus one poll interval)", elapsed, want)
		}
	})
}
