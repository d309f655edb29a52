package admin

import (
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
)

func TestProfilesNeedAdminRole(t *testing.T) {
	for _, path := range []string{"/debug/pprof/", "/debug/pprof/heap"} {
		f := newFixture(t)
		for _, role := range Roles {
			f.operators[0].Role = role.Name
			want := http.StatusForbidden
			if role.Name == RoleAdmin {
				want = http.StatusOK
			}
			got := serveRequest(f.OpsHandler(true), "GET", path, "",
				"Authorization", "Bearer "+adminToken)
			if got.Code != want {
				t.Errorf("%s as %s: got %d, want %d", path, role.Name, got.Code, want)
			}
		}
		if got := serveRequest(f.OpsHandler(true), "GET", path, ""); got.Code != 401 {
			t.Errorf("%s without a token: got %d, want 401", path, got.Code)
		}
		f.operators = nil // opens the status page and the metrics to local clients
		if got := serveRequest(f.OpsHandler(true), "GET", path, ""); got.Code != 403 {
			t.Errorf("%s while no token exists: got %d, want 403", path, got.Code)
		}
	}
}

func TestProfileIsAuditLogged(t *testing.T) {
	f := newFixture(t)
	got := serveRequest(f.SocketHandler(), "GET", "/debug/pprof/goroutine?debug=2", "")
	if !strings.Contains(got.Body.String(), t.Name()) {
		t.Errorf("got %d %s, want a goroutine dump", got.Code, got.Body)
	}
	entries := fmt.Sprintf("%s", f.cfg.AuditLog.LatestLines())
	for _, want := range []string{"runtime profile goroutine", "GET /debug/pprof/goroutine"} {
		if !strings.Contains(entries, want) {
			t.Errorf("the audit log lacks %q: %s", want, entries)
		}
	}
}

func TestCommandLineIsNotServed(t *testing.T) {
	got := serveRequest(newFixture(t).SocketHandler(), "GET", "/debug/pprof/cmdline", "")
	if got.Code != http.StatusNotFound || strings.Contains(got.Body.String(), os.Args[0]) {
		t.Errorf("got %d %s", got.Code, got.Body)
	}
}

// requestProfile requests a profile that takes d to record. It is not a CPU profile, because the
// CPU profiler does not work on virtual time.
func requestProfile(t *testing.T, l net.Listener, d time.Duration) *http.Response {
	t.Helper()
	response, err := sim.Client(t).Get(fmt.Sprintf(
		"http://:%s@%s/debug/pprof/allocs?seconds=%.0f", adminToken, l.Addr(), d.Seconds()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { response.Body.Close() })
	return response
}

func TestProfileOutlastsServerTimeouts(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f, l := newFixture(t), sim.Listen(t)
		serveInBackground(t, func(ctx context.Context) error { return f.ServeOpsListener(ctx, l) })
		for _, d := range []time.Duration{30 * time.Second, 2 * maxHandlerDuration} {
			start := time.Now()
			profile, err := gzip.NewReader(requestProfile(t, l, d).Body)
			if err == nil {
				_, err = io.Copy(io.Discard, profile)
			}
			if elapsed := time.Since(start); err != nil || elapsed != d {
				t.Errorf("a profile of %v ended after %v with the error %v", d, elapsed, err)
			}
		}
	})
}

func TestProfileDoesNotDelayShutdown(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f, l, start := newFixture(t), sim.Listen(t), time.Now()
		serveInBackground(t, func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			return f.ServeOpsListener(ctx, l)
		})
		requestProfile(t, l, time.Minute)
		if elapsed := time.Since(start); elapsed != time.Second {
			t.Errorf("the profile ended after %v, want 1s", elapsed)
		}
	})
}
