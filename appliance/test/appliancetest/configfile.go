package appliancetest

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance"
	"forebay/appliance/config"
)

// ConfigFile is the configuration file of a test node.
type ConfigFile struct {
	Path     string
	baseYAML string
	environ  []string // environment variables to include in the result of Files
	tb       testing.TB

	needsEmbeddedStore bool
	defaultDatabaseURL string // see defaultsToPostgres
}

// NewConfigFile writes a configuration file in a new directory. The file contains the base settings
// (data_dir and environment), followed by extraYAML.
func NewConfigFile(tb testing.TB, extraYAML string) *ConfigFile {
	tb.Helper()
	data := tb.TempDir()
	f := &ConfigFile{Path: filepath.Join(tb.TempDir(), "forebay.yaml"), tb: tb,
		baseYAML: fmt.Sprintf("data_dir: %q\nenvironment: production\n", data)}
	f.Write(extraYAML)
	return f
}

// WithEmbeddedStore says that a file without a database means the embedded store. Otherwise, the
// test must pass on either store. It returns f.
func (f *ConfigFile) WithEmbeddedStore() *ConfigFile {
	f.needsEmbeddedStore = true
	return f
}

// Write overwrites the file in place with the base settings and extraYAML.
func (f *ConfigFile) Write(extraYAML string) {
	f.tb.Helper()
	if err := os.WriteFile(f.Path, []byte(f.Text(extraYAML)), 0o600); err != nil {
		f.tb.Fatalf("write the configuration: %v", err)
	}
}

// WriteWithOverride is like Write, but also sets the top-level key to value. If the file's base
// settings contain that key, the new value replaces the base value.
func (f *ConfigFile) WriteWithOverride(key, value, extraYAML string) {
	originalBase := f.baseYAML
	defer func() { f.baseYAML = originalBase }()
	f.baseYAML = f.TextWithOverride(key, value, "")
	f.Write(extraYAML)
}

// TextWithOverride returns the text that WriteWithOverride would write.
func (f *ConfigFile) TextWithOverride(key, value, extraYAML string) (text string) {
	for line := range strings.Lines(f.baseYAML) {
		if !strings.HasPrefix(line, key+":") {
			text += line
		}
	}
	return text + key + ": " + value + "\n" + extraYAML
}

// Text returns the text that Write would write.
func (f *ConfigFile) Text(extraYAML string) string { return f.baseYAML + extraYAML }

// Files returns the configuration sources of the node: this file, and environment variables that
// make the node listen only on loopback.
func (f *ConfigFile) Files() config.Files {
	environ := f.environ
	if environ == nil {
		environ = []string{"FOREBAY_RATE_LIMITING_PLANS={development: {requests_per_minute: 100000000, " +
			"burst: 1000000, concurrent: 100000, highest_priority: critical}}"}
	}
	if f.defaultDatabaseURL != "" {
		environ = append([]string{"FOREBAY_DATABASE_URL=" + f.defaultDatabaseURL}, environ...)
	}
	return config.Files{Path: f.Path,
		Environ: append([]string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0", "FOREBAY_HTTP_OPS_LISTEN=127.0.0.1:0",
			"FOREBAY_BUFFER_MIN_FREE_DISK_BYTES=256MiB", "FOREBAY_HTTP_SHUTDOWN_DELAY=0s"}, environ...)}
}

// StartClusterFromFiles starts a cluster of n nodes. Each node has its own configuration file,
// which NewConfigFile writes with extraYAML. extraYAML must define the plan "development". The
// files are not watched for changes.
func StartClusterFromFiles(tb testing.TB, n int, extraYAML string) (*Cluster, map[uint16]*ConfigFile) {
	tb.Helper()
	c := NewCluster(tb, n)
	files := map[uint16]*ConfigFile{}
	for node, cfg := range c.configs {
		f := NewConfigFile(tb, extraYAML)
		var peers []string
		for peerID, address := range cfg.Cluster.Peers {
			peers = append(peers, fmt.Sprintf("%d: %q", peerID, address))
		}
		f.environ = []string{fmt.Sprint("FOREBAY_NODE=", node), "FOREBAY_CLUSTER_LISTEN=" + cfg.Cluster.ListenAddress,
			"FOREBAY_CLUSTER_PEERS={" + strings.Join(peers, ", ") + "}",
			"FOREBAY_DATABASE_URL=" + c.postgres.URL(),
			fmt.Sprint("FOREBAY_DATABASE_MIN_POOL_SIZE=", cfg.Database.MinPoolSize),
			fmt.Sprint("FOREBAY_DATABASE_MAX_POOL_SIZE=", cfg.Database.MaxPoolSize)}
		cfg, _, err := f.Files().Load()
		if err != nil {
			tb.Fatalf("load the configuration: %v", err)
		}
		c.configs[node], files[node] = cfg, f
		c.Nodes[node] = launchWithOptions(tb, appliance.Options{Config: cfg, Files: f.Files(), DisableFileWatch: true})
	}
	for _, node := range c.Nodes {
		node.waitReady()
	}
	c.APIKey = c.Nodes[1].ensureDefaultAccount()
	for _, node := range c.Nodes {
		node.APIKey = c.APIKey
	}
	c.WaitForAPIKey(c.APIKey)
	return c, files
}

// StartFromFile starts a node from the configuration file f. If customize is not nil, it can change
// the node's options first.
func StartFromFile(tb testing.TB, f *ConfigFile, customize func(*appliance.Options)) *Node {
	tb.Helper()
	c, _, err := f.Files().Load()
	if err == nil && c.UsesEmbeddedStore() && !f.needsEmbeddedStore && defaultsToPostgres() {
		f.defaultDatabaseURL = startDefaultPostgres(tb)
		c, _, err = f.Files().Load()
	}
	if err != nil {
		tb.Fatalf("load the configuration: %v", err)
	}
	o := appliance.Options{Config: c, Files: f.Files()}
	if customize != nil {
		customize(&o)
	}
	n := launchWithOptions(tb, o)
	n.waitReady()
	n.APIKey = n.ensureDefaultAccount()
	return n
}

// StartWithoutFileWatch starts a node from a new configuration file. The node does not watch the
// file, and reloads it only when asked to. The node does not apply process-wide settings, such as
// the memory limit, to the test process.
func StartWithoutFileWatch(tb testing.TB, text string) (*Node, *ConfigFile) {
	tb.Helper()
	f := NewConfigFile(tb, text)
	return StartFromFile(tb, f, func(o *appliance.Options) {
		o.DisableFileWatch = true
		o.ApplyProcessConfig = func(config.Config) error { return nil }
	}), f
}
