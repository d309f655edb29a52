package config

import (
	"cmp"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"forebay/wal/message"
)

const minTokenLength = 16 // characters; a shorter token can be guessed

func Warnings(c Config, s Sources) []string {
	var warnings []string
	warnIf := func(condition bool, format string, args ...any) {
		if condition {
			warnings = append(warnings, fmt.Sprintf(format, args...))
		}
	}
	warnIf(s.missingOverlay != "", "environment is %q and there is no %s, so it has no settings of its own; if that is what you want, "+
		"create a file of that name with only a comment in it", c.Environment, s.missingOverlay)
	host, _, _ := net.SplitHostPort(c.HTTP.OpsListen)
	warnIf(c.HTTP.OpsListen != "" && !isLoopback(host) && c.HTTP.AdminTokenFile == "" && c.HTTP.ReadTokenFile == "",
		"http.ops_listen is not loopback, and http.admin_token_file and http.metrics_token_file are empty: everything there except "+
			"health checks needs a token from `forebay token create NAME`")
	isCleartext := func(addr, cert string) bool {
		host, _, err := net.SplitHostPort(addr)
		return err == nil && !isLoopback(host) && cert == ""
	}
	warnIf(isCleartext(c.HTTP.Listen, c.HTTP.TLSCertFile) && len(c.HTTP.TrustedProxies) == 0,
		"http.listen is open to other machines without TLS: keys and messages cross the network in clear text; "+
			"set http.tls_cert_file and tls_key_file, or http.trusted_proxies if a proxy does TLS")
	warnIf(isCleartext(c.HTTP.OpsListen, c.HTTP.OpsTLSCertFile),
		"http.ops_listen is open to other machines without TLS: anybody on the network can read the tokens; "+
			"set http.ops_tls_cert_file and ops_tls_key_file")
	for _, l := range leaves(&c) {
		if !l.isFilePath() {
			continue
		}
		n := len(*cmp.Or(l.fileContent, new(message.Secret)))
		warnIf(strings.HasSuffix(l.Key, "_token_file") && n > 0 && n < minTokenLength,
			"%s has a token of %d characters, which can be guessed: try `openssl rand -hex 32 > %s`", l.Key, n, l.value)
		info, err := os.Stat(l.value.String())
		isPublic := strings.HasSuffix(l.Key, "_cert_file") || strings.HasSuffix(l.Key, "_ca_file")
		warnIf(err == nil && !isPublic && info.Mode().Perm()&0o004 != 0,
			"%s contains a secret and everybody can read it: run `chmod o-r` on it", l.value)
	}
	warnIf(slices.ContainsFunc(c.Channels.Webhook.AllowCIDRs, func(p netip.Prefix) bool { return p.Bits() == 0 }),
		"channels.webhook.allow_cidrs has every address: clients can make the appliance call any machine of your network")
	warnIf(c.UsesEmbeddedStore() && c.Cluster.Listen != "",
		"the nodes of this cluster have no database in common, so each one keeps what it accepts: while it is away, its messages "+
			"are not sent, and a request that is repeated elsewhere is accepted again; with its disk, they are lost, whatever "+
			"buffer.replicas says; set database.url_file, or back up each node every minute with `forebay backup --force FILE`")
	warnIf(c.UsesEmbeddedStore() && c.Cluster.Listen == "" && c.Buffer.Replicas == 2,
		"buffer.replicas has no effect without a database: the embedded store is lost together with the disk that has the log; "+
			"back it up every minute with `forebay backup --force FILE`, or set database.url_file")
	e := c.Channels.Email
	warnIf(e.Enabled && e.TLS == "none" && !isLoopback(e.Host),
		"channels.email.tls is none, so e-mails and the relay's password cross the network in clear text")
	whatsApp := c.Channels.WhatsApp
	warnIf(whatsApp.Enabled && isCleartextURL(whatsApp.BaseURL),
		"channels.whatsapp.base_url is not https, so messages and the access token cross the network in clear text")
	warnings = append(warnings, providerWarnings(&c)...)
	const portConflictFormat = "%s and %s are the same port: the appliance does not start unless systemd opens its sockets elsewhere"
	warnIf(AddressesConflict(c.HTTP.OpsListen, c.HTTP.Listen), "http.listen and http.ops_listen are the same port: there is no status page "+
		"and there are no metrics, unless systemd opens the sockets elsewhere")
	warnIf(AddressesConflict(c.Cluster.Listen, c.HTTP.Listen), portConflictFormat, "http.listen", "cluster.listen")
	warnIf(AddressesConflict(c.Cluster.Listen, c.HTTP.OpsListen), portConflictFormat, "http.ops_listen", "cluster.listen")
	availableMemory := AvailableMemory()
	warnIf(c.Memory.Limit > availableMemory,
		"memory.limit is %v, but the machine or cgroup has only %v: the process may be killed", c.Memory.Limit, availableMemory)
	return warnings
}

// providerWarnings returns what is doubtful about senders of the channel http.
func providerWarnings(c *Config) (warnings []string) {
	for _, name := range slices.Sorted(maps.Keys(c.Providers)) {
		s := &c.Providers[name].HTTP
		if s.IsRedacted() {
			warnings = append(warnings, providersKey+"."+name+" sends nothing: its url or a header "+
				"is only what `forebay config show` prints in place of a secret")
		}
		if isCleartextURL(s.Origin()) && len(s.AllowCIDRs) == 0 {
			warnings = append(warnings, providersKey+"."+name+
				".url is not https, so messages and the token cross the network in clear text")
		}
	}
	return warnings
}
