// Package config is the appliance's configuration: its schema, its defaults and its strict loader.
//
// Where a change belongs:
//
//	a new key                      the struct of the part that uses it, which Config leads to,
//	                               and packaging/forebay.yaml, which says what it is for
//	a key that all nodes share     the same, with a struct that raftstate.Settings leads to
//	what follows from other keys   complete.go
//	channels and senders           senders.go
//	a rule about several keys      validate.go
//	a type of values               units.go, schema.go, json.go
//	where values come from         load.go, units.go (secrets)
//	how files are written          edits.go
//	what a mistake is answered     decode.go
//	what is read despite mistakes  salvage.go
//	what a change touches          schema.go
//	how memory is divided          memory.go
//	what the status says of it     status.go
//
// A configuration is built from layers. Each overrides the ones before:
//
//	defaults
//	the file            --config, else FOREBAY_CONFIG, else /etc/forebay/forebay.yaml
//	conf.d/*.yaml       beside the file, in the order of their names
//	forebay.ENV.yaml    beside the file, ENV from FOREBAY_ENVIRONMENT or `environment:`
//	environment         FOREBAY_SECTION_KEY, for example FOREBAY_BUFFER_CAPACITY
//
// Nothing is guessed. Unknown keys, values of the wrong type or out of range, and values that
// contradict each other are Problems. They are all reported at once, each with its file and line,
// and with what to write instead. A null (`key:` or `key: ~`) keeps the value from the layers
// below.
//
// Secrets come from files, which are named by keys that end in `_file`; ReadSecrets reads them.
// Everything that may contain a secret, such as database.url, is a Secret, which no format verb,
// logger or encoder can print.
package config

import (
	"net/netip"
	"path/filepath"
	"time"

	"forebay/httpapi"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/drain"
	"forebay/wal"
	"forebay/wal/message"
	"forebay/web"
)

const DefaultPath = "/etc/forebay/forebay.yaml" // the configuration file if neither --config nor FOREBAY_CONFIG names one

// Config is everything that an operator can set. Each part declares its own keys, in the struct
// that it works with, and a section here consists of these structs. Only the keys of package
// appliance and its helpers are declared here.
//
// packaging/forebay.yaml says what each key is for. The tags of its field have the rest:
//
//	yaml      the key; with -, the value follows from other keys: see Config.Complete
//	default   the value if nobody sets it; with auto, the appliance chooses one
//	range     the lowest and the highest value, or only the lowest
//	oneof     the values that are allowed
//	change    when a new value takes effect: live, at once; cluster, once the nodes agree on it; restart, at the next start
//	form      json: any value may be written, and the field gets it as JSON
//	lines     the value may have several lines, and a Problem may be about one of them
//	vital     there is no start without the file that the key names, because of this. See reload.LoadStartup
type Config struct {
	NodeID      uint16 `yaml:"node" default:"1" range:"1 65535" change:"restart"`
	Environment string `yaml:"environment" default:"production" change:"restart"`
	DataDir     string `yaml:"data_dir" default:"/var/lib/forebay" change:"restart"`

	HTTP           HTTP             `yaml:"http"`
	Buffer         Buffer           `yaml:"buffer"`
	Memory         Memory           `yaml:"memory"`
	RateLimiting   RateLimiting     `yaml:"rate_limiting"`
	CircuitBreaker breaker.Settings `yaml:"circuit_breaker"`
	Database       Database         `yaml:"database"`
	Delivery       Delivery         `yaml:"delivery"`
	Channels       Channels         `yaml:"channels"`
	// Providers are senders beside those in channels.email and channels.whatsapp, by name. See
	// AllProviders.
	Providers map[string]*Provider `yaml:"providers" change:"live"`

	Portal web.PortalSettings `yaml:"portal"`

	Cluster raftstate.ClusterConfig `yaml:"cluster"`
	Alerts  Alerts                  `yaml:"alerts"`
	Log     Log                     `yaml:"log"`
}

type HTTP struct {
	Listen          string        `yaml:"listen" default:":8080" change:"restart"`
	PublicURL       string        `yaml:"public_url" change:"live"`
	OpsListen       string        `yaml:"ops_listen" default:"127.0.0.1:9090" change:"restart"`
	AdminSocket     string        `yaml:"admin_socket" change:"restart"` // see Config.AdminSocket
	AdminTokenFile  string        `yaml:"admin_token_file" change:"live"`
	ReadTokenFile   string        `yaml:"metrics_token_file" change:"live"`
	TLSCertFile     string        `yaml:"tls_cert_file" change:"live" vital:"keys would cross the network in clear text"`
	TLSKeyFile      string        `yaml:"tls_key_file" change:"live"`
	OpsTLSCertFile  string        `yaml:"ops_tls_cert_file" change:"live"`
	OpsTLSKeyFile   string        `yaml:"ops_tls_key_file" change:"live"`
	EventLoop       bool          `yaml:"event_loop" default:"true" change:"restart"`
	ShutdownTimeout time.Duration `yaml:"shutdown_timeout" default:"25s" range:"1s 10m" change:"live"`
	ShutdownDelay   time.Duration `yaml:"shutdown_delay" default:"auto" range:"0s" change:"live"`
	httpapi.Limits

	// ReadSecrets sets these from the files. Certificates include their keys.
	AdminToken message.Secret `yaml:"-"`
	ReadToken  message.Secret `yaml:"-"`
	TLSCert    message.Secret `yaml:"-"`
	OpsTLSCert message.Secret `yaml:"-"`
}

type Buffer struct {
	wal.Limits
	drain.Settings
	BackpressureThreshold int `yaml:"backpressure_threshold" default:"auto" range:"1" change:"live"`
	Replicas              int `yaml:"replicas" default:"auto" range:"1 2" change:"restart"`
}

type Memory struct {
	Limit message.Size `yaml:"limit" default:"auto" range:"128MiB" change:"live"` // see Shares
	Thresholds
}

// Thresholds are the fractions of a limit at which the levels of pressure begin.
type Thresholds struct {
	Elevated float64 `yaml:"elevated" default:"0.70" range:"0.0001 1" change:"live"`
	High     float64 `yaml:"high" default:"0.85" range:"0.0001 1" change:"live"`
	Critical float64 `yaml:"critical" default:"0.95" range:"0.0001 1" change:"live"`
}

type RateLimiting struct {
	Enabled       bool   `yaml:"enabled" default:"true" change:"live"`
	WithoutQuorum string `yaml:"without_quorum" default:"share" oneof:"share reject" change:"live"`
	raftstate.RateLimiting
}

type Database struct {
	URL     message.Secret `yaml:"url" change:"restart"` // ReadSecrets sets it from URLFile
	URLFile string         `yaml:"url_file" change:"restart"`
	sink.Settings
}

type Delivery struct {
	dispatch.Settings
	DefaultTTL time.Duration `yaml:"default_ttl" default:"24h" range:"1s 30d" change:"live"`
}

type Alerts struct {
	WebhookURL message.Secret `yaml:"webhook_url" change:"live"`
	Format     string         `yaml:"format" default:"forebay" oneof:"forebay slack teams pagerduty" change:"live"`
	Email      string         `yaml:"email" change:"live"`
	P99Latency time.Duration  `yaml:"p99_latency" default:"500ms" range:"1ms 1m" change:"live"`
	ErrorRate  float64        `yaml:"error_rate" default:"0.01" range:"0.0001 1" change:"live"`
	BacklogAge time.Duration  `yaml:"backlog_age" default:"1m" range:"1s 7d" change:"live"`
}

type Log struct {
	Level  string `yaml:"level" default:"info" oneof:"debug info warn error" change:"live"`
	Format string `yaml:"format" default:"json" oneof:"json text" change:"live"`
}

// devDefaults are the defaults of `forebay serve --dev`, for a laptop: everything is on loopback,
// and under dir.
func devDefaults(dir string) Config {
	c := defaults()
	c.Environment = "development"
	c.DataDir = filepath.Clean(dir)
	c.HTTP.Listen = "127.0.0.1:8080"
	c.HTTP.ShutdownDelay = 0
	c.Buffer.MaxDiskBytes = 2 * GiB
	c.Buffer.MinFreeDiskBytes = 256 * MiB
	c.Log.Format = "text"
	// People first try a program of their own, on this machine.
	c.Channels.CaptureOnly, c.Channels.Webhook.AllowHTTP = true, true
	c.Channels.Webhook.AllowCIDRs = []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("::1/128")}
	// The account of --dev has practically no limits.
	c.RateLimiting.Plans["development"] = newPlan(100_000_000, 1_000_000, 100_000)
	return c
}

// defaults returns what the tags say. Values that depend on the machine are Auto.
func defaults() (c Config) {
	setDefaults(&c)
	basic := newPlan(100, 20, 10)
	basic.HighestPriority = "high"
	c.RateLimiting.Plans["basic"] = basic
	c.RateLimiting.Plans["premium"] = newPlan(1000, 200, 100)
	c.RateLimiting.Plans["enterprise"] = newPlan(10000, 2000, 1000)
	c.RateLimiting.RateLimiting = c.RateLimiting.Normalized()
	return c
}

func newPlan(perMinute, burst, concurrent int) (plan account.Plan) {
	setDefaults(&plan)
	plan.RequestsPerMinute, plan.Burst, plan.Concurrent = perMinute, burst, concurrent
	return plan
}

// AdminSocket is http.admin_socket, else admin.sock in the data directory.
func (c *Config) AdminSocket() string {
	if c.HTTP.AdminSocket != "" {
		return c.HTTP.AdminSocket
	}
	return filepath.Join(c.DataDir, "admin.sock")
}

// DevKeyFile is where `forebay serve --dev` keeps the key of the account that it makes.
func (c *Config) DevKeyFile() string { return filepath.Join(c.DataDir, "dev.key") }

func (c *Config) WALDir() string { return filepath.Join(c.DataDir, "wal") }

// RaftConfig says where the replicated state of this node is, and how it reaches the other nodes.
func (c *Config) RaftConfig() raftstate.Config {
	return raftstate.Config{NodeID: c.NodeID, Dir: filepath.Join(c.DataDir, "raft"),
		Settings: c.ClusterSettings(), Cluster: c.Cluster}
}

// ClusterSettings returns the sections that belong to the whole cluster.
func (c *Config) ClusterSettings() raftstate.Settings {
	return raftstate.Settings{
		RateLimiting:   c.RateLimiting.RateLimiting,
		CircuitBreaker: c.CircuitBreaker,
	}
}

// WithClusterSettings returns c with these sections in place of its own.
func (c Config) WithClusterSettings(s raftstate.Settings) Config {
	c.RateLimiting.RateLimiting = s.RateLimiting
	c.CircuitBreaker = s.CircuitBreaker
	return c
}

func (h *HTTP) Scheme() string {
	if h.TLSCertFile != "" {
		return "https"
	}
	return "http"
}

const (
	plansKey     = "rate_limiting.plans"
	providersKey = "providers"
)
