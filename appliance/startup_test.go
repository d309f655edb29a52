package appliance_test

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/wal/disk"
)

// TestOnlyUnsafeConfigErrorsAreFatal checks that a configuration error prevents startup only if
// continuing could lose messages or weaken security. Each case modifies a previously applied
// configuration.
//
// Problems with the WAL, the store, the accounts and the data directory are covered by
// TestDataDirLossIsDetectedAndRecoverable.
func TestOnlyUnsafeConfigErrorsAreFatal(t *testing.T) {
	t.Parallel()
	const validConfig = "node: 2\nenvironment: production\ndata_dir: DIR\nbuffer: {batch_size: 7}\n"
	const missingTLSFilesYAML = "http: {tls_cert_file: /none, tls_key_file: /none}\n"
	for name, c := range map[string]struct {
		file, envVar        string // the contents of the configuration file, and an environment variable to set
		firstStart          bool   // no configuration has been applied yet
		hasUnreadableDropIn bool   // create an unreadable file in conf.d
		previousConfig      string // the last applied configuration; validConfig if empty
		wantErr             string // substring of the error; empty if startup succeeds
	}{
		"nothing is wrong": {file: validConfig},
		"a typo":           {file: validConfig + "bufer: {}\n"},
		"a wrong value":    {file: validConfig + "log: {level: loud}\n"},
		"an open bracket":  {file: validConfig + "log: {level: info\n"},
		"a tab":            {file: validConfig + "log:\n\tlevel: info\n"},
		"a wrong variable": {file: validConfig, envVar: "FOREBAY_BUFFER_CAPACITY=many"},
		"a missing token":  {file: validConfig + "http: {admin_token_file: /none}\n", firstStart: true},

		"a first configuration with a typo": {file: validConfig + "bufer: {}\n", firstStart: true,
			wantErr: "did you mean buffer?"},
		"no file": {wantErr: "no such file"},
		"the API certificate never existed": {firstStart: true, wantErr: "http.tls_cert_file",
			file: validConfig + missingTLSFilesYAML},
		"the API certificate is gone": {previousConfig: validConfig + missingTLSFilesYAML,
			wantErr: "http.tls_cert_file", file: validConfig + missingTLSFilesYAML},
		"a certificate that was never applied": {wantErr: "http.tls_cert_file",
			file: validConfig + missingTLSFilesYAML},
		"an unreadable drop-in": {file: validConfig, hasUnreadableDropIn: true, wantErr: "10.yaml"},
		"the cluster's certificate is gone": {firstStart: true, wantErr: "cluster.tls_cert_file",
			file: validConfig +
				"cluster: {listen: '10.0.0.1:7000', tls_cert_file: /none, tls_key_file: /none, tls_ca_file: /none}\n"},

		// If the configuration files are invalid, a node may fall back to its last applied
		// configuration. The fallback is allowed only if the invalid files clearly have the same
		// node ID and environment as that configuration. In the following cases they do not, so
		// startup must fail.
		"a drop-in that may set the node ID": {file: strings.Replace(validConfig, "node: 2\n", "", 1),
			hasUnreadableDropIn: true, wantErr: "10.yaml"},
		"a typo, and another node's directory": {file: strings.Replace(validConfig, "node: 2", "node: 3", 1) +
			"bufer: {}\n", wantErr: "bufer"},
		"a typo, and another environment": {file: validConfig + "bufer: {}\n", envVar: "FOREBAY_ENVIRONMENT=test",
			wantErr: "bufer"},
		"the node ID is unreadable": {file: strings.Replace(validConfig, "node: 2", "node 2", 1),
			wantErr: "invalid YAML"},
		"the key node has a typo": {file: strings.Replace(validConfig, "node: 2", "nod: 2", 1),
			wantErr: "did you mean node?"},
		"the key data_dir has a typo": {file: strings.Replace(validConfig, "data_dir", "datadir", 1),
			wantErr: "did you mean data_dir?"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			files := config.Files{Path: filepath.Join(dir, "forebay.yaml"), Environ: []string{c.envVar}}
			write := func(text string) {
				must(t, "write the file", os.WriteFile(files.Path, []byte(strings.ReplaceAll(text, "DIR", dir)), 0o600))
			}
			if !c.firstStart {
				write(cmp.Or(c.previousConfig, validConfig))
				recordAppliedConfig(t, files.Path)
			}
			must(t, "remove the file", os.RemoveAll(files.Path))
			if c.file != "" {
				write(c.file)
			}
			if c.hasUnreadableDropIn {
				must(t, "create a directory in place of a file",
					os.MkdirAll(filepath.Join(dir, "conf.d", "10.yaml"), 0o700))
			}
			startup, err := reload.LoadStartupConfig(files.Load, appliance.CheckConfig)
			switch {
			case c.wantErr != "" && (err == nil || !strings.Contains(err.Error(), c.wantErr)):
				t.Errorf("got %v, want an error containing %q", err, c.wantErr)
			case c.wantErr == "" && (err != nil || startup.Config.NodeID != 2 || startup.Config.Buffer.BatchSize != 7 ||
				startup.Config.DataDir != dir):
				t.Errorf("got error %v, node %d and batch size %d, want the values in the good configuration",
					err, startup.Config.NodeID, startup.Config.Buffer.BatchSize)
			case c.wantErr == "" &&
				(startup.ConfigFilesErr != nil) != (c.file != validConfig && !c.firstStart || c.envVar != ""):
				t.Errorf("got unexpected FilesErr %v", startup.ConfigFilesErr)
			}
		})
	}
}

// recordAppliedConfig makes the file at path the last applied configuration of its node.
func recordAppliedConfig(t *testing.T, path string) {
	t.Helper()
	c, _, err := config.Files{Path: path}.LoadWithoutSecrets()
	must(t, "load", err)
	history := []reload.Version{{Version: 1, Outcome: reload.OutcomeApplied, YAML: c.YAML()}}
	must(t, "write the history", disk.WriteChecksummedJSON(reload.HistoryFile(c.DataDir), history))
}

func TestFallbackNeverRemovesProtection(t *testing.T) {
	t.Parallel()
	const (
		typo     = "\nbuffer: {batch_sise: 1}"
		token    = "http: {admin_token_file: /none}"
		proxy    = "channels: {proxy_url: 'http://u:p@proxy:3128'}"
		database = "database: {url: 'postgres://u:p@db/d'}"
		relay    = "providers: {a: {channel: email, host: 10.0.0.1, from: a@example.org"
		gateway  = "providers:\n a:\n  channel: http\n  url: https://a.example/x\n  body: '{}"
		cluster  = database + "\ncluster: {listen: '127.0.0.1:7000'"
		anyKey   = "security settings"
	)
	// wantKey is what the refusal names. It is empty if the node must fall back.
	for _, c := range []struct{ applied, file, wantKey string }{
		{"", "http: {tls_cert_file: /none, tls_key_file: /none}", "http.tls_cert_file"},
		{"", "http: {tls_key_file: /none}", "http.tls_key_file"},
		{"", "http: {ops_tls_cert_file: /none}", "http.ops_tls_cert_file"},
		{cluster + "}", cluster + ", tls_ca_file: /none}", "cluster.tls_ca_file"},
		{"", token + typo, "http.admin_token_file"},
		{token, typo, "http.admin_token_file"},
		{"", "http: {metrics_token_file: /none}" + typo, "http.metrics_token_file"},
		{"", "encryption: {key_files: [/none]}" + typo, "encryption.key_files"},
		{"", "http: {listen: '127.0.0.1:8080'}" + typo, "http.listen"},
		{"", "channels: {webhook: {deny_cidrs: [8.0.0.0/8]}}" + typo, "deny_cidrs"},
		{"channels: {webhook: {allow_cidrs: [10.0.0.0/8]}}", typo, "allow_cidrs"},
		{"channels: {bounces: {secret_file: /leaked}}", typo, "secret_file"},
		{"rate_limiting: {enabled: false}", typo, "rate_limiting.enabled"},
		{relay + ", tls: none}}", relay + "}}" + typo, "providers.a.tls"},
		{"", proxy + typo, "channels.proxy_url"},
		{gateway + "'", gateway + "'\n  allowed_countries: [DE, UK]", "providers.a.allowed_countries"},
		{"", "channels: {whatsapp: {allowed_countries: [DE]}}" + typo, "whatsapp.allowed_countries"},

		// The error hides the setting.
		{"", "encryption: {key_files: /none}", "encryption.key_files"},
		{"", "encrypton: {key_files: [/none]}", "encryption.key_files"},
		{"", "http: {read_timeout: {tls_cert_file: /none}}", "http.tls_cert_file"},
		{"", "logs: {http: {tls_cert_file: /none}}", "http.tls_cert_file"},
		{"", "log: {}\nlog: {tls_cert_file: /none}", "http.tls_cert_file"},
		{"", "http: {tls_crt_file: /none}", "http.tls_cert_file"},
		{"", "http.tls_cert_file: /none", "http.tls_cert_file"},
		{"", "http: {tls_cert_file: /none", "http.tls_cert_file"},
		{"", "http: {}\n" + token, "http.admin_token_file"},
		{"", "log: {level: info}\n  " + token, "http.admin_token_file"},
		{"", "log:\n  admin_token_file: /none", anyKey},
		{"", "tls: {cert: /none}", anyKey},
		{"", "log: {}\n---\n" + token, anyKey},
		{"", "  http: {admin_token_file: /none\nlog: {}", anyKey},
		{gateway + "'", gateway + "'\n  allowed_countries: {DE: true}", "providers.a.allowed_countries"},
		{gateway + "'", gateway + "'\n  allowed_countrys: [DE]", "providers.a.allowed_countries"},
		{gateway + "'", gateway + "'\n  allowed_countries: [DE", "allowed_countries"},
		{proxy, proxy + "}", "channels.proxy_url"},
		{database, database + "}", "database.url"},

		{token, token + typo, ""},
		{proxy, proxy + typo, ""},
		{database, database + typo, ""},
		{gateway + "'", gateway, ""},
		{gateway + "'", typo, ""},
		{gateway + "'", gateway + "'" + typo, ""},
		{gateway + "'\n  allowed_countries: [DE]", gateway + "'\n  allowed_countries: [DE]" + typo, ""},
		{"", relay + ", prot: 25}}", ""},
		{"", "http: {read_timout: 1s, idle_timeout: long}", ""},
		{"", "# comment\nlog: {level: info\n# tls_cert_file: x", ""},
		{"", "channels: {webhook: {allow_cidrs: [nonsense]}}", ""},
	} {
		dir := t.TempDir()
		files := config.Files{Path: filepath.Join(dir, "forebay.yaml")}
		dropIn := filepath.Join(files.DropInDir(), "10.yaml")
		must(t, "create conf.d", os.Mkdir(files.DropInDir(), 0o700))
		must(t, "write", os.WriteFile(files.Path, []byte("data_dir: "+dir), 0o600))
		must(t, "write", os.WriteFile(dropIn, []byte(c.applied), 0o600))
		recordAppliedConfig(t, files.Path)
		must(t, "write", os.WriteFile(dropIn, []byte(c.file), 0o600))

		startup, err := reload.LoadStartupConfig(files.Load, appliance.CheckConfig)
		_, refusal, _ := strings.Cut(fmt.Sprint(err), "last valid configuration")
		fellBack := startup.ConfigFilesErr != nil
		if fellBack != (c.wantKey == "") || !strings.Contains(refusal, c.wantKey) {
			t.Errorf("%q after %q: got %v, want refusal for %q", c.file, c.applied, err, c.wantKey)
		}
	}
}
