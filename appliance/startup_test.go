package appliance_test

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/internal/reload"
	"forebay/wal/disk"
)

const validStartupConfig = "node: 2\ndata_dir: DIR\nbuffer: {batch_size: 7}\n"

// filesOfRestartingNode returns configuration files with the given text, for a node whose history
// has validStartupConfig as its last applied version. DIR in the text stands for its directory.
func filesOfRestartingNode(t *testing.T, text string) config.Files {
	t.Helper()
	dir := t.TempDir()
	files := config.Files{Path: filepath.Join(dir, "forebay.yaml")}
	write := func(text string) {
		must(t, "write the file", os.WriteFile(files.Path, []byte(strings.ReplaceAll(text, "DIR", dir)), 0o600))
	}

	write(validStartupConfig)
	c, _, err := files.Load()
	must(t, "load", err)
	history := []reload.Version{{Version: 1, Outcome: reload.OutcomeApplied, YAML: c.YAML()}}
	must(t, "write the history", disk.WriteChecksummedJSON(reload.HistoryFile(dir), history))

	write(text)
	return files
}

func wantStartupError(t *testing.T, files config.Files, want string) {
	t.Helper()
	_, err := reload.LoadStartupConfig(files.Load, appliance.CheckConfig)
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want an error containing %q", err, want)
	}
}

// Problems with the WAL, the store, the accounts and the data directory are covered by
// TestDataDirLossIsDetectedAndRecoverable.
func TestInvalidConfigNeverStartsNode(t *testing.T) {
	t.Parallel()
	const valid = validStartupConfig
	edit := func(from, to string) string { return strings.Replace(valid, from, to, 1) }
	for name, c := range map[string]struct{ file, envVar, wantErr string }{
		"a misspelled section":  {file: valid + "bufer: {}", wantErr: "did you mean buffer?"},
		"a misspelled node":     {file: edit("node", "nod"), wantErr: "did you mean node?"},
		"a misspelled data_dir": {file: edit("data_dir", "datadir"), wantErr: "did you mean data_dir?"},
		"a removed setting": {file: valid + "delivery: {workers_per_channel: 32}",
			wantErr: "delivery.workers_per_channel: unknown key"},
		"a removed alert":   {file: valid + "alerts: {silenced: [backlog]}", wantErr: "not the name of an alert"},
		"a wrong value":     {file: valid + "log: {level: loud}", wantErr: "forebay.yaml:4: log.level"},
		"a repeated key":    {file: valid + "node: 2", wantErr: "is set twice"},
		"an open bracket":   {file: valid + "log: {level: info", wantErr: "invalid YAML"},
		"a tab":             {file: valid + "log:\n\tlevel: info", wantErr: "invalid YAML"},
		"a missing colon":   {file: edit("node: 2", "node 2"), wantErr: "invalid YAML"},
		"a second document": {file: valid + "---\nlog: {}", wantErr: "second YAML document"},
		"a wrong variable":  {file: valid, envVar: "FOREBAY_BUFFER_CAPACITY=many", wantErr: "buffer.capacity"},
		"an undefined provider's variable": {file: valid, envVar: "FOREBAY_PROVIDERS_SLACK_PRESET=slack",
			wantErr: "unknown variable"},
		"a sender without a domain": {wantErr: "providers.a.from",
			file: valid + "providers: {a: {channel: email, host: h, from: a@example}}"},
		"a URL copied from config show": {wantErr: "providers.a.url: is the placeholder",
			file: valid + "providers: {a: {channel: http, url: 'https://a.example/xxxxx', body: '{}', id_pointer: /id}}"},
		"a header copied from config show": {wantErr: "providers.a.headers.Key: is the placeholder", file: valid +
			"providers: {a: {channel: http, url: 'https://a.example', headers: {Key: (redacted)}, body: '{}', " +
			"id_pointer: /id}}"},
		"a misspelled sslmode": {file: valid + "database: {url: 'postgres://db/d?sslmode=requier'}",
			wantErr: "database.url: database URL cannot be parsed"},
		"an unsupported parameter": {file: valid + "database: {url: 'postgres://db/d?gssencmode=require'}",
			wantErr: "remove gssencmode"},
		"a typo beside a missing token": {wantErr: "http.read_timout",
			file: valid + "http: {admin_token_file: /none, read_timout: 1s}"},

		// Without these certificates, the node could only run unprotected.
		"a missing API certificate": {wantErr: "http.tls_cert_file",
			file: valid + "http: {tls_cert_file: /none, tls_key_file: /none}"},
		"a missing cluster certificate": {wantErr: "cluster.tls_cert_file", file: valid +
			"cluster: {listen: '10.0.0.1:7000', tls_cert_file: /none, tls_key_file: /none, tls_ca_file: /none}"},
	} {
		t.Run(name, func(t *testing.T) {
			files := filesOfRestartingNode(t, c.file)
			files.Environ = []string{c.envVar}
			wantStartupError(t, files, c.wantErr)
		})
	}
}

func TestUnreadableConfigNeverStartsNode(t *testing.T) {
	t.Parallel()
	files := filesOfRestartingNode(t, validStartupConfig)
	must(t, "create a directory in place of a drop-in", os.MkdirAll(filepath.Join(files.DropInDir(), "10.yaml"), 0o700))
	wantStartupError(t, files, "10.yaml")

	must(t, "remove the main file", os.Remove(files.Path))
	wantStartupError(t, files, "no such file")
}

func TestUnavailableSecretOnlyDisablesItsComponent(t *testing.T) {
	t.Parallel()
	for text, wantKey := range map[string]string{
		"http: {admin_token_file: /none}":                                          "http.admin_token_file",
		"http: {ops_tls_cert_file: /none, ops_tls_key_file: /none}":                "http.ops_tls_cert_file",
		"encryption: {key_files: [/none]}":                                         "encryption.key_files",
		"database: {url_file: /none}":                                              "database.url_file",
		"database: {url_file: DIR/url}":                                            "database.url_file",
		"database: {url: 'postgres://db/d?sslmode=verify-full&sslrootcert=/none'}": "database.url",
		"database: {url: 'host=db sslmode=verify-full sslrootcert=DIR/url'}":       "database.url",
		"database: {url: 'postgres://db/d?sslrootcert=env:UNSET'}":                 "database.url",
	} {
		files := filesOfRestartingNode(t, validStartupConfig+text)
		urlFile := filepath.Join(filepath.Dir(files.Path), "url")
		must(t, "write an unusable secret", os.WriteFile(urlFile, []byte("postgres://db/d?sslmode=requier"), 0o600))

		startup, err := reload.LoadStartupConfig(files.Load, appliance.CheckConfig)
		if err != nil || len(startup.DisabledComponents) == 0 || startup.DisabledComponents[0].Key != wantKey {
			t.Errorf("%s: got the error %v and the disabled components %v, want only %s disabled",
				text, err, startup.DisabledComponents, wantKey)
		}
	}
}
