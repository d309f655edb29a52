package proxytest

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"forebay/appliance/test/testenv/freeport"
)

// Config is a configuration that Forebay publishes for a proxy in front of the public API. Its text
// comes from the manual or from compose.yaml, so the tests run what people copy.
type Config struct {
	Name    string // the name of a subtest
	Program string // "haproxy" or "nginx"
	Text    string
}

// Published returns all configurations, each for three nodes.
func Published(tb testing.TB) []Config {
	tb.Helper()
	return []Config{
		HAProxy(tb), OrderedHAProxy(tb), withThreeNodesInFirstCell(Cells(tb, os.DevNull)), Compose(tb),
		Nginx(tb), OrderedNginx(tb),
	}
}

// ForEach runs test as a parallel subtest for each published configuration.
func ForEach(t *testing.T, test func(*testing.T, Config)) {
	for _, config := range Published(t) {
		t.Run(config.Name, func(t *testing.T) {
			t.Parallel()
			test(t, config)
		})
	}
}

// HAProxy returns the recommended configuration.
func HAProxy(tb testing.TB) Config {
	return Config{"HAProxy", "haproxy", ConfigFromManual(tb, "deployment.md", "haproxy")}
}

// Nginx returns the configuration for nginx.
func Nginx(tb testing.TB) Config {
	return Config{"nginx", "nginx", ConfigFromManual(tb, "deployment.md", "nginx")}
}

const orderedSection = "deployment.md#Keeping an account on one node"

// OrderedHAProxy returns HAProxy with the manual's changes for ordered endpoints.
func OrderedHAProxy(tb testing.TB) Config {
	c := HAProxy(tb).Replace(tb, "  balance roundrobin\n", ConfigFromManual(tb, orderedSection, "haproxy"))
	c.Name = "HAProxy-ordered"
	return c
}

// OrderedNginx returns Nginx with the manual's changes for ordered endpoints.
func OrderedNginx(tb testing.TB) Config {
	c := Nginx(tb).Replace(tb, "least_conn;", "hash $forebay_account consistent;")
	c = c.Replace(tb, "\nhttp {\n", "\nhttp {\n"+ConfigFromManual(tb, orderedSection, "nginx"))
	c.Name = "nginx-ordered"
	return c
}

// Cells returns the configuration for two cells of one node each. mapFile replaces cells.map.
func Cells(tb testing.TB, mapFile string) Config {
	c := Config{"cells", "haproxy", ConfigFromManual(tb, "scaling.md", "haproxy")}
	return c.Replace(tb, "/etc/haproxy/cells.map", mapFile)
}

func withThreeNodesInFirstCell(c Config) Config {
	firstNode := regexp.MustCompile(`  server node1 10\.0\.1\.1(:.*\n)`)
	c.Text = firstNode.ReplaceAllString(c.Text, "$0  server node2 10.0.1.2$1  server node3 10.0.1.3$1")
	return c
}

// Compose returns the configuration of HAProxy in compose.yaml.
func Compose(tb testing.TB) Config {
	tb.Helper()
	var compose struct {
		Services struct {
			Proxy struct{ Environment map[string]string }
		}
	}
	if err := yaml.Unmarshal(readPackagingFile(tb, "compose.yaml"), &compose); err != nil {
		tb.Fatal(err)
	}
	return Config{"Compose", "haproxy", compose.Services.Proxy.Environment["CONFIG"]}
}

// Replace returns c with every occurrence of old replaced. The test fails if there is none.
func (c Config) Replace(tb testing.TB, old, replacement string) Config {
	tb.Helper()
	if !strings.Contains(c.Text, old) {
		tb.Fatalf("the configuration %s lacks %q", c.Name, old)
	}
	c.Text = strings.ReplaceAll(c.Text, old, replacement)
	return c
}

// WithTLS returns c with its commented lines for TLS in use. Both files are in PEM format.
func (c Config) WithTLS(tb testing.TB, certFile, keyFile string) Config {
	tb.Helper()
	c.Text = regexp.MustCompile(`.*# for TLS, use .*\n`).ReplaceAllString(c.Text, "")
	c.Text = regexp.MustCompile(`# (bind |listen |ssl_)`).ReplaceAllString(c.Text, "$1")

	if c.Program == "nginx" {
		c = c.Replace(tb, "/etc/nginx/api.pem", certFile)
		return c.Replace(tb, "/etc/nginx/api.key", keyFile)
	}

	var bundle []byte
	for _, name := range []string{certFile, keyFile} {
		content, err := os.ReadFile(name)
		if err != nil {
			tb.Fatal(err)
		}
		bundle = append(bundle, content...)
	}
	bundleFile := filepath.Join(tb.TempDir(), "api.pem")
	if err := os.WriteFile(bundleFile, bundle, 0o600); err != nil {
		tb.Fatal(err)
	}
	return c.Replace(tb, "/etc/haproxy/api.pem", bundleFile)
}

// WithClientAddress returns c with a rule that makes HAProxy see address, IPv4 or IPv6, as the
// source of connections from loopback. A test can then reach the published limits, which exempt all
// loopback addresses.
func (c Config) WithClientAddress(tb testing.TB, loopback, address string) Config {
	tb.Helper()
	const frontend = "frontend forebay\n"
	rule := fmt.Sprintf("  tcp-request connection set-src str(%s) if { src %s }\n", address, loopback)
	return c.Replace(tb, frontend, frontend+rule)
}

// ScaleDown returns c with its limits on open connections, in total and for an address, divided by
// divisor. A test can then reach them with few connections.
func (c Config) ScaleDown(tb testing.TB, divisor int) Config {
	tb.Helper()
	scale := func(setting, replacement string, divisor int) {
		match := regexp.MustCompile(setting + ` (\d+)`).FindStringSubmatch(c.Text)
		if match == nil {
			return // the proxy runs without this limit, and the test shows the consequence
		}
		limit, _ := strconv.Atoi(match[1])
		c = c.Replace(tb, match[0], fmt.Sprint(replacement, " ", limit/divisor))
	}

	if c.Program == "nginx" {
		scale("worker_connections", "worker_connections", divisor)
		return c.Replace(tb, "worker_processes auto", "worker_processes 1")
	}

	scale("fd-hard-limit", "maxconn", 2*divisor) // a client takes two files
	scale("sc0_conn_cur gt", "sc0_conn_cur gt", divisor)
	return c
}

// Node has the base URLs of a node's public API and of its ops listener.
type Node struct{ URL, OpsURL string }

var (
	serverPattern   = regexp.MustCompile(`([\w.-]+):8080\b( check port \d+)?`)
	listenerPattern = regexp.MustCompile(`(?m)^( *(?:bind|listen)) :?\d+( ssl)?`)
)

// Start runs the proxy on a free port until the test ends, and waits until it reaches a ready node.
// The nodes take the places of the configuration's hosts, in order. If there are fewer nodes than
// hosts, they repeat.
func (c Config) Start(tb testing.TB, nodes ...Node) Proxy {
	tb.Helper()
	listener := listenerPattern.FindStringSubmatch(c.Text)
	if listener == nil {
		tb.Fatalf("the configuration %s has no listener", c.Name)
	}

	address := freeport.Address(tb)
	text := listenerPattern.ReplaceAllString(c.Text, "$1 "+address+"$2")
	text = insertNodes(text, nodes)

	url := "http://" + address
	if usesTLS := listener[2] != ""; usesTLS {
		url = "https://" + address
	}
	if c.Program == "nginx" {
		return startNginx(tb, url, text)
	}
	return startHAProxy(tb, url, text)
}

func insertNodes(text string, nodes []Node) string {
	var hosts []string
	return serverPattern.ReplaceAllStringFunc(text, func(server string) string {
		match := serverPattern.FindStringSubmatch(server)
		host, checksOpsListener := match[1], match[2] != ""
		if !slices.Contains(hosts, host) {
			hosts = append(hosts, host)
		}
		node := nodes[slices.Index(hosts, host)%len(nodes)]

		address := strings.TrimPrefix(node.URL, "http://")
		if !checksOpsListener {
			return address
		}
		_, opsPort, _ := net.SplitHostPort(strings.TrimPrefix(node.OpsURL, "http://"))
		return address + " check port " + opsPort
	})
}
