package postgres

import (
	"crypto/tls"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/prometheus/client_golang/prometheus/testutil"

	"forebay/sink"
)

// TestOnlyVerifyingTLSModesUseSystemRootCAs checks which TLS modes get root CAs. A mode that
// verifies the server's certificate must get the current system root CAs. The other modes must get
// none.
func TestOnlyVerifyingTLSModesUseSystemRootCAs(t *testing.T) {
	for mode, wantSystemRoots := range map[string]bool{
		"verify-full": true, "require": false, "prefer": false, "disable": false,
	} {
		p, err := Config{URL: "postgres://u@a,b/d?sslmode=" + mode}.poolConfig()
		if err != nil {
			t.Fatal(err)
		}
		cc := p.ConnConfig.Copy()
		if err := p.BeforeConnect(t.Context(), cc); err != nil {
			t.Fatal(err)
		}
		for _, c := range []*tls.Config{cc.TLSConfig, cc.Fallbacks[0].TLSConfig} {
			if got := c != nil && c.RootCAs != nil; got != wantSystemRoots {
				t.Errorf("%s: has root CAs: got %v, want %v", mode, got, wantSystemRoots)
			}
		}
	}
}

func TestNewValidatesURL(t *testing.T) {
	const validURL = "postgres://u:hunter2@h/d"
	for name, c := range map[string]struct {
		cfg  Config
		want string // a substring of the error; empty if the URL is valid
	}{
		"defaults":      {Config{URL: validURL}, ""},
		"keywords":      {Config{URL: "host=h user=u password=hunter2 dbname=d"}, ""},
		"several hosts": {Config{URL: "postgres://u:hunter2@a,b:5433/d?target_session_attrs=read-write"}, ""},
		"pgbouncer":     {Config{URL: validURL + "?default_query_exec_mode=cache_describe"}, ""},
		"no URL":        {Config{URL: " "}, "URL is empty"},
		"bad escape":    {Config{URL: "postgres://u:hunter2%zz@h/d"}, "cannot be parsed"},
		"bad port":      {Config{URL: "postgres://u:hunter2@h:port/d"}, "cannot be parsed"},
		"slash":         {Config{URL: "postgres://u:hunter2/x@h/d"}, "cannot be parsed"},
		"quote":         {Config{URL: "host=h password='hunter2"}, "cannot be parsed"},
		"libpq only": {Config{
			URL: validURL +
				"?gssencmode=prefer&ssl_min_protocol_version=TLSv1.2&keepalives=1&tcp_user_timeout=9&sslcompression=0",
		}, ""},
		"GSS": {Config{URL: validURL + "?gssencmode=require"}, "gssencmode"},
		"TLS": {Config{URL: validURL + "?ssl_min_protocol_version=TLSv1.3"}, "ssl_min_protocol_version"},
		"two unsupported": {Config{URL: "host=h hostaddr=192.0.2.1 password=hunter2 sslcrl=/hunter2"},
			"hostaddr, sslcrl"},
	} {
		_, err := New(c.cfg)
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: error %v, want %q", name, err, c.want)
		}
		if err != nil && strings.Contains(err.Error(), "hunter2") {
			t.Errorf("%s: the error contains the password: %v", name, err)
		}
	}
}

// TestPlaintextPasswordNeedsTLSOrOptOut checks that the unhashed password is sent to a remote host
// only over TLS, unless the URL explicitly opts out (sslmode=disable). Without this rule, a server
// that impersonates the database could request plaintext authentication and learn the password.
func TestPlaintextPasswordNeedsTLSOrOptOut(t *testing.T) {
	for url, want := range map[string]string{
		"postgres://u:p@db.example/d":                            "!password",
		"postgres://u:p@192.0.2.1/d?sslmode=allow":               "!password",
		"host=127.0.0.1,192.0.2.1 user=u password=p":             "!password",
		"postgres://u:p@db.example/d?require_auth=scram-sha-256": "scram-sha-256",
		"postgres://u:p@db.example/d?sslmode=require":            "",
		"postgres://u:p@db.example/d?sslmode=disable":            "",
		"postgres://u:p@[::1]/d":                                 "",
		"postgres://u:p@localhost/d":                             "",
		"host=/run/postgresql password=p":                        "",
	} {
		p, err := Config{URL: url}.poolConfig()
		if err != nil || p.ConnConfig.RequireAuth != want {
			t.Errorf("%s: error %v, require_auth = %q, want %q", url, err, p.ConnConfig.RequireAuth, want)
		}
	}
}

// TestPoolConfigCombinesURLAndSettings checks that the session parameters and connect_timeout come
// from the URL, and that the pool settings come from the Config.
func TestPoolConfigCombinesURLAndSettings(t *testing.T) {
	cfg := Config{URL: "postgres://u:p@h/d?statement_timeout=7000&pool_max_conns=3&connect_timeout=1",
		Settings: sink.Settings{MaxPoolSize: 20, MinPoolSize: 2, ConnectionTimeout: 30 * time.Second}}
	cfg.URL += "&default_query_exec_mode=simple_protocol&description_cache_capacity=0&keepalives=1&gssencmode=disable"
	p, err := cfg.poolConfig()
	if err != nil {
		t.Fatalf("pool configuration: %v", err)
	}
	for name, want := range map[string]string{
		"statement_timeout": "7000", "application_name": "forebay", "keepalives": "", "gssencmode": "",
	} {
		if got := p.ConnConfig.RuntimeParams[name]; got != want {
			t.Errorf("%s = %q, want %q", name, got, want)
		}
	}
	if p.MaxConns != 20 || p.MinConns != 2 || p.PingTimeout == 0 || p.MaxConnLifetimeJitter == 0 ||
		p.ConnConfig.ConnectTimeout != time.Second {
		t.Errorf("got pool size %d to %d, ping timeout %v, lifetime jitter %v, connect timeout %v",
			p.MinConns, p.MaxConns, p.PingTimeout, p.MaxConnLifetimeJitter, p.ConnConfig.ConnectTimeout)
	}
	if p.ConnConfig.DefaultQueryExecMode != pgx.QueryExecModeCacheDescribe ||
		p.ConnConfig.DescriptionCacheCapacity == 0 {
		t.Errorf("got query mode %v and description cache capacity %d, want cached descriptions",
			p.ConnConfig.DefaultQueryExecMode, p.ConnConfig.DescriptionCacheCapacity)
	}
}

// TestSlowOperationsAreCountedAndLogged checks that a slow operation is counted and logged under
// its name, and that a fast operation is not.
func TestSlowOperationsAreCountedAndLogged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log logBuffer
		s := newStore(t, "postgres://u@h/d", &log, nil)
		for name, duration := range map[string]time.Duration{
			"quick": 199 * time.Millisecond, "late": 201 * time.Millisecond,
		} {
			start := time.Now()
			time.Sleep(duration)
			s.metrics.Observe(name, start, s.Settings().SlowQueryThreshold)
		}
		for name, want := range map[string]float64{"quick": 0, "late": 1} {
			if got := testutil.ToFloat64(s.metrics.SlowQueries.WithLabelValues(name)); got != want {
				t.Errorf("%s: counted %v times as slow, want %v", name, got, want)
			}
		}
		if text := log.String(); !strings.Contains(text, `msg="slow query" query=late duration_ms=201`) ||
			strings.Contains(text, "quick") {
			t.Errorf("want only the slow query in the log, got:\n%s", text)
		}
	})
}
