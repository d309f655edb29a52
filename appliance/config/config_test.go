package config

import (
	"errors"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"

	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// writeFiles writes files into a new temporary directory and returns the directory's path.
func writeFiles(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, content := range files {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func loadText(t *testing.T, text string, environ ...string) (Config, ValueSources, error) {
	t.Helper()
	dir := writeFiles(t, map[string]string{"forebay.yaml": text})
	return load(defaultConfig(), Files{Path: filepath.Join(dir, "forebay.yaml"), Environ: environ}, 4*GiB)
}

// netipPrefixComparer makes cmp compare netip.Prefix values with ==.
var netipPrefixComparer = cmp.Comparer(func(a, b netip.Prefix) bool { return a == b })

const samplePath = "../../packaging/forebay.yaml"

// The sample configuration in packaging/ must list every key with its default value. It must also
// mark each key with [live], [cluster] or [restart], to say when a change takes effect.
func TestSampleConfigEqualsDefaults(t *testing.T) {
	got, sources, err := load(defaultConfig(), Files{Path: samplePath}, 4*GiB)
	if err != nil {
		t.Fatal(err)
	}
	want := defaultConfig().resolveAutoValues(4 * GiB)
	if diff := cmp.Diff(want, got, netipPrefixComparer); diff != "" {
		t.Errorf("the sample differs from the defaults (-default +sample):\n%s", diff)
	}
	content, err := os.ReadFile(samplePath)
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(string(content), "\n")
	for _, l := range got.LeafSettings() {
		file, number, ok := strings.Cut(sources.Location(l.Key), "yaml:")
		var n int
		if _, err := fmt.Sscan(number, &n); !ok || err != nil {
			t.Errorf("%s is not in the sample (%s)", l.Key, file)
			continue
		}
		if !strings.Contains(lines[n-1], "# ["+l.ChangeMode+"]") {
			t.Errorf("line %d is not marked [%s]: %s", n, l.ChangeMode, lines[n-1])
		}
	}
	if warnings := Warnings(got, sources); len(warnings) != 1 ||
		!strings.Contains(warnings[0], "http.listen is open to other machines without TLS") {
		t.Errorf("got warnings %v for the sample, want only the one about http.listen without TLS", warnings)
	}
}

func TestEveryConfigKeyHasChangeModeTagAndUniqueEnvVar(t *testing.T) {
	validChangeModes := map[string]bool{"live": true, "cluster": true, "restart": true}
	keyByEnvVar := map[string]string{}
	c := defaultConfig().resolveAutoValues(GiB)
	for _, l := range c.LeafSettings() {
		if !validChangeModes[l.ChangeMode] {
			t.Errorf("%s: change tag %q", l.Key, l.ChangeMode)
		}
		if !regexp.MustCompile(`^[a-z0-9_.]+$`).MatchString(l.Key) {
			t.Errorf("key %q", l.Key)
		}
		if otherKey, isDuplicate := keyByEnvVar[EnvVarName(l.Key)]; isDuplicate {
			t.Errorf("%s and %s map to the same environment variable", l.Key, otherKey)
		}
		keyByEnvVar[EnvVarName(l.Key)] = l.Key
	}
}

func TestAutoSizedSettingsScaleWithAvailableMemory(t *testing.T) {
	for _, tc := range []struct {
		availableMemory                 message.Size
		capacity, backpressureThreshold int
		limit                           message.Size
	}{
		{64 * GiB, 50000, 40000, 64 * GiB / 10 * 7},
		{GiB, 50000, 40000, GiB / 10 * 7},
		{512 * MiB, 32768, 26214, 512 * MiB / 10 * 7},
		{8 * MiB, 1000, 800, 192 * MiB},
	} {
		c := defaultConfig().resolveAutoValues(tc.availableMemory)
		if c.Buffer.PrefetchCapacity != tc.capacity || c.Buffer.BackpressureThreshold != tc.backpressureThreshold ||
			c.Memory.Limit != tc.limit {
			t.Errorf("%v: got %d, %d, %v; want %d, %d, %v",
				tc.availableMemory, c.Buffer.PrefetchCapacity, c.Buffer.BackpressureThreshold,
				c.Memory.Limit, tc.capacity, tc.backpressureThreshold, tc.limit)
		}
		if err := c.Validate(); err != nil {
			t.Errorf("%v: %v", tc.availableMemory, err)
		}
	}
}

// The default of http.max_body_bytes grows with the setting memory.limit. The default must never
// become so large that a memtable needs more than 1/96 of the memory to hold such a message.
func TestDefaultMaxBodySizeGrowsWithMemoryLimit(t *testing.T) {
	for limit, want := range map[string]message.Size{
		"192MiB": 256 * KiB, "256MiB": 319 * KiB, "410MiB": 512 * KiB,
		"700MiB": 874 * KiB, "768MiB": 960 * KiB, "64GiB": 960 * KiB,
	} {
		c, _, err := loadText(t, "memory: {limit: "+limit+"}")
		if err != nil || c.HTTP.MaxBodyBytes != want {
			t.Errorf("%s: got %v, %v; want %v", limit, c.HTTP.MaxBodyBytes, err, want)
		}
		smallBodyConfig := c
		smallBodyConfig.HTTP.MaxBodyBytes = minDefaultBodyLimit
		if s := c.MemoryBudget(); s.MemTable > max(c.Memory.Limit/96, smallBodyConfig.MemoryBudget().MemTable) ||
			s.RequestBodyMemory > c.Memory.Limit/8 {
			t.Errorf("%s: got memory budget %+v", limit, s)
		}
	}
}

func TestBackpressureThresholdFollowsCapacity(t *testing.T) {
	c, _, err := loadText(t, "buffer: {capacity: 1000}")
	if err != nil || c.Buffer.BackpressureThreshold != 800 {
		t.Errorf("got %d, %v; want 800", c.Buffer.BackpressureThreshold, err)
	}
}

func TestLoadDevReturnsDevelopmentDefaults(t *testing.T) {
	c, _, err := LoadDev("./data", nil)
	if err != nil {
		t.Fatal(err)
	}
	if c.Database.URL != "" || c.HTTP.Listen != "127.0.0.1:8080" || c.HTTP.OpsListen != "127.0.0.1:8490" ||
		c.AdminSocket() != "data/admin.sock" {
		t.Errorf("got %+v", c)
	}
	c, _, err = LoadDev("x", []string{"FOREBAY_HTTP_LISTEN=127.0.0.1:0"})
	if err != nil || c.HTTP.Listen != "127.0.0.1:0" || c.Environment != "development" {
		t.Errorf("LoadDev: %q, %v", c.HTTP.Listen, err)
	}
}

func TestRiskySettingsProduceWarnings(t *testing.T) {
	tokenFile := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(tokenFile, []byte("x\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	c, sources, err := loadText(t, `
http: {ops_listen: "0.0.0.0:8490"}
cluster: {listen: "127.0.0.1:8490"}
channels: {webhook: {allow_cidrs: ["0.0.0.0/0"]}}
`)
	if err != nil {
		t.Fatal(err)
	}
	checkWarnings := func(want ...string) {
		t.Helper()
		w := Warnings(c, sources)
		for i, text := range want {
			if len(w) != len(want) || !strings.Contains(w[i], text) {
				t.Fatalf("Warnings = %q, want %q", w, want)
			}
		}
	}
	checkWarnings("health checks needs a token", "http.listen is open to other machines without TLS",
		"http.ops_listen is open to other machines without TLS",
		"allow_cidrs allows every address", "http.ops_listen and cluster.listen are the same port")
	c, sources, err = loadText(t, "http: {listen: '127.0.0.1:8080', admin_token_file: "+tokenFile+"}")
	if err == nil {
		err = c.ReadSecrets(sources)
	}
	if err != nil {
		t.Fatal(err)
	}
	checkWarnings("http.admin_token_file contains a token of only 1 characters, which can be guessed")
}

// All independent configuration errors must be reported together. An error that is only a
// consequence of another error must not be reported.
func TestAllIndependentConfigProblemsAreReported(t *testing.T) {
	path := filepath.Join(writeFiles(t, map[string]string{"forebay.yaml": `
buffer: {capcity: 200000, batch_size: 0, backpressure_threshold: 90000}
delivery: {max_attempts: many}
http: {shutdown_delay: 20s}
database: {url_file: /nowhere}
`}), "forebay.yaml")
	_, _, err := Files{Path: path}.Load()
	var problems Problems
	errors.As(err, &problems)
	var keys []string
	for _, p := range problems {
		keys = append(keys, p.Key)
	}
	want := []string{"buffer.capcity", "delivery.max_attempts", "buffer.batch_size", "http.shutdown_delay",
		"database.url_file"}
	if !slices.Equal(keys, want) {
		t.Errorf("got problems for %q, want %q:\n%v", keys, want, err)
	}
}

// Loading the output of `config show` gives the same configuration.
func TestConfigSurvivesYAMLRoundTrip(t *testing.T) {
	c, sources, err := loadText(t, `
node: 7
data_dir: "/srv/#1: \"x\"\t\u007f"
cluster: {listen: "localhost:7000", peers: {7: "a:1", 2: "b:2", 10: "c:3"}}
channels: {email: {from: "A <a@example.org>"}, webhook: {allow_cidrs: [10.0.0.0/8, "::/0"]}}
rate_limiting: {plans: {basic: {burst: 21, channels: [webhook, email]}}}
`)
	if err != nil {
		t.Fatal(err)
	}
	text := c.AnnotatedYAML(sources)
	reloadedConfig, _, err := loadText(t, text)
	if err != nil {
		t.Fatalf("%v in:\n%s", err, text)
	}
	if diff := cmp.Diff(c, reloadedConfig, netipPrefixComparer); diff != "" {
		t.Error(diff)
	}
	if !strings.Contains(text, "node: 7  # ") || !strings.Contains(text, "forebay.yaml:2\n") {
		t.Errorf("the node key has no source annotation:\n%s", text)
	}
	if got := c.RateLimiting.Plans["basic"].Channels; !slices.Equal(got, []string{"email", "webhook"}) {
		t.Errorf("got plan channels %q, want them sorted as the cluster stores them", got)
	}
	if got := c.ToMap()["buffer"].(map[string]any)["batch_timeout"]; got != "100ms" {
		t.Errorf("ToMap: batch_timeout = %v", got)
	}
}

func TestNonStringSettingsRejectArbitraryText(t *testing.T) {
	// Every key that is not a string setting must reject arbitrary text as its value. The error
	// must give the key's name and line number.
	base := defaultConfig().resolveAutoValues(4 * GiB)
	for _, l := range base.LeafSettings() {
		if l.value.Kind().String() == "string" {
			continue
		}
		parts := strings.Split(l.Key, ".")
		text := ""
		for i, p := range parts {
			text += strings.Repeat("  ", i) + p + ":\n"
		}
		_, _, err := loadText(t, strings.TrimSuffix(text, "\n")+" \"x y\"\n")
		var problems Problems
		if !errors.As(err, &problems) || len(problems) != 1 || problems[0].Key != l.Key ||
			!strings.HasSuffix(problems[0].Location, fmt.Sprintf("forebay.yaml:%d", len(parts))) {
			t.Errorf("%s: %v", l.Key, err)
		}
	}
}

// If a setting has the type string, its value is kept verbatim, even if a YAML parser would
// normally convert it to a number, a Boolean or a date.
func TestScalarsAreKeptAsWritten(t *testing.T) {
	for _, s := range []string{"+4915112345678", "007", "1.10", "0x1F", "1_000", "1e3", "yes", "2026-11-23"} {
		c, _, err := loadText(t, "channels: {whatsapp: {phone_number_id: "+s+"}}")
		if err != nil || c.Channels.WhatsApp.PhoneNumberID != s {
			t.Errorf("%s: got %q, %v", s, c.Channels.WhatsApp.PhoneNumberID, err)
		}
	}
}

func FuzzLoad(f *testing.F) {
	sample, err := os.ReadFile(samplePath)
	if err != nil {
		f.Fatal(err)
	}
	for _, seed := range []string{string(sample), "", "a: &a [*a]", "http: &h {listen: x}\nbuffer: *h",
		"buffer:\n\tcapacity: 1",
		"node: 1\n---\nnode: 2", "? [a]\n: b", "rate_limiting: {plans: {x: ~}}", "cluster: {peers: {1: 2}}", "- x",
		"database: {url: 'postgres://u:p@h/d'}"} {
		f.Add(seed, "FOREBAY_BUFFER_CAPACITY=100")
	}
	f.Fuzz(func(t *testing.T, text, envVar string) {
		l := newLoader(defaultConfig(), Files{})
		l.loadDocument("f.yaml", []byte(text))
		l.applyEnvVars([]string{envVar})
		if len(l.problems) > 0 {
			for _, p := range l.problems {
				if p.Message == "" || p.Location == "" {
					t.Errorf("problem has no message or location: %+v", p)
				}
			}
			return
		}
		c := l.cfg.resolveAutoValues(GiB)
		if c.Validate() != nil || c.Database.URL != "" {
			return
		}
		annotatedYAML := c.AnnotatedYAML(l.sources)
		secondLoader := newLoader(defaultConfig(), Files{})
		secondLoader.loadDocument("again.yaml", []byte(annotatedYAML))
		// Apply the same normalization as loader.resolveAndValidate.
		for _, x := range []*Config{&c, &secondLoader.cfg} {
			x.RateLimiting.RateLimitSettings = x.RateLimiting.Normalized()
		}
		if diff := cmp.Diff(c, secondLoader.cfg, netipPrefixComparer); diff != "" || len(secondLoader.problems) > 0 {
			t.Errorf("the configuration changed in a YAML round trip: %v\n%s\n%s",
				secondLoader.problems, diff, annotatedYAML)
		}
	})
}

// The OAuth client secret is sent to token_url, so that URL must use TLS unless it points to a
// loopback address. A WhatsApp base_url without TLS causes only a warning.
func TestSecretsRequireTLS(t *testing.T) {
	for address, wantValid := range map[string]bool{"https://login.example.org/token": true,
		"http://login.example.org/token": false, "http://10.0.0.1/token": false, "http://127.0.0.1:8080/token": true,
		"http://localhost/token": true, "http://localhost.example.org/": false, "HTTP://login.example.org/": false} {
		_, _, err := loadText(t, fmt.Sprintf(
			"channels: {email: {username: a, oauth: {client_id: b, token_url: %q}}}", address))
		if (err == nil) != wantValid || err != nil && !strings.Contains(err.Error(), "is not https") {
			t.Errorf("token_url %s: got %v, allowed %v", address, err, wantValid)
		}
		c, sources, err := loadText(t, fmt.Sprintf("channels: {whatsapp: {base_url: %q}}", address))
		if err != nil {
			t.Fatal(err)
		}
		c.Channels.WhatsApp.Enabled = true
		if warned := strings.Contains(strings.Join(Warnings(c, sources), " "),
			"base_url is not https"); warned == wantValid {
			t.Errorf("base_url %s: warned %v", address, warned)
		}
	}
}
