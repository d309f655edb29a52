//go:build system

package guarantees

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/recovery"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/wal/message"
)

// operatorCLI runs forebay commands against a process, as an operator would. Each command is given
// as one line, without the leading "forebay".
type operatorCLI struct {
	t *testing.T
	*appliancetest.Process
}

// mustRun runs a command that must succeed, and returns its output.
func (o operatorCLI) mustRun(line string) string {
	o.t.Helper()
	out, err := o.Command(strings.Fields(line)...).CombinedOutput()
	if err != nil {
		o.t.Fatalf("forebay %s: %v\n%s\n%s", line, err, out, o.LogTail())
	}
	return string(out)
}

// mustFail runs a command that must fail with output that contains substr.
func (o operatorCLI) mustFail(line, substr string) {
	o.t.Helper()
	if out, err := o.Command(strings.Fields(line)...).CombinedOutput(); err == nil ||
		!strings.Contains(string(out), substr) {
		o.t.Errorf("forebay %s: got %v, want an error with %q\n%s", line, err, substr, out)
	}
}

// waitForOutput repeats a command until its output contains substr.
func (o operatorCLI) waitForOutput(line, substr string) {
	o.t.Helper()
	var out []byte
	defer func() {
		if o.t.Failed() {
			o.t.Logf("forebay %s printed:\n%s", line, out)
		}
	}()
	appliancetest.EventuallyWithSlowPolling(o.t, time.Minute, "forebay "+line+" prints "+substr, func() bool {
		out, _ = o.Command(strings.Fields(line)...).CombinedOutput()
		return strings.Contains(string(out), substr)
	})
}

// submitMessages submits n messages, all of which must be accepted.
func (o operatorCLI) submitMessages(prefix string, n int) {
	o.t.Helper()
	l := appliancetest.NewSubmissionLedger()
	acceptance.SendAll(l, o.Target(), acceptance.MakeSubmissions(prefix, 1, make([]int, n), message.NumPriorities), 4)
	if got := len(l.AckedRefsByID()); got != n {
		o.t.Errorf("%s: %d of %d messages were accepted", prefix, got, n)
	}
}

// TestLostQuorumProcedure uses real processes to follow the manual's procedure for recovering from
// a lost quorum. Two of three nodes are lost permanently. The surviving node becomes a single-node
// cluster and keeps all its state. The lost nodes are then removed, and a node with a new ID joins.
func TestLostQuorumProcedure(t *testing.T) {
	t.Parallel()
	addresses := map[int]string{}
	var peers []string
	for n := 1; n <= 4; n++ {
		addresses[n] = freeport.Address(t)
		if n <= 3 {
			peers = append(peers, fmt.Sprintf("%d: %q", n, addresses[n]))
		}
	}
	database := startSharedDatabase(t)
	newNode := func(n int, peers string) operatorCLI {
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"),
			fmt.Sprint("FOREBAY_NODE=", n),
			"FOREBAY_CLUSTER_LISTEN="+addresses[n], "FOREBAY_CLUSTER_PEERS={"+peers+"}")
		p.SetEnv(database...)
		return operatorCLI{t, p}
	}
	allPeers := strings.Join(peers, ", ")
	node1, node2, node3 := newNode(1, allPeers), newNode(2, allPeers), newNode(3, allPeers)
	for _, p := range []operatorCLI{node1, node2, node3} {
		p.Spawn()
	}
	for _, p := range []operatorCLI{node1, node2, node3} {
		p.WaitUntilReady(time.Minute)
	}
	acceptance.AwaitAllVoters(t, node1.Process, node2.Process, node3.Process)
	node1.mustRun("account create kept --plan test")
	node1.APIKey = strings.TrimSpace(node1.mustRun("key create kept"))
	node1.submitMessages("before-", 50)

	// `cluster recover` must refuse to run while the other nodes are reachable.
	node1.mustRun("drain --wait")
	// `wal verify` needs the WAL's lock. If the command succeeds, `drain --wait` must have released
	// the lock.
	node1.mustRun("wal verify")
	node1.mustFail("cluster recover", "is the leader, so the cluster is not lost")
	node1.Start()
	node1.waitForOutput("cluster status", "leader")
	node1.mustFail("cluster recover", "the node is running; stop it first")

	for _, p := range []operatorCLI{node2, node3} { // two nodes are lost permanently
		p.Kill()
		must(t, "erase the disk", os.RemoveAll(p.DataDir))
	}
	node1.waitForOutput("status", "raft_no_leader")
	node1.mustFail("account create new --plan test", "forebay: ")
	node1.mustRun("drain --wait") // The test uses this command in place of `systemctl stop`.
	node1.mustFail("cluster recover", "continues without the nodes [2 3]")
	node1.mustRun("cluster recover --yes")
	node1.Start()
	node1.waitForOutput("cluster status", "leader          1")
	if out := node1.mustRun("cluster status"); strings.Count(out, "nonvoter") != 2 {
		t.Errorf("want the lost nodes kept as nonvoters, so that empty nodes can replace them:\n%s", out)
	}
	node1.mustRun("cluster remove 2 --yes")
	node1.mustRun("cluster remove 3 --yes")
	if out := node1.mustRun("cluster status"); strings.Contains(out, addresses[2]) ||
		strings.Contains(out, addresses[3]) {
		t.Errorf("the lost nodes are still listed after their removal:\n%s", out)
	}
	node1.mustRun("account create new --plan test")
	node1.submitMessages("after-", 50) // the API key from before the recovery must still work

	// A new node with a new ID joins.
	node4 := newNode(4, fmt.Sprintf("1: %q", addresses[1]))
	node4.Spawn()
	appliancetest.Eventually(t, time.Minute, "the new node waits to be added", func() bool {
		resp, err := node4.Client.Get(node4.OpsURL + "/healthz")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		io.Copy(io.Discard, resp.Body)
		return resp.StatusCode == http.StatusOK
	})
	node1.mustRun("cluster add 4 " + addresses[4])
	node4.WaitUntilReady(time.Minute)
	node4.APIKey = node1.APIKey
	appliancetest.Eventually(t, time.Minute, "the new node accepts the key", func() bool {
		l := appliancetest.NewSubmissionLedger()
		acceptance.SendAll(l, node4.Target(),
			acceptance.MakeSubmissions("fourth-", 1, []int{1}, message.NumPriorities), 1)
		return len(l.AckedRefsByID()) == 1
	})
	for _, p := range []operatorCLI{node1, node4} {
		a := p.Admin()
		appliancetest.WaitUntilDrained(t, a)
		a.Close()
		acceptance.RunVerifyCommand(t, p.Process)
	}
}

// TestDatabaseOutageProcedure follows the manual's procedure for a database outage. During the
// outage, messages are still accepted, and the node's status and /readyz report the outage. After
// the outage, the node automatically resumes draining its WAL to the database.
//
// The database may come back with older data. The node then reinserts the missing messages that are
// still in its WAL. Verification keeps reporting the remaining messages as missing until an
// operator acknowledges their loss (a write-off).
func TestDatabaseOutageProcedure(t *testing.T) {
	t.Parallel()
	pg := pgtest.StartPostgres(t)
	p := operatorCLI{
		t, appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"),
			acceptance.StoreFixture{PG: pg}.ProcessEnv()...),
	}
	operator := p.Admin()
	defer operator.Close()
	p.submitMessages("before-", 40)
	appliancetest.WaitUntilDrained(t, operator)

	pg.Stop(pgtest.StopFast)
	p.waitForOutput("status", "messages_waiting database")
	p.submitMessages("meanwhile-", 40)
	ready := func() (status int, text string) {
		resp, err := p.Client.Get(p.URL + "/readyz")
		must(t, "get /readyz", err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		must(t, "read the response", err)
		return resp.StatusCode, string(body)
	}
	if status, text := ready(); status != http.StatusOK || !strings.Contains(text, `"status":"degraded"`) {
		t.Errorf("/readyz without the database: got %d %s, want 200 degraded", status, text)
	}
	pg.Start()
	appliancetest.WaitUntilDrained(t, operator)
	p.waitForOutput("status", "health  ")
	acceptance.RunVerifyCommand(t, p.Process)

	// Simulate a database that comes back from the outage without its last ten messages. A lock keeps
	// the node from storing them again until verify has reported them.
	lockHolder, err := pgtest.Connect(t.Context(), t, pg.URL())
	must(t, "connect to the database", err)
	_, err = lockHolder.Exec(t.Context(), `SELECT pg_advisory_lock(7);
		CREATE FUNCTION await_lock() RETURNS trigger LANGUAGE plpgsql
			AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN NULL; END';
		CREATE TRIGGER await_lock BEFORE INSERT ON messages EXECUTE FUNCTION await_lock()`)
	must(t, "hold back inserts", err)
	pg.ExecSQL("DELETE FROM messages WHERE seq > 70")
	if out := strings.Join(strings.Fields(p.mustRun("verify")), " "); !strings.Contains(out, "in wal 10") ||
		!strings.Contains(out, "missing 0") {
		t.Errorf("verify: want 10 messages in the WAL and none missing, got:\n%s", out)
	}
	must(t, "release the lock", lockHolder.Close(t.Context()))
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the messages are stored again", func() bool {
		return len(appliancetest.PostgresRows(t, pg.URL())) == 80
	})

	p.mustRun("drain --wait")
	p.mustRun("restore --component wal --empty")
	lostSeqs := []uint64{31, 32, 33, 34, 35, 36, 37, 38, 39, 40}
	pg.ExecSQL("DELETE FROM messages WHERE seq BETWEEN 31 AND 40")
	p.Start()
	p.mustFail("verify",
		"10 accepted messages are missing from both the WAL and the store, starting at sequence number 31. A lost disk")
	var report recovery.VerificationResult
	out, err := p.Command("verify", "--output", "json").Output()
	if err == nil {
		t.Error("verify succeeded although messages are missing")
	}
	must(t, "decode the verification", json.Unmarshal(out, &report))
	if report.MissingCount != uint64(len(lostSeqs)) || !slices.Equal(report.MissingSeqs, lostSeqs) {
		t.Errorf("missing: %d, %v; want %v", report.MissingCount, report.MissingSeqs, lostSeqs)
	}
	p.waitForOutput("status", "messages_missing")
	p.mustFail("verify --write-off", "10 missing messages are recorded as lost")
	if out := strings.Join(strings.Fields(p.mustRun("verify --write-off --yes")), " "); !strings.Contains(out,
		"written off 10") ||
		!strings.Contains(out, "missing 0") || !strings.Contains(out, "31") {
		t.Errorf("verify --write-off: want 10 written off and none missing, got:\n%s", out)
	}
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the alert is resolved", func() bool {
		return !strings.Contains(p.mustRun("status"), "messages_missing")
	})
	p.mustRun("drain --wait")
	p.Start()
	p.mustRun("verify") // After the restart, verify must not report the messages that were acknowledged as lost above.
	pg.ExecSQL("DELETE FROM messages WHERE seq = 50")
	p.mustFail("verify",
		"1 accepted messages are missing from both the WAL and the store, starting at sequence number 50")
}

// TestEmergencyProcedures runs four procedures from packaging/doc/emergency.md against a real
// process. They deal with a leaked API key, a runaway client, a leaked webhook secret, and a
// provider that must not be called. The other procedures have their own tests
// (TestNodeSurvivesFullDiskWithoutLoss, TestConfigReloadsOnFileChangeSIGHUPAndCLICommand,
// TestCorruptWALProcedure, TestLostQuorumProcedure, TestDatabaseOutageProcedure).
func TestEmergencyProcedures(t *testing.T) {
	t.Parallel()
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"))
	runForebay := func(line string) string {
		t.Helper()
		out, err := p.Command(strings.Fields(line)...).Output()
		must(t, "forebay "+line, err)
		return strings.TrimSpace(string(out))
	}
	submit := func(key string) int {
		req, err := http.NewRequest("POST", p.URL+"/v1/messages", strings.NewReader(`{"channel":"archive","body":"b"}`))
		must(t, "create a request", err)
		req.Header.Set("Authorization", "Bearer "+key)
		req.Header.Set("Content-Type", "application/json")
		resp, err := p.Client.Do(req)
		must(t, "submit", err)
		resp.Body.Close()
		return resp.StatusCode
	}
	waitForStatus := func(description, key string, status int) {
		t.Helper()
		appliancetest.Eventually(t, time.Minute, description, func() bool { return submit(key) == status })
	}

	// Emergency: a client sends far too many messages.
	waitForStatus("the client is served", p.APIKey, http.StatusAccepted)
	runForebay("account suspend acme")
	waitForStatus("a suspended client is rejected", p.APIKey, http.StatusForbidden)
	runForebay("account resume acme")
	waitForStatus("the client is served again", p.APIKey, http.StatusAccepted)

	// Follow the procedure for replacing a leaked API key.
	newKey := runForebay("key create acme --label replacement")
	waitForStatus("the replacement works before the old one is revoked", newKey, http.StatusAccepted)
	var list struct {
		Data []struct{ ID, Label string }
	}
	must(t, "read the keys", json.Unmarshal([]byte(runForebay("key list acme --output json")), &list))
	leakedKeys := slices.DeleteFunc(list.Data, func(k struct{ ID, Label string }) bool {
		return k.Label == "replacement"
	})
	if len(leakedKeys) != 1 {
		t.Fatalf("keys: %+v", list.Data)
	}
	runForebay("key revoke " + leakedKeys[0].ID)
	waitForStatus("the leaked key is rejected", p.APIKey, http.StatusUnauthorized)
	if got := submit(newKey); got != http.StatusAccepted {
		t.Errorf("replacement key: got %d, want 202", got)
	}
	oldSecret := runForebay("account secret show acme")
	rotatedSecret := runForebay("account secret rotate acme")
	if !strings.HasPrefix(rotatedSecret, "whsec_") || rotatedSecret == oldSecret ||
		runForebay("account secret show acme") != rotatedSecret {
		t.Errorf("the webhook secret was not rotated: %v", rotatedSecret == oldSecret)
	}

	// Emergency: all requests to a provider must stop until further notice.
	runForebay("breaker open whatsapp")
	if out := runForebay("breaker list"); !strings.Contains(strings.Join(strings.Fields(out), " "), " open uid=") {
		t.Errorf("breaker list:\n%s", out)
	}
	appliancetest.EventuallyWithSlowPolling(t, time.Minute, "the status names the breaker and what to do", func() bool {
		out := runForebay("status")
		return strings.Contains(out, "breaker_forced whatsapp, since ") &&
			strings.Contains(out, "→ To return the breaker to automatic control, run `forebay breaker auto whatsapp`.")
	})
	runForebay("breaker auto whatsapp")
	if out := runForebay("breaker list"); strings.Contains(strings.Join(strings.Fields(out), " "), " open uid=") {
		t.Errorf("breaker list, after auto:\n%s", out)
	}
	if out := runForebay("verify"); !strings.Contains(out, "missing   0") {
		t.Errorf("verify:\n%s", out)
	}
}

// TestCorruptWALProcedure follows the manual's procedure for a corrupt WAL. It runs a real Forebay
// process with an unreachable database, and flips two bits of a message in the WAL. The node must
// then fail to start, with an error that suggests a `forebay wal` command. `wal verify` must fail
// without changing anything, and `wal salvage` must rebuild the WAL. After the next start, the node
// must still have every message except the corrupt one.
func TestCorruptWALProcedure(t *testing.T) {
	t.Parallel()
	const messages = 30
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir, "FOREBAY_DATABASE_URL=postgres://forebay@"+freeport.Address(t)+"/forebay")
	id := regexp.MustCompile(`"id":"([^"]+)"`)
	var ids []string
	for i := range messages {
		req, err := http.NewRequest("POST", p.URL+"/v1/messages",
			strings.NewReader(fmt.Sprintf(`{"channel":"archive","body":"number-%02d-of-them"}`, i)))
		must(t, "create a request", err)
		req.Header.Set("Authorization", "Bearer "+p.APIKey)
		req.Header.Set("Content-Type", "application/json")
		resp, err := p.Client.Do(req)
		must(t, "submit", err)
		text, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		idMatch := id.FindSubmatch(text)
		if resp.StatusCode != http.StatusAccepted || idMatch == nil {
			t.Fatalf("submit: %s %s", resp.Status, text)
		}
		ids = append(ids, string(idMatch[1]))
	}
	p.Kill()
	if n := corruptTextInFiles(t, filepath.Join(dir, "wal"), []byte("number-07-of-them")); n == 0 {
		t.Fatal("the message was not found on disk, so nothing was corrupted")
	}

	p.Spawn()
	if err := p.Wait(); err == nil || !strings.Contains(p.LogTail(), "forebay wal ") {
		t.Fatalf("start with a corrupt WAL: got %v, want a failure that suggests a command\n%s", err, p.LogTail())
	}
	if out, err := p.Command("wal", "verify").CombinedOutput(); err == nil ||
		!strings.Contains(string(out), "`forebay wal salvage` rebuilds the WAL") {
		t.Errorf("verify: %v\n%s", err, out)
	}
	operatorCLI{t, p}.mustFail("wal salvage", "messages in the WAL are unreadable")
	out, err := p.Command("wal", "salvage", "--yes").CombinedOutput()
	if lostPattern := regexp.MustCompile(`(?m) nor found in the WAL.* [0-9]+ .*` + ids[6] + ` +` +
		ids[8]); err != nil || !lostPattern.Match(out) {
		t.Errorf("salvage does not identify the lost message: %v\n%s", err, out)
	}
	if quarantinedWALDirs, _ := filepath.Glob(filepath.Join(dir, "wal.corrupt-*")); len(quarantinedWALDirs) != 1 {
		t.Errorf("got saved copies %q of the corrupt WAL, want one directory", quarantinedWALDirs)
	}
	p.Start()
	for i, id := range ids {
		if out, err := p.Command("message", "show", id).CombinedOutput(); i != 7 && err != nil {
			t.Errorf("message %d after the salvage: %v %s", i, err, out)
		}
	}
}

// corruptTextInFiles flips two bits in every occurrence of text in the files below dir, and returns
// the number of occurrences.
func corruptTextInFiles(t *testing.T, dir string, text []byte) (changedFileCount int) {
	t.Helper()
	must(t, "corrupt the files", filepath.WalkDir(dir, func(path string, e os.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		for at := 0; ; {
			i := bytes.Index(content[at:], text)
			if i < 0 {
				break
			}
			at += i + len(text)
			content[at-1] ^= 1 // flip two bits, because a single-bit error would be corrected
			content[at-3] ^= 2
			changedFileCount++
		}
		if changedFileCount > 0 {
			return os.WriteFile(path, content, 0o600)
		}
		return nil
	}))
	return changedFileCount
}
