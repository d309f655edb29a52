package sim_test

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

// connect returns both ends of a connection from host a to host b.
func connect(t *testing.T) (a, b net.Conn, address string) {
	t.Helper()
	l, err := sim.NetworkOf(t).Host("b").Listen("tcp", ":0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = l.Close() })
	if a, err = sim.NetworkOf(t).Host("a").DialContext(t.Context(), "tcp", l.Addr().String()); err != nil {
		t.Fatal(err)
	}
	if b, err = l.Accept(); err != nil {
		t.Fatal(err)
	}
	return a, b, l.Addr().String()
}

func TestPartitionDelaysDataUntilItHeals(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		a, b, _ := connect(t)
		sim.NetworkOf(t).Partition("a", "b")
		time.AfterFunc(time.Minute, sim.NetworkOf(t).Heal)
		if _, err := io.WriteString(a, "hello"); err != nil {
			t.Fatal(err)
		}
		_ = a.Close()
		got, err := io.ReadAll(b)
		if elapsed := time.Since(sim.StartTime); string(got) != "hello" || err != nil || elapsed != time.Minute {
			t.Errorf("read %q, %v after %v; want hello after a minute", got, err, elapsed)
		}
	})
}

func TestOnlyTheClientReachesAnIsolatedHost(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		_, _, address := connect(t)
		sim.NetworkOf(t).Isolate("b")
		sim.Dial(t, address)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := sim.NetworkOf(t).Host("a").DialContext(ctx, "tcp", address); !errors.Is(err,
			context.DeadlineExceeded) {
			t.Errorf("dial: %v, want a timeout", err)
		}
	})
}

func TestConnectionResetDropsDataInFlight(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		a, b, _ := connect(t)
		_, _ = io.WriteString(a, "hello")
		sim.NetworkOf(t).ResetConnections("a")
		if got, err := io.ReadAll(b); len(got) > 0 || !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("read %q, %v; want a reset", got, err)
		}
	})
}

func TestDeadlinesEndBlockedCalls(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		a, _, _ := connect(t)
		_ = a.SetReadDeadline(sim.StartTime.Add(time.Second))
		_ = a.SetWriteDeadline(sim.StartTime.Add(3 * time.Second))
		if _, err := a.Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) ||
			time.Since(sim.StartTime) != time.Second {
			t.Errorf("read: %v after %v", err, time.Since(sim.StartTime))
		}
		moreThanTheBuffer := make([]byte, 5<<20)
		if _, err := a.Write(moreThanTheBuffer); !errors.Is(err, os.ErrDeadlineExceeded) ||
			time.Since(sim.StartTime) != 3*time.Second {
			t.Errorf("write: %v after %v", err, time.Since(sim.StartTime))
		}
	})
}

func TestDialWithoutListenerIsRefused(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		if _, err := sim.Dialer(t)(t.Context(), "tcp", "127.0.0.1:1"); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Errorf("dial: %v", err)
		}
	})
}
