package config

import (
	"cmp"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"forebay/raftstate"
	"forebay/wal/message"
)

var namePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9_-]{0,31}$`)

const nameRule = "use lower-case letters, digits, - and _, at most 32 characters"

func environmentName(s string) bool { return namePattern.MatchString(s) }

const maxSocketPath = 107 // bytes; a sockaddr_un has no room for more

// Validate checks all values, also those of parts that are switched off, and returns all problems
// at once. It reads no files.
func (c *Config) Validate() error {
	v := &validator{}
	for _, l := range leaves(c) {
		if fault := l.fault(); fault != "" {
			v.problems = append(v.problems, Problem{Key: l.Key, Message: fault, Alone: true})
		}
	}
	v.require(environmentName(c.Environment), "environment", "%s is not a valid name; "+nameRule, excerpt(c.Environment))
	v.require(c.DataDir != "", "data_dir", "is empty; write the directory in which messages are stored")
	v.http(&c.HTTP, c.AdminSocket())
	v.memory(c)
	for name := range c.RateLimiting.Tiers {
		v.require(namePattern.MatchString(name), tiersKey+"."+name, "is not a valid name of a plan; "+nameRule)
		stored := c.RateLimiting.Tiers[name].BytesPerDay // of which any single message must fit in
		v.require(stored <= 0 || stored >= 4*MiB, tiersKey+"."+name+".bytes_per_day",
			"%s is too small; write at least 4MiB, 0 for no limit, or auto", stored)
	}
	v.require(c.Buffer.BackpressureThreshold <= c.Buffer.Capacity, "buffer.backpressure_threshold",
		"%d is out of range; write 1 to buffer.capacity, which is %d, or auto", c.Buffer.BackpressureThreshold, c.Buffer.Capacity)
	d := &c.Database
	fault := databaseFault(d.URL)
	v.require(fault == "", "database.url", "%s", fault)
	v.require(d.MinPoolSize <= d.MaxPoolSize, "database.min_pool_size",
		"%d is out of range; write 0 to database.max_pool_size, which is %d", d.MinPoolSize, d.MaxPoolSize)
	v.delivery(&c.Delivery, &c.Channels)
	v.channels(&c.Channels)
	v.senders(c)
	v.cluster(&c.Cluster, c.Node)
	c.Portal.Check(v.require)
	if c.Channels.ProxyURL != "" {
		proxy := c.Channels.Proxy()
		v.require(proxy != nil && proxy.Scheme == "http" && proxy.Hostname() != "" && proxy.Port() != "", "channels.proxy_url",
			"must be http://HOST:PORT; connections through the proxy are encrypted by themselves")
	}
	if c.Alerts.WebhookURL != "" {
		v.url("alerts.webhook_url", c.Alerts.WebhookURL.Reveal())
	}
	return v.problems.err()
}

type validator struct{ problems Problems }

func (v *validator) require(ok bool, key, format string, args ...any) {
	if !ok {
		v.problems.add("", key, format, args...)
	}
}

// address checks that addr is host:port, and returns the host. Port 0 means any free port.
func (v *validator) address(key, addr string) (host string) {
	host, port, err := net.SplitHostPort(addr)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	v.require(err == nil, key, "%s is not an address; write host:port, for example 127.0.0.1:8080 or :8080", excerpt(addr))
	return host
}

func isLoopback(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "localhost" || err == nil && ip.IsLoopback()
}

// Everywhere reports whether listening on the host means listening on all addresses.
func Everywhere(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "" || err == nil && ip.IsUnspecified()
}

// SamePort reports whether nobody can listen at both addresses.
func SamePort(addr, other string) bool {
	host, port, err := net.SplitHostPort(addr)
	otherHost, otherPort, otherErr := net.SplitHostPort(other)
	return err == nil && otherErr == nil && port == otherPort && port != "0" &&
		(host == otherHost || Everywhere(host) || Everywhere(otherHost))
}

// url checks the URL of a web server. It may have a user name and a password.
func (v *validator) url(key, text string) {
	u, err := url.Parse(text)
	problem := "must be a URL; write https://host/path"
	if err == nil {
		u.User = nil
		_, problem = message.ParseWebhookURL(u.String(), true)
	}
	v.require(problem == "", key, "%s", problem)
}

// inClear reports whether what is sent to a URL can be read on its way.
func inClear(text string) bool {
	u, err := url.Parse(text)
	return err == nil && u.Scheme == "http" && !isLoopback(u.Hostname())
}

// together checks that either all of these keys are set, or none of them.
func (v *validator) together(section string, keys []string, values ...string) {
	all := strings.Join(values, "")
	for i, value := range values {
		if value == "" && all != "" {
			v.require(false, section+keys[i], "is empty; set %s, all of them or none", section+strings.Join(keys, ", "+section))
			return
		}
	}
}

func (v *validator) http(h *HTTP, socket string) {
	v.address("http.listen", h.Listen)
	v.require(h.PublicURL == "" || strings.HasPrefix(h.PublicURL, "https://"), "http.public_url",
		"%s is not an https address; write for example https://mail.example.org", excerpt(h.PublicURL))
	if h.OpsListen != "" {
		v.address("http.ops_listen", h.OpsListen)
	}
	v.require(len(socket) <= maxSocketPath, "http.admin_socket",
		"the path has %d bytes, and a socket's path may have %d; set a shorter one, for example /run/forebay/admin.sock",
		len(socket), maxSocketPath)
	v.together("http.", []string{"tls_cert_file", "tls_key_file"}, h.TLSCertFile, h.TLSKeyFile)
	v.together("http.", []string{"ops_tls_cert_file", "ops_tls_key_file"}, h.OpsTLSCertFile, h.OpsTLSKeyFile)
	v.require(h.ShutdownDelay <= h.ShutdownTimeout/2, "http.shutdown_delay",
		"%v is too long; write at most %v, half of http.shutdown_timeout, or auto", h.ShutdownDelay, h.ShutdownTimeout/2)
}

func (v *validator) memory(c *Config) {
	m := &c.Memory
	v.require(m.High > m.Elevated, "memory.high", "%v is not greater than memory.elevated, which is %v", m.High, m.Elevated)
	v.require(m.Critical > m.High, "memory.critical", "%v is not greater than memory.high, which is %v", m.Critical, m.High)
	if m.Limit < minMemoryLimit || c.HTTP.MaxBodyBytes > maxBody {
		return // Validate has already reported these values
	}
	need := memoryFor(c.HTTP.MaxBodyBytes)
	v.require(!c.Embedded() || m.Limit >= minMemoryEmbedded, "memory.limit",
		"%v is too small for the embedded store; write at least %v, or set database.url_file",
		m.Limit, message.Size(minMemoryEmbedded))
	v.require(m.Limit >= need, "http.max_body_bytes",
		"%v is too large for memory.limit, which is %v; lower it, or give the process %v", c.HTTP.MaxBodyBytes, m.Limit, need)
}

func (v *validator) delivery(d *Delivery, c *Channels) {
	v.require(d.BaseDelay <= d.MaxDelay, "delivery.base_delay",
		"%s is more than delivery.max_delay, which is %s", FormatDuration(d.BaseDelay), FormatDuration(d.MaxDelay))
	for key, ttl := range map[string]time.Duration{"delivery": d.DefaultTTL, "channels.webhook": c.Webhook.DefaultTTL} {
		v.require(ttl%time.Second == 0, key+".default_ttl", "%v is not a whole number of seconds", ttl)
	}
}

func (v *validator) cluster(c *raftstate.ClusterConfig, node uint16) {
	v.together("cluster.", []string{"tls_cert_file", "tls_key_file", "tls_ca_file"}, c.CertFile, c.KeyFile, c.CAFile)
	if c.Listen == "" {
		v.require(c.Advertise == "", "cluster.advertise", "is set without cluster.listen; set both or none")
		v.require(len(c.Peers) == 0, "cluster.peers", "are set without cluster.listen; set both or none")
		return
	}
	host := v.address("cluster.listen", c.Listen)
	v.require(isLoopback(host) || c.CertFile != "", "cluster.listen",
		"%s is not loopback, so it needs mutual TLS; set cluster.tls_cert_file, tls_key_file and tls_ca_file", excerpt(c.Listen))
	if c.Advertise != "" {
		v.reachable("cluster.advertise", c.Advertise, c.Peers)
	}
	v.require(!Everywhere(host) || c.CertFile == "" || c.Advertise != "" || c.Peers[node] != "", "cluster.listen",
		unreachable+"set cluster.advertise, or add this node to cluster.peers", excerpt(c.Listen))
	for peer, addr := range c.Peers {
		key := "cluster.peers." + strconv.Itoa(int(peer))
		v.require(peer > 0, key, "0 is not a node number; write 1 to 65535")
		v.reachable(key, addr, c.Peers)
	}
	// If the peers do not include this node, they are the members of an existing cluster, which
	// this node joins.
	if n := len(c.Peers); c.Peers[node] != "" {
		v.require(n == 1 || n == 3 || n == 5, "cluster.peers", "has %d nodes; a new cluster has one, three or five", n)
	}
}

const unreachable = "%s is not an address that other nodes can connect to; "

func (v *validator) reachable(key, addr string, peers map[uint16]string) {
	host := v.address(key, addr)
	_, port, err := net.SplitHostPort(addr)
	if err != nil {
		return // address has reported it
	}
	v.require(!Everywhere(host) && port != "0", key,
		unreachable+"write the host and port at which they can reach the node", excerpt(addr))
	for _, peer := range peers {
		other, _, err := net.SplitHostPort(peer)
		if err == nil && isLoopback(host) && !isLoopback(other) && !Everywhere(other) {
			v.require(false, key, "%s is loopback, which other machines, such as %s, cannot reach", excerpt(addr), excerpt(peer))
			return
		}
	}
}

const enoughToken = 16 // characters; a shorter token can be guessed

func Warnings(c Config, s Sources) []string {
	var warnings []string
	warn := func(doubtful bool, format string, args ...any) {
		if doubtful {
			warnings = append(warnings, fmt.Sprintf(format, args...))
		}
	}
	warn(s.noOverlay != "", "environment is %q and there is no %s, so it has no settings of its own; if that is what you want, "+
		"create a file of that name with only a comment in it", c.Environment, s.noOverlay)
	host, _, _ := net.SplitHostPort(c.HTTP.OpsListen)
	warn(c.HTTP.OpsListen != "" && !isLoopback(host) && c.HTTP.AdminTokenFile == "" && c.HTTP.ReadTokenFile == "",
		"http.ops_listen is not loopback, and http.admin_token_file and http.metrics_token_file are empty: everything there except "+
			"health checks needs a token from `forebay token create NAME`")
	clear := func(addr, cert string) bool {
		host, _, err := net.SplitHostPort(addr)
		return err == nil && !isLoopback(host) && cert == ""
	}
	warn(clear(c.HTTP.Listen, c.HTTP.TLSCertFile) && len(c.HTTP.Proxies) == 0,
		"http.listen is open to other machines without TLS: keys and messages cross the network in clear text; "+
			"set http.tls_cert_file and tls_key_file, or http.trusted_proxies if a proxy does TLS")
	warn(clear(c.HTTP.OpsListen, c.HTTP.OpsTLSCertFile),
		"http.ops_listen is open to other machines without TLS: anybody on the network can read the tokens; "+
			"set http.ops_tls_cert_file and ops_tls_key_file")
	for _, l := range leaves(&c) {
		if !l.namesFile() {
			continue
		}
		n := len(*cmp.Or(l.content, new(message.Secret)))
		warn(strings.HasSuffix(l.Key, "_token_file") && n > 0 && n < enoughToken,
			"%s has a token of %d characters, which can be guessed: try `openssl rand -hex 32 > %s`", l.Key, n, l.value)
		info, err := os.Stat(l.value.String())
		public := strings.HasSuffix(l.Key, "_cert_file") || strings.HasSuffix(l.Key, "_ca_file")
		warn(err == nil && !public && info.Mode().Perm()&0o004 != 0,
			"%s contains a secret and everybody can read it: run `chmod o-r` on it", l.value)
	}
	warn(slices.ContainsFunc(c.Channels.Webhook.AllowCIDRs, func(p netip.Prefix) bool { return p.Bits() == 0 }),
		"channels.webhook.allow_cidrs has every address: clients can make the appliance call any machine of your network")
	warn(c.Embedded() && c.Cluster.Listen != "",
		"the nodes of this cluster have no database in common, so each one keeps what it accepts: while it is away, its messages "+
			"are not sent, and a request that is repeated elsewhere is accepted again; with its disk, they are lost, whatever "+
			"buffer.replicas says; set database.url_file, or back up each node every minute with `forebay backup --force FILE`")
	warn(c.Embedded() && c.Cluster.Listen == "" && c.Buffer.Copies == 2,
		"buffer.replicas has no effect without a database: the embedded store is lost together with the disk that has the log; "+
			"back it up every minute with `forebay backup --force FILE`, or set database.url_file")
	e := c.Channels.Email
	warn(e.Enabled && e.TLS == "none" && !isLoopback(e.Host),
		"channels.email.tls is none, so e-mails and the relay's password cross the network in clear text")
	whatsApp := c.Channels.WhatsApp
	warn(whatsApp.Enabled && inClear(whatsApp.BaseURL),
		"channels.whatsapp.base_url is not https, so messages and the access token cross the network in clear text")
	warnings = append(warnings, senderWarnings(&c)...)
	const taken = "%s and %s are the same port: the appliance does not start unless systemd opens its sockets elsewhere"
	warn(SamePort(c.HTTP.OpsListen, c.HTTP.Listen), "http.listen and http.ops_listen are the same port: there is no status page "+
		"and there are no metrics, unless systemd opens the sockets elsewhere")
	warn(SamePort(c.Cluster.Listen, c.HTTP.Listen), taken, "http.listen", "cluster.listen")
	warn(SamePort(c.Cluster.Listen, c.HTTP.OpsListen), taken, "http.ops_listen", "cluster.listen")
	available := AvailableMemory()
	warn(c.Memory.Limit > available,
		"memory.limit is %v, but the machine or cgroup has only %v: the process may be killed", c.Memory.Limit, available)
	return warnings
}
