package admin

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
)

// TestNonLoopbackHostHeaderRequiresToken calls a loopback listener with various Host headers. In a
// DNS rebinding attack, another site's name resolves to 127.0.0.1 and the browser sends that name
// as Host. Such a request must not reveal anything.
func TestNonLoopbackHostHeaderRequiresToken(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := newFixture(t)
		f.tokensHidden.Store(true)
		l := sim.Listen(t)
		serveInBackground(t, func(ctx context.Context) error { return f.ServeOpsListener(ctx, l) })
		client := sim.Client(t)
		get := func(host, path, token string) (int, string) {
			req, err := http.NewRequestWithContext(t.Context(), "GET", "http://"+l.Addr().String()+path, nil)
			if err != nil {
				t.Fatal(err)
			}
			req.Host = host
			if token != "" {
				req.Header.Set("Authorization", "Bearer "+token)
			}
			resp, err := client.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			if err != nil {
				t.Fatal(err)
			}
			return resp.StatusCode, string(body)
		}
		for _, host := range []string{l.Addr().String(), "127.0.0.1", "localhost:9090", "LOCALHOST", "localhost.",
			"forebay.localhost:9090",
			"[::1]:9090", "[::1]"} {
			for _, path := range []string{"/status.json", "/metrics"} {
				for exist, want := range map[bool]int{false: 200, true: 401} {
					f.tokensHidden.Store(!exist)
					if code, body := get(host, path, ""); code != want {
						t.Errorf("%s with Host %q, tokens exist %v: got %d %s, want %d",
							path, host, exist, code, body, want)
					}
				}
			}
		}
		for _, host := range []string{
			"evil.example:9090", "evil.example", "localhost.evil.example", "127.0.0.1.evil.example:9090",
			"notlocalhost", "2130706433:9090", "0x7f.1", "192.0.2.7:9090", "[2001:db8::7]:9090",
		} {
			for _, path := range []string{"/status.json", "/metrics", "/nothing"} {
				f.tokensHidden.Store(true)
				if code, body := get(host, path, ""); code != 403 {
					t.Errorf("%s with Host %q, before any token exists: got %d %s, want 403", path, host, code, body)
				}
				f.tokensHidden.Store(false)
				code, body := get(host, path, "")
				if code != 401 || !strings.Contains(body, "a valid token is needed") {
					t.Errorf("%s with Host %q: got %d %s, want 401", path, host, code, body)
				}
			}
			// With a token, any Host is allowed, as when Prometheus scrapes through a proxy or a
			// service name.
			for _, token := range []string{adminToken, metricsToken} {
				if code, _ := get(host, "/metrics", token); code != 200 {
					t.Errorf("Host %q with a token: got %d, want 200", host, code)
				}
			}
			if code, body := get(host, "/readyz", ""); code != 200 || strings.Contains(body, "db.internal") {
				t.Errorf("/readyz with Host %q: got %d %s, want 200 without details", host, code, body)
			}
		}
	})
}

// While no operator tokens exist, a request must get 403 if its Host header names a foreign host,
// such as evil.example instead of localhost. Health checks are exempt.
func TestForeignHostHeaderIsForbiddenWhenNoTokensExist(t *testing.T) {
	f := newFixture(t, func(f *fixture) { f.operators = nil })
	for target, want := range map[string]int{
		"http://evil.example:9090/status.json": 403, "http://localhost:9090/status.json": 200,
		"http://evil.example:9090/healthz": 200,
	} {
		got, r := httptest.NewRecorder(), httptest.NewRequest("GET", target, nil)
		r.RemoteAddr = "127.0.0.1:4711"
		f.OpsHandler(true).ServeHTTP(got, r)
		if got.Code != want {
			t.Errorf("%s: %d %s, want %d", target, got.Code, got.Body, want)
		}
	}
}

// A request that shows signs of a proxy on this machine needs a token even while none exists, and
// even if its Host header is localhost.
func TestProxiedRequestRequiresToken(t *testing.T) {
	f := newFixture(t, func(f *fixture) { f.operators = nil })
	get := func(listensOnLoopback bool, modify func(*http.Request)) int {
		r := httptest.NewRequest("GET", "http://localhost:9090/status.json", nil)
		r.RemoteAddr = "127.0.0.1:4711"
		modify(r)
		got := httptest.NewRecorder()
		f.OpsHandler(listensOnLoopback).ServeHTTP(got, r)
		return got.Code
	}
	if got := get(true, func(*http.Request) {}); got != 200 {
		t.Errorf("local request: got %d, want 200", got)
	}
	if got := get(false, func(*http.Request) {}); got != 403 {
		t.Errorf("non-loopback listener: got %d, want 403", got)
	}
	nonLocalRequests := map[string]func(*http.Request){
		"HTTP/1.0":    func(r *http.Request) { r.Proto, r.ProtoMinor = "HTTP/1.0", 0 },
		"remote peer": func(r *http.Request) { r.RemoteAddr = "192.0.2.7:4711" },
		"no peer":     func(r *http.Request) { r.RemoteAddr = "" },
	}
	for _, name := range []string{"Forwarded", "Via", "X-Real-Ip", "X-Forwarded-For", "X-Forwarded-Host",
		"X-Forwarded-Proto",
		"X-Forwarded-Port", "X-Forwarded-Server"} {
		nonLocalRequests[name] = func(r *http.Request) { r.Header.Set(name, "127.0.0.1") }
	}
	for name, modify := range nonLocalRequests {
		if got := get(true, modify); got != 403 {
			t.Errorf("%s: got %d, want 403", name, got)
		}
	}
}
