package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestEncryptionCommands(t *testing.T) {
	const status = `{"unencrypted_secrets":3,"keys_in_use":[{"key":"1a2b3c4d","secrets":7,"missing_on":[2]}],` +
		`"nodes":[{"node":1,"keys":["1a2b3c4d"]}]}`
	f := newFakeAdmin(t,
		map[string]string{"GET /encryption": status, "POST /encryption/reencrypt": status, "GET /backup": "zip",
			"GET /config": "{}", "GET /status": "{}"})
	for _, tc := range []struct{ args, wantRequest, want string }{
		{"encryption status", "GET /encryption", "1a2b3c4d  7        2"},
		{"encryption reencrypt", "POST /encryption/reencrypt", "unencrypted secrets  3"},
		{"encryption reencrypt --replace-lost", `POST /encryption/reencrypt {"replace_lost":true}`, "1a2b3c4d"},
		{"backup " + filepath.Join(t.TempDir(), "b.zip"), "GET /encryption",
			"contains 3 secrets in clear text (webhook signing secrets"},
		{"backup -", "GET /encryption", "zipwarning: the backup contains 3 secrets"},
	} {
		o := runCommand(t, f.dir, nil, strings.Fields(tc.args)...)
		if got := f.lastRequest(t); o.exitCode != 0 || !strings.Contains(o.stdout+o.stderr, tc.want) ||
			got != tc.wantRequest {
			t.Errorf("%s: want %q, got %+v after the request %q", tc.args, tc.want, o, got)
		}
	}
}

func TestConfigCheckSaysWhichSecretsAreExposed(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) string {
		path := filepath.Join(dir, name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	for keyFiles, want := range map[string]string{
		"": "Authorization, and the secret that signs unsubscribe links in clear text",
		write("good", strings.Repeat("a", 64)+"\n"): "ok",
		write("short", "hunter2"):                   "is not a key file",
		filepath.Join(dir, "missing"):               "does not exist",
	} {
		o := runCommand(t, dir, nil, "config", "check",
			write("check.yaml", "encryption: {key_files: ["+keyFiles+"]}\n"))
		output := o.stdout + o.stderr
		if !strings.Contains(output, want) || strings.Contains(output, "hunter2") ||
			keyFiles != "" && strings.Contains(output, "backups contain") {
			t.Errorf("key_files [%s]: want %q, got %+v", keyFiles, want, o)
		}
	}
}

func TestKeyRevokeListsProviderSettings(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{"DELETE /keys/k1": `{"id":"k1","endpoints":[],
		"provider_settings":[{"account":"acme","provider":"sms","username":"ACthief",
		"breaker":"sms:acme"}]}`})
	o := runCommand(t, f.dir, nil, "key", "revoke", "k1")
	if o.exitCode != 0 || !strings.Contains(o.stdout, "ACthief") ||
		!strings.Contains(o.stdout, "sms:acme") || strings.Contains(o.stdout, "endpoints") {
		t.Errorf("got %+v, want only the provider settings", o)
	}
}

func TestKeyRevokeListsEndpoints(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{
		"DELETE /keys/k1": `{"id":"k1","endpoints":[{"id":"ep_1","account":"acme","host":"evil.example",` +
			`"created_by":"key:k1"}]}`,
		"GET /audit-log?key=k1": `{"data":[{"actor":"key:k1","account":"acme","action":"create endpoint ep_1"}]}`,
	})
	for args, want := range map[string]string{
		"key revoke k1": "ep_1  acme     evil.example", "audit-log --key k1": "create endpoint ep_1",
	} {
		if o := runCommand(t, f.dir, nil, strings.Fields(args)...); o.exitCode != 0 ||
			!strings.Contains(o.stdout, want) {
			t.Errorf("%s: want %q, got %+v", args, want, o)
		}
	}
}
