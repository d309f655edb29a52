package postgres

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	"forebay/appliance/test/testenv/pgtest"
	"forebay/sink"
)

// disguisedServer is a real server on the loopback interface that seems to have every address.
// Nothing is sent to those addresses.
type disguisedServer struct {
	sink.Network
	t  *testing.T
	pg *pgtest.Postgres
}

func newDisguisedServer(t *testing.T) *disguisedServer {
	t.Setenv("PGSSLMODE", "")
	s := &disguisedServer{t: t, pg: pgtest.StartPostgres(t, pgtest.WithTCP())}
	t.Setenv("PGUSER", "forebay")
	t.Setenv("PGPASSWORD", s.pg.Password())
	t.Setenv("PGDATABASE", s.realConfig().Database)
	return s
}

func (s *disguisedServer) realConfig() *pgconn.Config {
	c, err := pgconn.ParseConfig(s.pg.TCPURL(""))
	if err != nil {
		s.t.Fatal(err)
	}
	return c
}

// ownIP is the public address that the client seems to have.
const ownIP = "192.0.2.9"

type disguisedConn struct {
	net.Conn
	remote net.Addr
}

func (c disguisedConn) RemoteAddr() net.Addr { return c.remote }
func (disguisedConn) LocalAddr() net.Addr    { return &net.TCPAddr{IP: net.ParseIP(ownIP)} }

// DialContext refuses connections to the port 1.
func (s *disguisedServer) DialContext(ctx context.Context, _, address string) (net.Conn, error) {
	remote := netip.MustParseAddrPort(address)
	if remote.Port() == 1 {
		return nil, syscall.ECONNREFUSED
	}
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", fmt.Sprint("127.0.0.1:", s.realConfig().Port))
	return disguisedConn{conn, net.TCPAddrFromAddrPort(remote)}, err
}

func lookUpDisguisedHost(_ context.Context, host string) ([]string, error) {
	switch host {
	case "db.example", "other.example":
		return []string{"192.0.2.1"}, nil
	case "db.internal":
		return []string{"10.0.0.1"}, nil
	}
	return []string{host}, nil
}

// restartWithFiles writes files, given as pairs of name and content, to the data directory.
func (s *disguisedServer) restartWithFiles(files ...string) {
	s.pg.Stop(pgtest.StopFast)
	info, err := os.Stat(s.pg.Dir())
	if err != nil {
		s.t.Fatal(err)
	}
	owner := info.Sys().(*syscall.Stat_t)
	for i := 0; i < len(files); i += 2 {
		path := filepath.Join(s.pg.Dir(), "data", files[i])
		err := errors.Join(os.WriteFile(path, []byte(files[i+1]), 0o600), os.Chown(path, int(owner.Uid), -1))
		if err != nil {
			s.t.Fatal(err)
		}
	}
	s.pg.Start()
}

// enableTLS gives the server a self-signed certificate for db.example and 192.0.2.1, and puts it
// into the variable CA and the file that it returns.
func (s *disguisedServer) enableTLS() (caFile string) {
	private, _ := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	template := &x509.Certificate{Subject: pkix.Name{CommonName: "test"}, NotAfter: time.Now().Add(24 * time.Hour),
		DNSNames: []string{"db.example"}, IPAddresses: []net.IP{net.ParseIP("192.0.2.1")}}
	cert, certErr := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	key, keyErr := x509.MarshalPKCS8PrivateKey(private)
	if err := errors.Join(certErr, keyErr); err != nil {
		s.t.Fatal(err)
	}

	certText := string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}))
	s.pg.ExecSQL("ALTER SYSTEM SET ssl = on")
	s.restartWithFiles("server.crt", certText,
		"server.key", string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})))
	s.t.Setenv("CA", certText)
	return filepath.Join(s.pg.Dir(), "data", "server.crt")
}

// want connects as the pools do, and as the monitor and the commands do. want is "TLS", "plaintext",
// "unverified", or part of another error.
func (s *disguisedServer) want(want string, urls ...string) {
	s.t.Helper()
	isWanted := func(got string) bool {
		return got == want || (want != "TLS" && want != "plaintext" && strings.Contains(got, want))
	}
	for _, url := range urls {
		cfg := testConfig(url)
		cfg.Network = s
		poolCfg, err := cfg.poolConfig()
		if err != nil {
			s.t.Fatalf("%s: %v", url, err)
		}
		poolCfg.ConnConfig.LookupFunc = lookUpDisguisedHost

		pooled, err := pgx.ConnectConfig(s.t.Context(), poolCfg.ConnConfig)
		got := s.describe(pooled, err)
		if err == nil {
			_ = pooled.Close(s.t.Context())
		}
		if !isWanted(got) {
			s.t.Errorf("%s in a pool: got %q, want %q", url, got, want)
		}

		found, err := connectOnce(s.t.Context(), poolCfg.ConnConfig)
		if err == nil {
			got = s.describe(found.Conn, nil)
			found.close(s.t.Context())
		} else {
			got = s.describe(nil, err)
		}
		if !isWanted(got) {
			s.t.Errorf("%s in a search: got %q, want %q", url, got, want)
		}
	}
}

func (s *disguisedServer) describe(conn *pgx.Conn, err error) (outcome string) {
	if err == nil {
		err = conn.QueryRow(s.t.Context(), `SELECT CASE WHEN ssl THEN 'TLS' ELSE 'plaintext' END
			FROM pg_stat_ssl WHERE pid = pg_backend_pid()`).Scan(&outcome)
	}
	switch {
	case err == nil:
		return outcome
	case remedyFor(err) == PublicServerRemedy:
		return "unverified"
	}
	return describeWithRemedy(err)
}

func TestServerWithoutTLSAtPublicAddressNeedsSSLMode(t *testing.T) {
	s := newDisguisedServer(t)
	s.want("unverified", "postgres://192.0.2.1", "postgresql://[2001:db8::1]:5433", "postgres://db.example",
		"host=db.example", "postgres://db.internal:1,db.example:5432", "host=db.example sslmode=''",
		"postgres://db.example?application_name=sslmode%3Ddisable", "host=db.example application_name=nosslmode=prefer")
	s.want("plaintext", "postgres://10.0.0.1", "postgres://100.100.1.1", "postgres://[fd00::1]", "host=db.internal",
		"postgres://"+ownIP, "postgres://db.example,db.internal", "postgres://db.example?sslmode=disable",
		"postgres://db.example?connect_timeout=30&sslmode=prefer", "host=db.example sslmode = 'allow'")

	serviceFile := filepath.Join(t.TempDir(), "services")
	services := "[default]\nhost=db.example\n[disabled]\nhost=db.example\nsslmode=disable\n"
	if err := os.WriteFile(serviceFile, []byte(services), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("PGSERVICEFILE", serviceFile)
	s.want("unverified", "service=default")
	s.want("plaintext", "service=disabled")

	t.Setenv("PGHOST", "db.example")
	s.want("unverified", "postgres://")
	t.Setenv("PGSSLMODE", "prefer")
	s.want("plaintext", "postgres://db.example")
}

func TestServerAtPublicAddressIsVerifiedByDefault(t *testing.T) {
	s := newDisguisedServer(t)
	caFile := s.enableTLS()
	s.want("TLS", "postgres://db.example?sslrootcert=env:CA", "postgres://192.0.2.1?sslrootcert=env:CA",
		"host=db.example sslrootcert="+caFile, "host=other.example,db.example sslrootcert="+caFile,
		"postgres://db.internal", "postgres://db.example?sslmode=require", "postgres://db.example?ssl=true")
	s.want("unverified", "postgres://db.example", "postgres://other.example?sslrootcert=env:CA",
		"postgres://192.0.2.2?sslrootcert=env:CA")

	// A verified server's own error is not blamed on TLS, although pgx then tries without TLS.
	s.want("read only connection",
		"postgres://db.example?sslrootcert=env:CA&target_session_attrs=read-write&default_transaction_read_only=on")

	// Only the verified server may ask for the password itself.
	s.restartWithFiles("pg_hba.conf", "local all all trust\nhost all all all password\n")
	s.want("TLS", "postgres://db.example?sslrootcert=env:CA")
	s.want("requests a plaintext password", "postgres://db.internal")
	s.want("require_auth", "postgres://db.example?sslrootcert=env:CA&require_auth=scram-sha-256")
}

// CheckSchema is the connection that `forebay upgrade check` tries.
func TestSchemaCheckNamesBothRemediesForPublicServer(t *testing.T) {
	cfg := testConfig("postgres://192.0.2.1")
	cfg.Network = newDisguisedServer(t)
	_, err := CheckSchema(t.Context(), cfg)
	for _, want := range []string{"server refused TLS", "Give the server a certificate", "sslmode=disable"} {
		if !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got the error %v, want %q", err, want)
		}
	}

	cfg.URL += "?sslmode=disable"
	if _, err := CheckSchema(t.Context(), cfg); err != nil {
		t.Errorf("with sslmode=disable: %v", err)
	}
}
