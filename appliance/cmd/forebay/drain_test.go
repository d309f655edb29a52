package main

import (
	"io"
	"net/http"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/httpapi/admin"
)

// TestDrainWaitsForTheNextProcess: while that starts, systemd has the socket, and nobody answers.
func TestDrainWaitsForTheNextProcess(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		var silent atomic.Bool
		silent.Store(true)
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if silent.Swap(false) {
				<-r.Context().Done() // the client has given up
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
		began := time.Now()
		if again, err := waitForExit(t.Context(), a, c, began); !again || err != nil {
			t.Errorf("got %v, %v; want that another process answers", again, err)
		}
		if took, want := time.Since(began), 10*time.Second+100*time.Millisecond; took != want {
			t.Errorf("it took %v, want %v: one request that times out, and one pause", took, want)
		}
	})
}
