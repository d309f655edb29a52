package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgconn/ctxwatch"
	"github.com/jackc/pgx/v5/pgtype"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/prometheus/client_golang/prometheus"

	"forebay/sink"
	"forebay/sink/outbound"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// Config configures a Store. New validates only the URL; the caller must validate the other fields.
type Config struct {
	URL string // a libpq URL or keyword/value string; search_path selects the schema
	// WaitForURL must be set if the database URL is not yet known or not yet valid. The function
	// blocks until it can return a valid URL. It returns "" if the context is done first.
	WaitForURL func(context.Context) string

	Node uint16 // the node ID; 0 in command-line tools, which deliver no messages
	// DataDirID identifies the node's data directory. After a restart, the new process takes over
	// the delivery queues of the previous process that had the same DataDirID. The default is
	// derived from the Node field.
	DataDirID string
	// WaitForClusterID blocks until the node has joined or bootstrapped a cluster, and returns the
	// cluster ID. The store records that ID as the owner of the database (see
	// claimDatabaseOwnership). If WaitForClusterID is nil, the store does not check which cluster
	// owns the database.
	WaitForClusterID func(context.Context) string
	Fencer           Fencer // detects stale copies of the database; nil disables the check
	Hooks            sink.StoreHooks
	Network          sink.Network // nil means the operating system's network
	// Format decides which schemas the store accepts and which migrations it applies. Nil means
	// compat.NewTracker(compat.Supported()).
	Format *compat.Tracker
	sink.Settings

	// Import is the node's embedded store, which RunImport moves into the database. It may be nil.
	Import sink.ImportSource
	// Members lists the cluster's nodes. Nil means only this node.
	Members func() []uint16
	// IsReachable reports whether another node responds to this one. Nil means that none does.
	IsReachable func(node uint16) bool

	Logger     *slog.Logger          // nil discards log output
	Registerer prometheus.Registerer // nil means that the metrics are not registered

	Seed uint64 // seeds the jitter; 0 means a random seed
}

// CheckURL validates a database URL. The error never quotes the URL, which may contain a password.
func CheckURL(url string) error {
	_, err := Config{URL: url}.poolConfig()
	return err
}

func (c Config) poolConfig() (*pgxpool.Config, error) {
	if strings.TrimSpace(c.URL) == "" {
		return nil, errors.New("database URL is empty")
	}
	poolCfg, err := ParseURL(c.URL)
	if err != nil {
		return nil, err
	}
	if err := stripLibpqParameters(poolCfg.ConnConfig.RuntimeParams); err != nil {
		return nil, err
	}

	poolCfg.MaxConns, poolCfg.MinConns = int32(c.MaxPoolSize), int32(c.MinPoolSize)
	poolCfg.MaxConnLifetime, poolCfg.MaxConnLifetimeJitter = 30*time.Minute, 5*time.Minute
	poolCfg.MaxConnIdleTime, poolCfg.HealthCheckPeriod = 5*time.Minute, 15*time.Second
	poolCfg.PingTimeout = healthCheckTimeout // for the ping that tests an idle connection before reuse

	poolCfg.BeforeConnect = func(_ context.Context, connCfg *pgx.ConnConfig) error {
		// Modifying connCfg is safe, because the pool makes a separate copy for each connection.
		useSystemRoots(&connCfg.Config)
		return nil
	}
	poolCfg.AfterConnect = func(_ context.Context, conn *pgx.Conn) error {
		scanTimesInUTC(conn)
		return nil
	}

	connCfg := poolCfg.ConnConfig
	// Never use named prepared statements, even if the database URL asks for them. There are two
	// reasons:
	//   - PostgreSQL may keep using a query plan that it cached when a table was still empty.
	//   - Behind pgbouncer, the next transaction may run on another server connection, on which the
	//     statement was never prepared.
	connCfg.DefaultQueryExecMode, connCfg.DescriptionCacheCapacity = pgx.QueryExecModeCacheDescribe, 512
	connCfg.ConnectTimeout = cmp.Or(connCfg.ConnectTimeout, c.ConnectionTimeout) // connect_timeout wins

	if connCfg.RequireAuth == "" && !strings.Contains(c.URL, "sslmode=disable") &&
		allowsRemotePlaintext(&connCfg.Config) {
		// These settings allow a connection without TLS.
		forbidPlaintextPassword(&connCfg.Config)
	}

	keepAlive := net.KeepAliveConfig{Enable: true, Idle: 15 * time.Second, Interval: 5 * time.Second, Count: 3}
	connCfg.DialFunc = (&net.Dialer{KeepAliveConfig: keepAlive}).DialContext
	if c.Network != nil {
		connCfg.DialFunc = c.Network.DialContext
	}

	if connCfg.RuntimeParams["application_name"] == "" {
		connCfg.RuntimeParams["application_name"] = "forebay"
	}
	connCfg.BuildContextWatcherHandler = func(conn *pgconn.PgConn) ctxwatch.Handler {
		return statementCanceler{conn}
	}
	return poolCfg, nil
}

// forbidPlaintextPassword keeps an impostor server from obtaining the password just by asking for
// it. A server that applyDefaultSSLMode has verified may ask, as it may with verify-full.
func forbidPlaintextPassword(c *pgconn.Config) {
	const anyMethod, noPlaintextPassword = "", "!password"
	c.RequireAuth = noPlaintextPassword
	verify := c.AfterNetConnect
	if verify == nil {
		return
	}

	// pgx passes a copy of c, which the attempts to reach the various addresses share.
	c.AfterNetConnect = func(
		ctx context.Context, c *pgconn.Config, conn net.Conn,
	) (net.Conn, error) {
		c.RequireAuth = noPlaintextPassword
		if _, isPublic := message.PublicIP(conn); isPublic {
			c.RequireAuth = anyMethod
		}
		return verify(ctx, c, conn)
	}
}

func scanTimesInUTC(conn *pgx.Conn) {
	utcCodec := &pgtype.TimestamptzCodec{ScanLocation: time.UTC}
	conn.TypeMap().RegisterType(&pgtype.Type{Name: "timestamptz", OID: pgtype.TimestamptzOID, Codec: utcCodec})
}

// useSystemRoots makes c trust the system's current root CAs, including those installed since the
// process started (see outbound.ClientTLSConfig). It skips the TLS configurations that already have
// root CAs or that set InsecureSkipVerify.
func useSystemRoots(c *pgconn.Config) {
	for _, target := range targetsOf(c) {
		if t := target.TLSConfig; t != nil && t.RootCAs == nil && !t.InsecureSkipVerify {
			t.RootCAs = outbound.ClientTLSConfig().RootCAs
		}
	}
}

// allowsRemotePlaintext reports whether c permits a connection to a remote host without TLS.
func allowsRemotePlaintext(c *pgconn.Config) bool {
	return slices.ContainsFunc(targetsOf(c), func(f *pgconn.FallbackConfig) bool {
		network, _ := pgconn.NetworkAddress(f.Host, f.Port)
		return f.TLSConfig == nil && network == "tcp" && f.Host != "localhost" && !net.ParseIP(f.Host).IsLoopback()
	})
}

// ignorableValuesByLibpqParam lists the connection parameters that libpq handles on the client
// side. pgx does not know these parameters and would send them to the server, which would reject or
// misinterpret them.
//
// Each parameter maps to the values with which Forebay can safely ignore the parameter. A nil slice
// allows every value, and an empty slice allows none. A URL with any other value is rejected,
// because that value would affect which server libpq trusts or contacts.
var ignorableValuesByLibpqParam = map[string][]string{
	"keepalives": nil, "keepalives_idle": nil, "keepalives_interval": nil, "keepalives_count": nil,
	"tcp_user_timeout": nil,
	"client_encoding":  nil, "fallback_application_name": nil, "gssdelegation": nil, "gsslib": nil,
	"load_balance_hosts": nil,
	"sslcompression":     nil, "sslkeylogfile": nil, "ssl_max_protocol_version": nil,
	"gssencmode": {"disable", "prefer"},
	// These values of ssl_min_protocol_version are safe to ignore, because Go requires at least TLS
	// 1.2 anyway.
	"requiressl": {"0"}, "ssl_min_protocol_version": {"TLSv1", "TLSv1.1", "TLSv1.2"},
	"hostaddr": {}, "requirepeer": {}, "sslcrl": {}, "sslcrldir": {}, "scram_client_key": {}, "scram_server_key": {},
	"oauth_issuer": {}, "oauth_client_id": {}, "oauth_client_secret": {}, "oauth_scope": {}, "oauth_ca_file": {},
}

// stripLibpqParameters removes the libpq connection parameters that are safe to ignore; see
// ignorableValuesByLibpqParam. If params contains libpq parameters that cannot be ignored, the
// returned error names them. The error omits their values, which may be secret.
func stripLibpqParameters(params map[string]string) error {
	var unsupportedParams []string
	for name, value := range params {
		ignorableValues, known := ignorableValuesByLibpqParam[name]
		switch {
		case !known:
		case ignorableValues == nil || slices.Contains(ignorableValues, value):
			delete(params, name)
		default:
			unsupportedParams = append(unsupportedParams, name)
		}
	}
	if len(unsupportedParams) == 0 {
		return nil
	}
	slices.Sort(unsupportedParams)
	return fmt.Errorf("%w: it has parameters that Forebay does not support: remove %s",
		ErrInvalidURL, strings.Join(unsupportedParams, ", "))
}
