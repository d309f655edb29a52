package main

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"forebay/appliance/test/testenv/sim"
)

const (
	accountJSON = `{"id":"acme","name":"Acme \u001b[31mred","plan":"premium","suspended":true,` +
		`"created_at":"2026-11-23T13:20:00Z","keys":2}`
	keyJSON = `{"id":"k1","account":"acme","label":"ci","test":true,"created_at":"2026-11-23T13:20:00Z",` +
		`"revoked_at":"2026-11-24T13:20:00Z"}`
	messageJSON = `{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f","account":"acme","channel":"archive",` +
		`"status":"stored","priority":"normal","client_ref":"r1","accepted_at":"2026-11-23T13:20:00.123Z",` +
		`"metadata":{"a":"b"}}`
	statusJSON = `{"node":1,"version":"v1","uptime_seconds":3661.5,"intake":{"rate":10,"accepted_total":12,` +
		`"rejected":{"overloaded":3},"latency":{"p50":0.001,"p90":0.002,"p99":0.003}},` +
		`"wal":{"backlog":{"critical":1,"high":2,"normal":3,"low":4},"oldest_age_seconds":2,"disk_bytes":10485760,` +
		`"disk_usage":{"waiting":1048576,"retained":3145728,"replicas":0,"idempotency_keys":2097152,` +
		`"deleted":4194304},"verified_at":"2026-11-23T13:20:00Z","append_latency":{"p50":0,"p90":0,"p99":0}},` +
		`"store":{"kind":"postgres","up":false,"rate":0,"batch_size":0,"latency":{"p50":0,"p90":0,"p99":0},` +
		`"down_since":"2026-11-23T13:20:00Z","detail":"connection refused"},` +
		`"raft":{"role":"leader","term":2,"leader":1,"members":[{"node":1,"address":"local","role":"leader"}]},` +
		`"config":{"version":1,"loaded_at":"2026-11-23T13:20:00Z"}}`
	breakerJSON = `{"name":"webhook:a.example:443","state":"open","forced":"closed","forced_by":"olga",` +
		`"open_on":[2,3],"failures":5}`
	clusterJSON = `{"role":"leader","term":7,"leader":2,"waiting_for":"node 1 is unreachable",` +
		`"members":[{"node":1,"address":"10.0.0.1:7000","role":"voter","reachable":false,"lag":12,` +
		`"queues":[{"owner":1,"waiting":3},{"owner":2,"waiting":350}]},{"node":2,"address":"10.0.0.2:7000",` +
		`"role":"leader","reachable":true,"lag":0},{"node":4,"address":"10.0.0.4:7000","role":"nonvoter",` +
		`"reachable":true}]}`
	verificationJSON = `{"node":1,"from":1,"to":10,"accepted":10,"stored":7,"final":7,"waiting":3,"missing":0}`
)

// TestAdminCommands checks the request that each command sends and the output that it prints.
func TestAdminCommands(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{
		"POST /accounts":                 accountJSON,
		"GET /accounts":                  `{"data":[` + accountJSON + `]}`,
		"GET /accounts/acme":             accountJSON,
		"PATCH /accounts/acme/overrides": `{"id":"acme","overrides":{"per_day":9}}`,
		"PATCH /accounts/acme":           accountJSON,
		"POST /erasures": `{"erased":3,"backups":["2026-11-23T13:20:00Z"],` +
			`"next_step":"delete it"}`,
		"DELETE /accounts/acme?waiting=cancel": "",
		"POST /accounts/acme/cancel":           `{"canceled":3}`,
		"POST /accounts/acme/keys": `{"id":"k1","account":"acme","test":false,"created_at":"2026-11-23T13:20:00Z",` +
			`"key":"fb_s3cret"}`,
		"POST /keys": `{"id":"k2","account":"user-*","test":false,"created_at":"2026-11-23T13:20:00Z",` +
			`"key":"fb_platform"}`,
		"GET /keys":                    `{"data":[{"id":"k2","account":"user-*"}]}`,
		"GET /accounts/acme/keys":      `{"data":[` + keyJSON + `]}`,
		"DELETE /keys/k1":              keyJSON,
		"GET /messages/x":              messageJSON,
		"GET /messages?callbacks=true": `{"data":[` + messageJSON + `]}`,
		"GET /messages/may-repeat":     `{"data":[]}`,
		"GET /messages?account=acme&callbacks=false&host=a.example&limit=5&status=stored&type=a.b": `{"data":[` +
			messageJSON + `],"has_more":true,"next_cursor":"c2"}`,
		"POST /messages/x/cancel": messageJSON,
		"GET /usage/acme?month=2026-11": `{"account":"acme","month":"2026-11","total":42,"data":[{"day":"2026-11-23",` +
			`"channel":"email","status":"failed","final":true,"count":42}]}`,
		"GET /messages?accepted_after=2026-11-01T00%3A00%3A00Z&accepted_before=2026-11-02T00%3A00%3A00Z&channel=email&limit=100&status=failed":           `{"data":[{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7e","callback":true}],"has_more":true,"next_cursor":"c2"}`,
		"GET /messages?accepted_after=2026-11-01T00%3A00%3A00Z&accepted_before=2026-11-02T00%3A00%3A00Z&channel=email&cursor=c2&limit=100&status=failed": `{"data":[` + messageJSON + `],"has_more":false}`,
		"POST /messages/resend": `{"matched":3,"resent":2,"already_resent":1,"has_more":false}`,
		"GET /status":           statusJSON,
		"GET /verify":           verificationJSON,
		"GET /verify?node=2":    verificationJSON,
		"POST /drain":           "",
		"POST /database/adopt":  `{"database":"adopted"}`,
		"PUT /plans/gold":       `{"name":"gold","providers":["a","b"]}`,
		"GET /breakers":         `{"data":[` + breakerJSON + `]}`,
		"POST /breakers/webhook:a.example:443/close": breakerJSON,
	})
	for _, tc := range []struct{ args, wantRequest, want string }{
		{"account create acme --plan premium --name Acme",
			`POST /accounts {"id":"acme","name":"Acme","plan":"premium"}`,
			"acme  premium  yes        2     2026-11-23 13:20:00  Acme �[31mred"},
		{"account list", "GET /accounts", "ID    PLAN     SUSPENDED  KEYS"},
		{"account show acme", "GET /accounts/acme", "acme  premium"},
		{"limits set acme --per-day 9", `PATCH /accounts/acme/overrides {"per_day":"9"}`, "per_day=9"},
		{"limits set acme --burst=", `PATCH /accounts/acme/overrides {"burst":null}`, "per_day=9"},
		{"account set acme --callback-url=", `PATCH /accounts/acme {"callback_url":""}`, "acme  premium"},
		{"account suspend acme", `PATCH /accounts/acme {"suspended":true}`, "premium  yes"},
		{"account resume acme", `PATCH /accounts/acme {"suspended":false}`, "acme"},
		{"account cancel acme", "POST /accounts/acme/cancel", "canceled  3"},
		{"erase --to a@b.example", `POST /erasures {"to":"a@b.example"}`,
			"erased     3\nbackups    2026-11-23 13:20:00\n"},
		{"erase --to a@b.example --remove-opt-outs", `POST /erasures {"remove_opt_outs":true,"to":"a@b.example"}`,
			"erased     3"},
		{"account delete acme --waiting cancel", "DELETE /accounts/acme?waiting=cancel", "deleted  acme"},
		{"key list acme", "GET /accounts/acme/keys",
			"k1  acme     yes   -       2026-11-23 13:20:00  -           -             -           2026-11-24 " +
				"13:20:00  ci"},
		{"key list", "GET /keys", "k2  user-*"},
		{"key create --platform --prefix user-", `POST /keys {"platform":true,"prefix":"user-"}`, "fb_platform\n"},
		{"key create acme --scopes read --expires 90d",
			`POST /accounts/acme/keys {"scopes":"read","ttl_seconds":7776000}`, "fb_s3cret\n"},
		{"key revoke k1", "DELETE /keys/k1", "REVOKED AT"},
		{"message show x", "GET /messages?account=acme&channel=webhook&client_ref=019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f",
			"accepted at  2026-11-23 13:20:00 ("},
		{"message list --account acme --status stored --limit 5 --type a.b --host a.example",
			"GET /messages?account=acme&callbacks=false&host=a.example&limit=5&status=stored&type=a.b",
			"For more results, add --cursor c2"},
		{"message list --callbacks", "GET /messages?callbacks=true", "TYPE"},
		{"message list --may-repeat", "GET /messages/may-repeat", ""},
		{"message cancel x", "POST /messages/x/cancel", "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"},
		{"message resend --status failed --since 2026-11-01T00:00:00Z --until 2026-11-02T00:00:00Z --channel " +
			"email --dry-run",
			`POST /messages/resend {"ids":["019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"],"priority":"low","dry_run":true}`,
			"matched         3"},
		{"usage acme --month 2026-11", "GET /usage/acme?month=2026-11", "2026-11-23  email    failed  42"},
		{"status", "GET /status", "critical 1, high 2, normal 3, low 4; oldest 2s; 10 MiB on disk"},
		{"status", "GET /status",
			"on disk: 1.0 MiB not yet stored, 3.0 MiB retained after storing, 0 B replicas of other nodes, " +
				"2.0 MiB idempotency keys, 4.0 MiB deleted but not yet reclaimed"},
		{"status", "GET /status", "no messages missing as of 2026-11-23 13:20:00"},
		{"verify", "GET /verify", "missing   0"},
		{"verify --node 2", "GET /verify?node=2", "missing   0"},
		{"drain", "POST /drain", "draining"},
		{"database adopt", "POST /database/adopt", "database  adopted"},
		{"plan set gold --providers a,b --text-retention 7d",
			`PUT /plans/gold {"providers":["a","b"],"text_retention":"7d"}`, "a, b"},
		{"breaker list", "GET /breakers", "2, 3     closed  olga"},
		{"breaker close webhook:a.example:443", "POST /breakers/webhook:a.example:443/close",
			"webhook:a.example:443  open"},
		{"key create acme --label ci", `POST /accounts/acme/keys {"label":"ci"}`, "fb_s3cret\n"},
	} {
		t.Run(tc.args, func(t *testing.T) {
			args := strings.Fields(tc.args)
			o := runCommand(t, f.dir, nil, args...)
			if o.exitCode != 0 || o.stderr != "" || !strings.Contains(o.stdout, tc.want) {
				t.Errorf("want %q, got %+v", tc.want, o)
			}
			if got := f.lastRequest(t); got != tc.wantRequest {
				t.Errorf("got request %q, want %q", got, tc.wantRequest)
			}
			checkJSONOutput(t, runCommand(t, f.dir, nil, append(args, "--output", "json")...))
		})
	}
	// Stdin is not a terminal, so `message resend` does not ask for confirmation.
	o := runCommand(t, f.dir, nil, "message", "resend", "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f")
	if o.exitCode != 0 || !strings.Contains(o.stdout, "resent          2") || o.stderr != "" {
		t.Errorf("message resend by id: %+v", o)
	}
	if got, want := f.lastRequest(t),
		`POST /messages/resend {"ids":["019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"]}`; got != want {
		t.Errorf("message resend by ID: got request %q, want %q", got, want)
	}
	if o := runCommand(t, f.dir, nil, "key", "create", "acme"); o.stdout != "fb_s3cret\n" {
		t.Errorf("key create printed %q, want only the key", o.stdout)
	}
	o = runCommand(t, f.dir, nil, "account", "show", "nobody")
	checkOneErrorLine(t, o, "There is no such account. (not_found)")
	if o.exitCode != 1 {
		t.Errorf("exit code %d, want 1", o.exitCode)
	}
}

func TestVerifyFailsIfMessagesAreMissing(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{
		"GET /verify": `{"node":1,"from":1,"to":10,"accepted":10,"stored":7,"final":7,"waiting":2,"missing":1,` +
			`"missing_seqs":[8]}`,
	})
	o := runCommand(t, f.dir, nil, "verify")
	if o.exitCode != 1 || !strings.Contains(o.stderr, "starting at sequence number 8") ||
		!strings.Contains(o.stdout, "missing       1") {
		t.Errorf("got %+v", o)
	}
}

func TestVerifyDoesNotAdviseWriteOffIfANodeMayHaveReplicas(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{"GET /verify": `{"missing":1,"node_errors":["node 2: unreachable"]}`})
	o := runCommand(t, f.dir, nil, "verify")
	if o.exitCode != 1 || !strings.Contains(o.stderr, "node 2: unreachable") ||
		strings.Contains(o.stderr, "write-off") {
		t.Errorf("got %+v", o)
	}
}

func TestVerifyFailsIfMessagesAreUnqueued(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{"GET /verify": `{"node":1,"missing":0,"unqueued":2}`})
	o := runCommand(t, f.dir, nil, "verify")
	if o.exitCode != 1 || !strings.Contains(o.stderr, "restore --component store --as-is") {
		t.Errorf("got %+v", o)
	}
}

func TestTokenFileAuthenticatesToRemoteServer(t *testing.T) {
	f := &fakeAdmin{dir: t.TempDir(), responses: map[string]string{"GET /accounts": `{"data":[]}`}}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f.serve(t, l)
	if err := os.WriteFile(filepath.Join(f.dir, "token"), []byte("s3cret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	o := runCommand(t, f.dir, nil, "account", "list", "--server", "http://"+l.Addr().String(), "--token-file", "token",
		"-o", "json")
	checkJSONOutput(t, o)
	if got := f.lastRequest(t); got != "Bearer s3cret" {
		t.Errorf("token: %q", got)
	}
	// If the token is missing or wrong, the error says how to fix that.
	rejectingServer := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", "application/problem+json")
		w.WriteHeader(http.StatusUnauthorized)
		_, _ = w.Write(
			[]byte(`{"title":"Unauthenticated","status":401,"detail":"show the admin token","code":"unauthenticated"}`))
	}))
	t.Cleanup(rejectingServer.Close)
	checkOneErrorLine(t, runCommand(t, f.dir, nil, "account", "list", "--server", rejectingServer.URL),
		"(unauthenticated): add --token-file FILE")
	checkOneErrorLine(t, runCommand(t, f.dir, nil, "account", "list", "--server", rejectingServer.URL, "--token-file",
		"token"), "the server does not recognize the token in token")
}

// A reload fails if any change is rejected, even if the other changes were applied.
func TestReloadFailsIfAnyChangeIsRejected(t *testing.T) {
	for outcome, want := range map[string]string{
		"applied": "1 changes were rejected", "rejected": "the configuration was rejected", "": "",
	} {
		rejectedChangeJSON := `{"key":"rate_limiting.plans.gold","reason":"is in use by account rich"}`
		if outcome == "" {
			outcome, rejectedChangeJSON = "unchanged", ""
		}
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			if outcome == "rejected" {
				w.WriteHeader(http.StatusUnprocessableEntity)
			}
			fmt.Fprintf(w, `{"outcome":%q,"version":2,"applied":[],"needs_restart":[],"rejected":[%s]}`,
				outcome, rejectedChangeJSON)
		}))
		t.Cleanup(server.Close)
		o := runCommand(t, t.TempDir(), nil, "config", "reload", "--server", server.URL)
		if (o.exitCode == 1) != (want != "") || !strings.Contains(o.stderr, want) ||
			strings.Contains(o.stdout, "account rich") != (want != "") {
			t.Errorf("%s: %+v", outcome, o)
		}
	}
}

// The command fails if a message that was given by ID cannot be resent.
func TestResendFailsIfMessageIsRejected(t *testing.T) {
	f := newFakeAdmin(t, map[string]string{
		"POST /messages/resend": `{"matched":0,"rejected":[{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f",` +
			`"code":"not_found"}],"has_more":false}`,
	})
	o := runCommand(t, f.dir, nil, "message", "resend", "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f", "--yes")
	if o.exitCode != 1 || !strings.Contains(o.stdout, "not_found") ||
		!strings.Contains(o.stderr, "1 of the messages could not be resent") {
		t.Errorf("got %+v", o)
	}
}

// The fake admin API lists three failed messages: "a", "b" and "c". Message "c" is a resend of "a".
func TestResendByStatusSelectsEachMessageOnceOldestFirst(t *testing.T) {
	const id = "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7"
	f := newFakeAdmin(t, map[string]string{
		"GET /messages?limit=100&status=failed": `{"data":[{"id":"` + id + `c","resend_of":"` + id + `a"},{"id":"` +
			id + `b"},{"id":"` + id + `a"}]}`,
		"POST /messages/resend": `{"matched":2,"resent":2}`,
	})
	o := runCommand(t, f.dir, nil, "message", "resend", "--status", "failed", "--yes")
	if got, want := f.lastRequest(t),
		`POST /messages/resend {"ids":["`+id+`c","`+id+`b"],"priority":"low"}`; got != want {
		t.Errorf("got the request %s, want %s; %+v", got, want, o)
	}
}

// --rate also applies to messages that are given by ID.
func TestResendByIDHonorsRateFlag(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		f := &fakeAdmin{
			responses: map[string]string{"POST /messages/resend": `{"matched":1,"resent":1,"has_more":false}`},
		}
		const id = "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7"
		start := time.Now()
		o := runCommand(t, t.TempDir(), nil, "message", "resend", id+"a", id+"b", id+"c", "--rate", "2", "--server",
			sim.NewServer(t, f).URL)
		if elapsed := time.Since(start); o.exitCode != 0 || !strings.Contains(o.stdout, "resent          2") ||
			elapsed != time.Second {
			t.Errorf("after %v: %+v, want two requests, a second apart", elapsed, o)
		}
		if got, want := f.lastRequest(t), `POST /messages/resend {"ids":["`+id+`c"],"priority":"low"}`; got != want {
			t.Errorf("got last request %q, want %q", got, want)
		}
	})
}

// An invalid command line exits with code 2 and prints one line that says how to fix it.
func TestUsageErrorsExitWithCode2(t *testing.T) {
	dir := t.TempDir()
	for args, want := range map[string]string{
		"acount":                     `forebay: unknown command "acount"; did you mean account?`,
		"usage acme --month 2026-13": `not a month`,
		"send":                       "missing message body",
		"send --html=":               "missing message body",
		"account":                    "forebay account: missing subcommand",
		"erase":                      "specify either --to or --account",
		"export --to a --account b":  "specify either --to or --account",
		"message resend --status failed --account=": "must not be empty",
		"key create":                        "specify either an account",
		"key create acme --platform":        "specify either an account",
		"key create acme --expires 500ms":   "at least 1s",
		"account creat":                     "did you mean create?",
		"completion tcsh":                   "unknown command",
		"--sparkle":                         "unknown flag: --sparkle; see `forebay --help`",
		"status --wat":                      "unknown flag: --wat; see `forebay status --help`",
		"status now":                        "takes no arguments",
		"account show":                      "forebay account show takes ID, got 0",
		"account create acme":               "add --plan",
		"account set acme":                  "nothing to change",
		"status --output yaml":              "use text or json",
		"status --token-file x":             "--token-file requires --server",
		"send x --server http://h":          "forebay send does not use the ops listener; remove --server",
		"wal salvage --server http://h":     "forebay wal salvage does not use the ops listener; remove --server",
		"cluster recover --server http://h": "forebay cluster recover does not use the ops listener; remove --server",
		"send x --wait 31":                  "--wait 31 is out of range; use 1 to 30",
		"send x --wait 0":                   "--wait 0 is out of range; use 1 to 30",
		"status --server ftp://x":           "want a URL",
		"message list --limit 0":            "use 1 to 100",
		"message list --limit x":            "invalid argument",
		"message resend x --rate 0":         "--rate 0 is out of range; use 1 to 1000",
		"message resend x --account a":      "specify either message IDs or a filter with --status",
		"verify --since yesterday":          "not a time",
		"send hello":                        "set FOREBAY_KEY",
		"send a b":                          "takes [TEXT], got 2",
		"bench --rate fast":                 "use a number of messages per second, or max",
		"bench --priority urgent":           "unknown priority",
		"bench --duration 5":                "missing unit",
		"bench":                             "no API key",
		"wal verify a b":                    "takes [DIR], got 2",
		"config check a b":                  "takes [FILE], got 2",
		"restore":                           "needs exactly one source: a backup FILE",
		"restore --empty":                   "add --component",
		"restore f --component wal --empty": "either --empty or",
		"restore --component wal":           "needs exactly one source: a backup FILE",
	} {
		if o := runCommand(t, dir, nil, strings.Fields(args)...); o.exitCode != 2 {
			t.Errorf("%s: exit code %d, want 2: %+v", args, o.exitCode, o)
		} else {
			checkOneErrorLine(t, o, want)
		}
	}
}

// A valid command line that cannot be carried out exits with code 1 and prints one line.
func TestRuntimeErrorsExitWithCode1(t *testing.T) {
	dir := t.TempDir()
	for args, want := range map[string]string{
		"status": "admin.sock (is it running?): no such file or directory; " +
			"start the server",
		"status --server http://127.0.0.1:1": "is it running?",
		"serve --config none.yaml":           "none.yaml: no such file or directory; create that file",
		"config check none.yaml":             "none.yaml: no such file",
		"wal verify":                         "data/wal is not a WAL directory",
		"restore none":                       "none",
		"restore --component logs --empty":   "choose raft, wal or store",
		"backup /tmp":                        "exists; choose another name",
		"send x --key-file none":             "read API key",
	} {
		if o := runCommand(t, dir, nil, strings.Fields(args)...); o.exitCode != 1 {
			t.Errorf("%s: exit code %d, want 1: %+v", args, o.exitCode, o)
		} else {
			checkOneErrorLine(t, o, want)
		}
	}
}

func TestHelpVersionAndCompletionPrintExpectedText(t *testing.T) {
	dir := t.TempDir()
	for args, want := range map[string]string{"": "Run the server:", "--help": "Run the server:",
		"bench --help": "open loop",
		"version":      "forebay v0-test (commit ", "version -o json": `"version": "v0-test"`} {
		if o := runCommand(t, dir, nil, strings.Fields(args)...); o.exitCode != 0 ||
			!strings.Contains(o.stdout, want) || o.stderr != "" {
			t.Errorf("%s: want %q, got %+v", args, want, o)
		}
	}
	for shell, want := range map[string]string{
		"bash": "__start_forebay", "zsh": "#compdef forebay", "fish": "complete -c forebay",
	} {
		if out, err := newForebayCmd(t.Context(), dir, nil, "completion", shell).CombinedOutput(); err != nil ||
			!strings.Contains(string(out), want) {
			t.Errorf("completion %s: %v, want %q, got %s", shell, err, want, out)
		}
	}
}

func TestConfigCommandsReportProblems(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) {
		t.Helper()
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	write("good.yaml",
		"database: {url: 'postgres://u:hunter2@h/d'}\nchannels: {webhook: {timeout: 5s}}\nhttp: {ops_listen: ':9'}\n")
	write("bad.yaml", "buffer:\n  capcity: 1\nnode: x\n")
	o := runCommand(t, dir, nil, "config", "check", "good.yaml")
	if o.exitCode != 0 || !strings.Contains(o.stdout, "good.yaml") ||
		!strings.Contains(strings.Join(strings.Fields(o.stdout), " "), "warning http.ops_listen") {
		t.Errorf("good: %+v", o)
	}
	checkJSONOutput(t, runCommand(t, dir, nil, "config", "check", "good.yaml", "-o", "json"))
	o = runCommand(t, dir, []string{"FOREBAY_ENVIRONMENT=staging"}, "config", "check", "good.yaml")
	if o.exitCode != 0 || !strings.Contains(o.stdout, "there is no forebay.staging.yaml") {
		t.Errorf("an environment without an overlay: %+v", o)
	}
	write("service.yaml",
		"database: {url_file: /run/credentials/none.service/url}\n"+
			"http: {tls_cert_file: good.yaml, tls_key_file: /run/credentials/none.service/key}\n"+
			"cluster: {tls_cert_file: /run/credentials/none.service/cert, tls_key_file: k, tls_ca_file: c}\n")
	o = runCommand(t, dir, nil, "config", "check", "service.yaml")
	_, note, _ := strings.Cut(o.stdout, "systemd credentials when it starts: ")
	if o.exitCode != 0 || strings.Count(note, "_file") != 3 || strings.Contains(o.stdout, "/run/") {
		t.Errorf("unreadable systemd credentials: %+v", o)
	}
	if o = runCommand(t, dir, nil, "serve", "--config", "service.yaml"); o.exitCode != 1 ||
		!strings.Contains(o.stderr, "database.url_file: open /run/credentials/none.service/url: no such file") {
		t.Errorf("serve without its credentials: %+v", o)
	}
	write("forebay.staging.yaml", "node: 2\n")
	for _, args := range [][]string{{"config", "check", "good.yaml"}, {"serve", "--config", "good.yaml"}} {
		o = runCommand(t, dir, []string{"FOREBAY_ENVIRONMENT=stagin"}, args...)
		if o.exitCode != 1 || !strings.Contains(o.stderr,
			`FOREBAY_ENVIRONMENT: environment: "stagin" has no overlay forebay.stagin.yaml, `+
				`but these exist: forebay.staging.yaml`) {
			t.Errorf("%s with a typo in the environment name: %+v", args, o)
		}
	}
	o = runCommand(t, dir, nil, "config", "check", "bad.yaml")
	want := "forebay: bad.yaml:2: buffer.capcity: unknown key; did you mean buffer.capacity?\n" +
		"forebay: bad.yaml:3: node: \"x\" is not a whole number; use digits only, for example 1000\n"
	if o.exitCode != 1 || o.stderr != want {
		t.Errorf("bad: %+v", o)
	}
	if configFlagResult := runCommand(t, dir, nil, "config", "check", "--config", "bad.yaml"); configFlagResult != o {
		t.Errorf("without FILE: %+v", configFlagResult)
	}
	o = runCommand(t, dir, nil, "config", "check", "bad.yaml", "-o", "json")
	if o.exitCode != 1 || !strings.Contains(o.stdout, `"where": "bad.yaml:2"`) || strings.Count(o.stderr, "\n") != 1 {
		t.Errorf("bad as JSON: %+v", o)
	}
	for _, format := range []string{"text", "json"} {
		o = runCommand(t, dir, []string{"FOREBAY_BUFFER_BATCH_SIZE=7"}, "config", "show", "--config", "good.yaml",
			"-o", format)
		if o.exitCode != 0 || strings.Contains(o.stdout, "hunter2") ||
			!strings.Contains(o.stdout, "postgres://h/xxxxx") {
			t.Errorf("show: %+v", o)
		}
		if format == "text" && !strings.Contains(o.stdout, "batch_size: 7  # FOREBAY_BUFFER_BATCH_SIZE") {
			t.Errorf("show: %s", o.stdout)
		}
	}
}

func TestSendSubmitsMessageAndReportsErrors(t *testing.T) {
	var mu sync.Mutex
	var got http.Header
	var body string
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		content, _ := io.ReadAll(r.Body)
		mu.Lock()
		defer mu.Unlock()
		got, body = r.Header, string(content)
		switch r.Header.Get("Authorization") {
		case "Bearer good":
			w.WriteHeader(http.StatusAccepted)
			_, _ = w.Write(
				[]byte(`{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f","status":"accepted",` +
					`"accepted_at":"2026-11-23T13:20:00.123Z"}`))
		case "Bearer busy":
			w.Header().Set("Retry-After", "7")
			w.WriteHeader(http.StatusServiceUnavailable)
			_, _ = w.Write(
				[]byte(`{"title":"Overloaded","status":503,"detail":"Too much at once.","code":"overloaded"}`))
		default:
			w.WriteHeader(http.StatusUnprocessableEntity)
			_, _ = w.Write(
				[]byte(`{"title":"Invalid","status":422,"detail":"The message breaks rules.","code":"invalid",` +
					`"errors":[{"pointer":"#/to","detail":"is no number"}]}`))
		}
	}))
	t.Cleanup(api.Close)
	env := func(key string) []string { return []string{"FOREBAY_KEY=" + key, "FOREBAY_URL=" + api.URL} }
	o := runCommand(t, t.TempDir(), env("good"), "send", "héllo", "--priority", "high", "--metadata", "a=b", "--wait",
		"3", "--idempotency-key", "i1")
	if o.exitCode != 0 || !strings.Contains(o.stdout, "id           019ab3c4-") {
		t.Errorf("got %+v", o)
	}
	mu.Lock()
	if body != `{"body":"héllo","channel":"archive","metadata":{"a":"b"},"priority":"high"}` ||
		got.Get("Prefer") != "wait=3" || got.Get("Idempotency-Key") != `"i1"` {
		t.Errorf("sent %s with %v", body, got)
	}
	mu.Unlock()
	checkJSONOutput(t, runCommand(t, t.TempDir(), env("good"), "send", "x", "-o", "json"))
	mu.Lock()
	if key := got.Get("Idempotency-Key"); len(key) != 38 || key[14:16] != "-7" {
		t.Errorf("generated the key %s, want a UUIDv7", key)
	}
	mu.Unlock()
	// The CLI must send --ttl 0 instead of omitting it, so that the server can reject the value.
	runCommand(t, t.TempDir(), env("good"), "send", "x", "--ttl", "0", "--priority", "")
	mu.Lock()
	if want := `{"body":"x","channel":"archive","ttl_seconds":0}`; body != want {
		t.Errorf("sent %s, want %s", body, want)
	}
	mu.Unlock()
	o = runCommand(t, t.TempDir(), env("busy"), "send", "x")
	checkOneErrorLine(t, o, "retry in 7 s: Too much at once. (overloaded)")
	if o.exitCode != 1 {
		t.Errorf("exit code %d", o.exitCode)
	}
	checkOneErrorLine(t, runCommand(t, t.TempDir(), env("other"), "send", "x"),
		"The message breaks rules: to is no number (invalid)")
}

func TestBenchPrintsResultsAsTextAndJSON(t *testing.T) {
	api := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.WriteHeader(http.StatusAccepted)
		_, _ = w.Write([]byte(`{"id":"019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f"}`))
	}))
	t.Cleanup(api.Close)
	dir := t.TempDir()
	env := []string{"FOREBAY_KEY=k", "FOREBAY_URL=" + api.URL}
	o := runCommand(t, dir, env, "bench", "--rate", "max", "--count", "100", "--timeout", "1h")
	if o.exitCode != 0 || !strings.Contains(o.stdout, "closed loop") ||
		!strings.Contains(o.stdout, "codes 202         100") {
		t.Errorf("got %+v", o)
	}
	checkJSONOutput(t,
		runCommand(t, dir, env, "bench", "--rate", "100000", "--count", "100", "--timeout", "1h", "-o", "json"))
}

// The temporary accounts are deleted even if the benchmark fails.
func TestBenchDeletesItsAccounts(t *testing.T) {
	f := newFakeAdmin(t, nil)
	o := runCommand(t, f.dir, nil, "bench", "--accounts", "2")
	checkOneErrorLine(t, o, "create account bench-")
	if o.exitCode != 1 {
		t.Errorf("exit code %d", o.exitCode)
	}
	if last := f.lastRequest(t); !strings.HasPrefix(last, "DELETE /accounts/bench-") {
		t.Errorf("the last request was %q", last)
	}
}

// Every entry in localOnlyCommands must be a real command, and every other command must send its
// requests to the address given with --server.
func TestServerFlagIsUsedByAllButLocalCommands(t *testing.T) {
	root := rootCommand(&app{})
	var commands []string
	var collectCommands func(*cobra.Command)
	collectCommands = func(c *cobra.Command) {
		for _, sub := range c.Commands() {
			collectCommands(sub)
			if !sub.HasSubCommands() && sub.IsAvailableCommand() &&
				!strings.HasPrefix(sub.CommandPath(), "forebay completion ") {
				commands = append(commands, sub.CommandPath())
			}
		}
	}
	collectCommands(root)
	for _, path := range localOnlyCommands {
		if !slices.Contains(commands, path) {
			t.Errorf("there is no command %s", path)
		}
	}
	arguments := strings.NewReplacer("[", "", "]", "", "…", "", "...", "", "VERSION", "1", "NODE", "1", "FILE",
		"new.file", "ID", "019ab3c4-5d6e-7f80-8001-2a3b4c5d6e7f")
	for _, path := range commands {
		if slices.Contains(localOnlyCommands, path) {
			continue
		}
		cmd, _, err := root.Find(strings.Fields(path)[1:])
		if err != nil {
			t.Fatal(err)
		}
		words := append(strings.Fields(path)[1:],
			strings.Fields(arguments.Replace(strings.TrimPrefix(cmd.Use, cmd.Name())))...)
		switch path {
		case "forebay account create", "forebay platform set":
			words = append(words, "--plan", "basic")
		case "forebay provider test", "forebay erase", "forebay export":
			words = append(words, "--to", "a@example.org")
		case "forebay account set":
			words = append(words, "--name", "n")
		case "forebay account import":
			words = []string{"account", "import", writeEmptyExport(t)}
		case "forebay limits set":
			words = append(words, "--burst", "1")
		case "forebay endpoint set":
			words = append(words, "--description", "d")
		case "forebay config diff":
			words = []string{"config", "diff", "1", "2"}
		case "forebay bench":
			words = append(words, "--accounts", "1")
		case "forebay message resend":
			words = []string{"message", "resend", "--status", "failed", "--yes"}
		}
		o := runCommand(t, t.TempDir(), nil, append(words, "--server", "http://127.0.0.1:1")...)
		if o.exitCode != 1 || !strings.Contains(o.stderr, "127.0.0.1:1") {
			t.Errorf("%v: %+v", words, o)
		}
	}
}

func TestAlertTestFailsIfAReceiverDoes(t *testing.T) {
	for exitCode, fields := range []string{``, `,"error":"rejected"`} {
		f := newFakeAdmin(t, map[string]string{"POST /alerts/test": `{"data":[
			{"receiver":"alerts.email","type":"alert.firing","response":"words"` + fields + `}]}`})
		o := runCommand(t, f.dir, nil, "alert", "test")
		if o.exitCode != exitCode || !strings.Contains(o.stdout, "words") {
			t.Errorf("got %+v, want the response and the exit code %d", o, exitCode)
		}
	}
}
