package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestWebhookCommands runs the CLI commands that manage endpoints and signing secrets. It checks
// the request that each command sends and the output that each command prints.
func TestWebhookCommands(t *testing.T) {
	const secret = `{"account":"acme","secret":"whsec_new","previous":"whsec_old",` +
		`"previous_until":"2026-11-24T13:20:00Z","rotated_at":"2026-11-23T13:20:00Z"}`
	const endpoint = `{"account":"acme","id":"ep_1","host":"a.example","types":["*"],"state":"disabled",` +
		`"last_response":"503",` +
		`"since":"2026-11-23T13:20:00Z","disabled_at":"2026-11-24T13:20:00Z","reason":"failed"}`
	f := newFakeAdmin(t, map[string]string{"GET /accounts/acme/secret": secret, "POST /accounts/acme/secret": secret,
		"GET /endpoints?account=acme": `{"data":[` + endpoint + `]}`, "GET /endpoints": `{"data":[]}`,
		"POST /endpoints/ep_1/enable": endpoint, "POST /endpoints/ep_1/disable": endpoint,
		"PATCH /endpoints/ep_1": endpoint})
	headers := filepath.Join(t.TempDir(), "headers.json")
	if err := os.WriteFile(headers, []byte(`{"Authorization":"x"}`), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct{ args, wantRequest, want string }{
		{"account secret show acme", "GET /accounts/acme/secret", "whsec_new\n"},
		{"account secret rotate acme", "POST /accounts/acme/secret", "whsec_new\n"},
		{"endpoint list acme", "GET /endpoints?account=acme", "ep_1  acme     a.example  disabled  failed"},
		{"endpoint list", "GET /endpoints", "LAST RESPONSE"},
		{"endpoint set ep_1 --types invoice.*,user.new --headers " + headers,
			`PATCH /endpoints/ep_1 {"headers":{"Authorization":"x"},"types":["invoice.*","user.new"]}`, "ep_1  acme"},
		{"endpoint set ep_1 --ordered=false",
			`PATCH /endpoints/ep_1 {"ordered":false}`, "ep_1  acme"},
		{"endpoint enable ep_1", "POST /endpoints/ep_1/enable", "ep_1  acme"},
		{"endpoint disable ep_1", "POST /endpoints/ep_1/disable", "ep_1  acme"},
	} {
		args := strings.Fields(tc.args)
		o := runCommand(t, f.dir, nil, args...)
		if o.exitCode != 0 || o.stderr != "" || !strings.Contains(o.stdout, tc.want) {
			t.Errorf("%s: want %q, got %+v", tc.args, tc.want, o)
		}
		if got := f.lastRequest(t); got != tc.wantRequest {
			t.Errorf("%s: got request %q, want %q", tc.args, got, tc.wantRequest)
		}
		checkJSONOutput(t, runCommand(t, f.dir, nil, append(args, "--output", "json")...))
	}
}
