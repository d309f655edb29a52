//go:build linux

package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

// The test exports an account from a running node, a backup and a stopped node, and imports the
// files into a node that has no encryption key.
func TestAccountExportAndImportCommands(t *testing.T) {
	testenv.SkipIfShort(t)
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	keyFile := write("source.key", strings.Repeat("a", 64))
	loaded, _, err := config.Files{Path: write("providers.yaml",
		"providers: {sms: {preset: twilio, per_second: 1, account_settings: [username, token, from]}}",
	)}.LoadWithoutSecrets()

	if err != nil {
		t.Fatal(err)
	}
	withProvider := func(c *config.Config) { c.Providers = loaded.Providers }
	source := appliancetest.Start(t, withProvider, func(c *config.Config) { c.Encryption.KeyFiles = []string{keyFile} })
	target := appliancetest.Start(t, withProvider)
	run := func(n *appliancetest.Node, line string, wantExitCode int, want string) {
		t.Helper()
		c := n.StartupConfig()
		file := write("forebay.yaml", "data_dir: "+c.DataDir+"\nhttp: {admin_socket: "+c.AdminSocket()+"}\n")
		o := runCommand(t, dir, nil, append(strings.Fields(line), "--config", file)...)
		if o.exitCode != wantExitCode || !strings.Contains(strings.Join(strings.Fields(o.stdout+o.stderr), " "), want) {
			t.Errorf("%s: got %+v, want exit code %d and %q", line, o, wantExitCode, want)
		}
	}
	target.APIKey = appliancetest.EnsureAccount(t, source.Admin, "shop", "basic")
	run(source, "account set shop --providers sms", 0, "sms")
	source.APIKey = target.APIKey
	if status, text := source.Request("PUT", "/v1/providers/sms",
		`{"username":"u","token":"TOKEN-1","from":"f"}`); status != 200 {
		t.Fatalf("set the account's token: %d %s", status, text)
	}
	source.BackUp(filepath.Join(dir, "backup.zip"))

	run(source, "account export none", 1, "there is no account none")
	run(source, "account export shop --decrypt", 0, "2 secrets in clear text")
	run(source, "account export --file all.json", 0, "needs the encryption key")
	run(source, "account export --file all.json", 1, "already exists")
	run(source, "audit-log", 0, "export accounts with their secrets (accounts: shop, decrypt: yes)")
	run(source, "account export --offline", 1, "in use")
	if err := source.Stop(); err != nil {
		t.Fatal(err)
	}
	run(source, "account export shop --offline --file offline.json", 0, "may lack recent changes")
	run(source, "account export shop --backup backup.zip --file backup.json", 0, "accounts 1")
	if info, err := os.Stat(filepath.Join(dir, "all.json")); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("the export is not private: %v, %v", info, err)
	}

	run(target, "account import offline.json", 1, "--key-file")
	run(target, "account import all.json --key-file source.key", 1, "all.json#/accounts/0 has the name of a different")
	run(target, "account import offline.json --key-file source.key --dry-run", 0, "nothing was changed")
	run(target, "account import offline.json --key-file source.key", 0, "added 0 0 1 1 0")
	run(target, "account import backup.json --key-file source.key", 0, "existing 1 0 1 1 0")
	run(target, "account delete shop", 0, "deleted")
	run(target, "account import backup.json --key-file source.key --yes", 0, "not imported, because it was deleted")
	run(target, "account import backup.json --key-file source.key --recreate-deleted", 0, "added 0 0 1 1 0")
	run(target, "audit-log", 0, "import accounts")
	run(target, "account export shop", 0, `"TOKEN-1"`)
	target.MustGet("/v1/limits")
}
