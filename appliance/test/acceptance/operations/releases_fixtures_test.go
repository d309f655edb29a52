//go:build fixtures

package operations

import (
	"archive/tar"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal"
)

const fixtureConfig = `node: 1
http: {public_url: "https://forebay.example.org/"}
encryption: {key_files: [KEY_FILE]}
channels:
  webhook: {allow_http: true, allow_cidrs: [127.0.0.0/8]}
  email: {enabled: true, host: 127.0.0.1, port: SMTP_PORT, tls: none, from: noreply@example.org}
providers:
  sms:
    preset: twilio
    per_second: 100
    url: http://RECEIVER/sms
    allow_cidrs: [127.0.0.0/8]
    account_settings: [username, token, from]
`

// TestWriteFixtures is `make fixtures`. It runs the forebay binary, and saves what the binary wrote
// as the fixtures of the binary's release.
func TestWriteFixtures(t *testing.T) {
	out, err := exec.Command(appliancetest.BinaryPath(t), "version", "-o", "json").Output()
	must(t, "run forebay version", err)
	var binary struct{ Version string }
	must(t, "decode the version", json.Unmarshal(out, &binary))
	if !regexp.MustCompile(`^\d+\.\d+\.\d+$`).MatchString(binary.Version) {
		t.Fatalf("version %s is not a release; see packaging/doc/releasing.md", binary.Version)
	}
	releaseDir := filepath.Join(releasesDir, binary.Version)
	if _, err := os.Stat(releaseDir); !errors.Is(err, fs.ErrNotExist) {
		t.Fatalf("release %s already has fixtures, which must never change. If the release is "+
			"not published yet, remove appliance/test/acceptance/operations/%s first", binary.Version, releaseDir)
	}
	dir := t.TempDir()
	save := func(name string, content []byte) {
		must(t, "write "+name, os.WriteFile(filepath.Join(dir, name), content, 0o644))
	}
	save("version.json", out)
	for _, store := range fixtureStores {
		w := newFixtureWriter(t, store)
		w.writeAccounts()
		w.writeFinishedMessages()
		w.writeOwnNumber()
		w.writeUnsubscribeCallback()
		w.writeWaitingFallback()
		w.writeWaitingMessages()
		w.stopWithUndrainedWAL()
		w.manifest.WrittenAt = time.Now().UTC()
		manifest, err := json.MarshalIndent(w.manifest, "", "  ")
		must(t, "encode the manifest", err)
		save(store+".json", append(manifest, '\n'))
		save(store+".tar.zst", archiveFixture(t, w.dir))
	}
	save(checksumsFile, []byte(fixtureChecksums(t, dir)))
	if !t.Failed() {
		must(t, "save the fixtures", os.CopyFS(releaseDir, os.DirFS(dir)))
	}
}

// fixtureWriter fills one node with data, and records in a manifest what the node must keep.
type fixtureWriter struct {
	t        *testing.T
	dir      string // becomes the archive
	manifest fixtureManifest

	process      *appliancetest.Process
	pg           *pgtest.Postgres // nil with the embedded store
	relay        *fakes.SMTPServer
	receiverDown atomic.Bool
	unsubscribed atomic.Bool      // the callback recipient.unsubscribed has arrived
	reportURLs   chan string      // the StatusCallback of each SMS
	endpoints    []fixtureWebhook // without ID and Body
}

func newFixtureWriter(t *testing.T, store string) *fixtureWriter {
	w := &fixtureWriter{t: t, dir: t.TempDir(), reportURLs: make(chan string, 1)}
	if store == "postgres" {
		w.pg = pgtest.StartPostgres(t)
	}
	w.relay = fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	receiver := sim.NewServer(t, http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		switch {
		case w.receiverDown.Load():
			http.Error(rw, "out of order", http.StatusInternalServerError)
		case r.URL.Path == "/callbacks":
			if body, _ := io.ReadAll(r.Body); bytes.Contains(body, []byte("recipient.unsubscribed")) {
				w.unsubscribed.Store(true)
			}
		case r.URL.Path == "/sms":
			w.reportURLs <- r.FormValue("StatusCallback")
			fmt.Fprint(rw, `{"sid":"SM1"}`)
		}
	}))
	address := receiver.Listener.Addr().String()
	w.manifest = fixtureManifest{
		Config:          strings.Replace(fixtureConfig, "RECEIVER", address, 1),
		EncryptionKey:   strings.Repeat("0123456789abcdef", 4),
		ReceiverAddress: address,
	}
	file := appliancetest.NewConfigFile(t, w.manifest.configYAML(t, w.relay))
	w.process = appliancetest.NewProcess(t, filepath.Join(w.dir, "data"),
		acceptance.StoreFixture{PG: w.pg}.ProcessEnv("FOREBAY_CONFIG="+file.Path)...)
	w.process.Start()
	return w
}

// run runs a forebay command and returns its standard output.
func (w *fixtureWriter) run(command string) string {
	cmd := w.process.Command(strings.Fields(command)...)
	cmd.Stderr = w.t.Output()
	out, err := cmd.Output()
	must(w.t, "forebay "+command, err)
	return strings.TrimSpace(string(out))
}

// call sends a request that must get the given status.
func (w *fixtureWriter) call(status int, route, body string, headers ...string) fixtureRequest {
	r := fixtureRequest{Route: route, Body: body, Headers: headers}
	r.Status, r.Response = r.send(w.process.AsNode())
	if r.Status != status {
		w.t.Fatalf("%s %s: status %d, want %d: %v", route, body, r.Status, status, r.Response)
	}
	return r
}

func (r fixtureRequest) member(name string) string {
	return r.Response.(map[string]any)[name].(string)
}

// record adds a request to the manifest. If members are named, the rest of the response may change.
func (w *fixtureWriter) record(r fixtureRequest, members ...string) {
	if len(members) > 0 {
		stable := map[string]any{}
		for _, name := range members {
			stable[name] = r.Response.(map[string]any)[name]
		}
		r.Response = stable
	}
	w.manifest.Requests = append(w.manifest.Requests, r)
}

func bearerHeader(key string) []string { return []string{"Authorization", "Bearer " + key} }

// writeAccounts puts one half of the replicated state into a Raft snapshot, and the other half into
// the log entries after the snapshot.
func (w *fixtureWriter) writeAccounts() {
	w.run("plan set gold --requests-per-minute 5000 --burst 500 --concurrent 200 --per-day 9000")
	w.run("account create shop --plan gold --name Shop")
	w.manifest.APIKey = w.run("key create shop --label orders")
	w.process.APIKey = w.manifest.APIKey
	operator := bearerHeader(w.run("token create anna --role admin"))
	platform := append(bearerHeader(w.run("key create --platform --prefix app- --plan gold")),
		"Forebay-Account", "app-1")
	w.call(202, "POST /v1/messages", `{"channel":"archive","body":"first"}`, platform...)
	w.addEndpoint("/in-snapshot", false)
	revoked := w.call(201, "POST /admin/v1/accounts/shop/keys", "{}", operator...)

	w.run("encryption reencrypt") // ends with a snapshot

	w.run("plan set silver --requests-per-minute 600 --burst 60 --concurrent 20 --channels http")
	w.run("account create blog --plan silver")
	readOnly := bearerHeader(w.run("key create blog --scopes read"))
	w.run("key revoke " + revoked.member("id"))
	support := bearerHeader(w.run("token create ben --role support"))
	w.addEndpoint("/in-log", true)
	_, portal := acceptance.CreatePortalLink(w.t, w.process.AsNode())

	for _, path := range []string{"plans/gold", "plans/silver", "accounts/shop", "accounts/blog"} {
		w.record(w.call(200, "GET /admin/v1/"+path, "", operator...))
	}
	w.record(w.call(403, "POST /admin/v1/accounts/shop/keys", "{}", support...), "code")
	w.record(w.call(200, "GET /v1/endpoints", "", platform...))
	w.record(w.call(200, "GET /v1/event-types", "", portal...))
	w.record(w.call(200, "GET /v1/messages", "", readOnly...))
	w.record(w.call(403, "POST /v1/messages", "{}", readOnly...), "code")
	w.record(w.call(401, "GET /v1/messages", "", bearerHeader(revoked.member("key"))...), "code")
}

func (w *fixtureWriter) addEndpoint(path string, ordered bool) {
	const authorization = "Bearer example"
	body := fmt.Sprintf(`{"url":"http://%s%s","ordered":%v,"headers":{"Authorization":%q}}`,
		w.manifest.ReceiverAddress, path, ordered, authorization)
	created := w.call(201, "POST /v1/endpoints", body, "Idempotency-Key", path)
	w.record(created, "id", "url", "created_at")
	secret := w.call(200, "GET /v1/endpoints/"+created.member("id")+"/secret", "").member("secret")
	w.endpoints = append(w.endpoints,
		fixtureWebhook{Path: path, Secret: secret, Authorization: authorization})
}

// submit submits a message with an idempotency key, and records a retry and a reuse of the key.
func (w *fixtureWriter) submit(key, body string) (id string) {
	accepted := w.call(202, "POST /v1/messages", body, "Idempotency-Key", key)
	w.record(accepted, "id")
	const otherBody = `{"channel":"archive","body":"another payload"}`
	w.record(w.call(422, "POST /v1/messages", otherBody, "Idempotency-Key", key), "code")
	return accepted.member("id")
}

func (w *fixtureWriter) writeFinishedMessages() {
	w.call(204, "PUT /v1/suppressions/bob@example.org", `{"reason":"complaint"}`)
	w.call(204, "PUT /v1/suppressions/dora@example.org", `{"scope":"bulk_email"}`)
	w.call(204, "PUT /v1/suppressions/fred@example.org", `{"reason":"bounce"}`)
	w.record(w.call(200, "GET /v1/suppressions", ""))
	const email = `{"channel":"email","to":%q,"subject":"News","body":"text","unsubscribe":true}`
	const webhook = `{"channel":"webhook","to":"http://%s/done","payload":{"n":1}}`
	const partlySuppressed = `{"channel":"email","to":"dora@example.org","cc":["bob@example.org"],` +
		`"subject":"Receipt","body":"text"}`
	for i, m := range []struct{ status, body string }{
		{"stored", `{"channel":"archive","body":"Grüße","client_ref":"r1","metadata":{"k":"v"}}`},
		{"delivered", fmt.Sprintf(webhook, w.manifest.ReceiverAddress)},
		{"sent", fmt.Sprintf(email, "ann@example.org")},
		{"suppressed", fmt.Sprintf(email, "bob@example.org")},
		{"sent", partlySuppressed},
	} {
		id := w.submit(fmt.Sprint("finished-", i), m.body)
		w.process.AsNode().WaitForStatus(id, m.status)
		defer func() { w.record(w.call(200, "GET /v1/messages/"+id, "")) }()
	}
	// A clean restart moves the data so far from Badger's logs into its tables.
	w.stop()
	w.process.Start()
	w.record(w.call(200, "GET /v1/messages?client_ref=r1", ""))
	w.record(w.call(200, "GET /v1/messages?status=suppressed", ""))
	link := fixtureUnsubscribePath.FindString(w.relay.RecentEmails()[0].Text)
	w.record(w.call(200, "GET "+link, ""))
}

// writeOwnNumber gives an account its own SMS credentials, a recipient who has opted out, and an SMS
// whose delivery report is outstanding. The vendor keeps the URLs for that report and for replies,
// so later releases must accept them.
func (w *fixtureWriter) writeOwnNumber() {
	w.run("account create cus_Clinic --plan gold")
	w.run("account set cus_Clinic --providers sms")
	n := w.process.AsNode()
	n.APIKey = w.run("key create cus_Clinic")
	clinic := bearerHeader(n.APIKey)
	w.call(200, "PUT /v1/providers/sms",
		`{"username":"AC1","token":"own-token","from":"+15017122661"}`, clinic...)
	provider := w.call(200, "GET /v1/providers/sms", "", clinic...)
	w.record(provider)

	form := []string{"Content-Type", "application/x-www-form-urlencoded"}
	replyRoute := w.hookRoute(provider.member("reply_url"))
	// When a later release gets this START again, it must leave the STOP that followed.
	w.record(w.call(200, replyRoute, "MessageSid=SM0&From=%2B4915112345671&Body=START", form...))
	w.call(200, replyRoute, "MessageSid=SM2&From=%2B4915112345671&Body=STOP", form...)
	w.record(w.call(200, "GET /v1/suppressions", "", clinic...))

	id := w.call(202, "POST /v1/messages",
		`{"channel":"sms","to":"+4915112345672","body":"Tomorrow at 9"}`, clinic...).member("id")
	n.WaitForStatus(id, "sent")
	w.record(w.call(200, "GET /v1/messages/"+id, "", clinic...))
	// Only later releases get this report.
	w.record(fixtureRequest{Route: w.hookRoute(<-w.reportURLs), Headers: form,
		Body: "MessageSid=SM1&MessageStatus=delivered", Status: 200})
	w.record(w.call(200, replyRoute, "MessageSid=SM3&From=%2B4915112345672&Body=Thanks", form...))
}

// writeUnsubscribeCallback leaves a delivered callback, which a later release must not send again
// when the recipient repeats the request.
func (w *fixtureWriter) writeUnsubscribeCallback() {
	w.run("account create news --plan gold")
	n := w.process.AsNode()
	n.APIKey = w.run("key create news")
	id := n.MustSubmit(map[string]any{"channel": "email", "to": "eve@example.org",
		"subject": "News", "body": "text", "unsubscribe": true,
		"callback_url": "http://" + w.manifest.ReceiverAddress + "/callbacks"})
	n.WaitForStatus(id, "sent")
	emails := w.relay.RecentEmails()
	i := slices.IndexFunc(emails, func(e fakes.Email) bool { return strings.Contains(e.Text, id) })
	w.record(w.call(200, "POST "+fixtureUnsubscribePath.FindString(emails[i].Text),
		"List-Unsubscribe=One-Click", "Content-Type", "application/x-www-form-urlencoded"))
	appliancetest.Eventually(w.t, time.Minute, "the callback has arrived", w.unsubscribed.Load)
}

var fixtureUnsubscribePath = regexp.MustCompile(`/unsubscribe/[\w.-]+`)

// hookRoute returns the route to which a vendor posts if it is given hookURL.
func (w *fixtureWriter) hookRoute(hookURL string) string {
	u, err := url.Parse(hookURL)
	must(w.t, "parse "+hookURL, err)
	return "POST " + u.RequestURI()
}

// writeWaitingFallback schedules an email to an address that has bounced. A later release must send
// its fallback message as soon as the email fails, long before the email's time to live has ended.
func (w *fixtureWriter) writeWaitingFallback() {
	id := w.submit("fallback", fmt.Sprintf(`{"channel":"email","to":"fred@example.org",`+
		`"subject":"First choice","body":"text","send_at":%q,"ttl_seconds":3600,"fallback":`+
		`{"channel":"email","to":"fred@example.net","subject":"Second choice","body":"text"}}`,
		time.Now().Add(2*time.Minute).UTC().Format(time.RFC3339)))
	fallbackID := w.process.AsNode().WaitForStatus(id, "scheduled").Fallback
	w.record(w.call(200, "GET /v1/messages/"+fallbackID, ""), "fallback_of", "to")
	w.manifest.Emails = append(w.manifest.Emails,
		fixtureEmail{ID: fallbackID, Contains: []string{"Second choice"}})
}

func (w *fixtureWriter) writeWaitingMessages() {
	w.receiverDown.Store(true)
	n, client := w.process.AsNode(), w.process.Admin()
	defer client.Close()
	secret, err := client.WebhookSecret(w.t.Context(), "shop")
	must(w.t, "read the account's secret", err)
	id := w.submit("retry", fmt.Sprintf(
		`{"channel":"webhook","to":"http://%s/retry","payload":[2]}`, w.manifest.ReceiverAddress))
	w.manifest.Webhooks = append(w.manifest.Webhooks,
		fixtureWebhook{ID: id, Path: "/retry", Body: "[2]", Secret: secret.Secret})
	appliancetest.Eventually(w.t, time.Minute, "an attempt has failed", func() bool {
		return len(n.GetMessage(id).Attempts) > 0
	})

	w.expectEvent(w.submit("event", fixtureEvent), false)

	id = w.submit("scheduled", fmt.Sprintf(`{"channel":"email","to":"Carl <carl@example.org>",`+
		`"subject":"Invoice 4711","body":"See the attachment.\nLeave: {{unsubscribe_url}}",`+
		`"unsubscribe":true,"send_at":%q,`+
		`"attachments":[{"filename":"invoice.bin","content":"AAECAwQF"}]}`,
		time.Now().Add(2*time.Minute).UTC().Format(time.RFC3339)))
	w.manifest.Emails = append(w.manifest.Emails, fixtureEmail{
		ID: id, Contains: []string{"Carl", "Invoice 4711", "See the attachment.", "AAECAwQF",
			"Leave: https://forebay.example.org/unsubscribe/"},
	})
	appliancetest.WaitUntilDrained(w.t, client)
}

const (
	fixturePayload = `{"invoice":"4711"}`
	fixtureEvent   = `{"channel":"webhook","type":"invoice.paid","payload":` + fixturePayload + `}`
)

func (w *fixtureWriter) expectEvent(id string, afterBackup bool) {
	for _, delivery := range w.endpoints {
		delivery.ID, delivery.Body, delivery.AfterBackup = id, fixturePayload, afterBackup
		w.manifest.Webhooks = append(w.manifest.Webhooks, delivery)
	}
}

// stopWithUndrainedWAL takes the backup and the dump, and stops the node with an event that is only
// in the WAL.
func (w *fixtureWriter) stopWithUndrainedWAL() {
	backup := "backup " + filepath.Join(w.dir, "backup.zip")
	if w.pg != nil {
		w.pg.Stop(pgtest.StopFast)
		w.expectEvent(w.submit("undrained", fixtureEvent), false)
		w.run(backup)
		w.stop()
		w.pg.Start()
		w.pg.ExecSQL("UPDATE cluster_owner SET host = 'forebay.example.org'")
		err := os.WriteFile(filepath.Join(w.dir, "database.sql"), []byte(w.pg.Dump()), 0o600)
		must(w.t, "write the dump", err)
		return
	}
	// The embedded store cannot be stopped. The node must be killed in the milliseconds during
	// which the drain waits for a batch to fill.
	w.run(backup)
	for range 20 {
		id := w.call(202, "POST /v1/messages", fixtureEvent).member("id")
		w.process.Kill()
		w.expectEvent(id, true)
		summary, err := wal.Verify(filepath.Join(w.process.DataDir, "wal"))
		must(w.t, "verify the WAL", err)
		if summary.PendingCount > 0 {
			return
		}
		w.process.Start()
	}
	w.t.Fatal("the node always drained its WAL before it was killed")
}

func (w *fixtureWriter) stop() {
	w.process.Signal(syscall.SIGTERM)
	must(w.t, "stop the node", w.process.Wait())
}

// archiveFixture returns the regular files in dir as a tar archive, without owners and times. It
// compresses with zstd, because gzip needs a thousandth of the size of Badger's preallocated files.
func archiveFixture(t *testing.T, dir string) []byte {
	var out bytes.Buffer
	stream, err := zstd.NewWriter(&out, zstd.WithEncoderLevel(zstd.SpeedBetterCompression))
	must(t, "compress", err)
	archive := tar.NewWriter(stream)
	err = fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		if err != nil || !d.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(filepath.Join(dir, name))
		must(t, "read "+name, err)
		header := &tar.Header{Name: name, Mode: 0o600, Size: int64(len(content))}
		must(t, "archive "+name, archive.WriteHeader(header))
		_, err = archive.Write(content)
		return err
	})
	must(t, "write the archive", errors.Join(err, archive.Close(), stream.Close()))
	return out.Bytes()
}
