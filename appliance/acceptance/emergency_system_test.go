//go:build system

package acceptance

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

	"forebay/appliance/appliancetest"
	"forebay/appliance/recovery"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
	"forebay/wal/message"
)

// operating is an operator at a process: the manual's commands, by their lines.
type operating struct {
	t *testing.T
	*appliancetest.Process
}

// does runs a command that must succeed, and returns what it says.
func (o operating) does(line string) string {
	o.t.Helper()
	out, err := o.Command(strings.Fields(line)...).CombinedOutput()
	if err != nil {
		o.t.Fatalf("forebay %s: %v\n%s\n%s", line, err, out, o.LogTail())
	}
	return string(out)
}

// fails runs one that must not, and says so with part.
func (o operating) fails(line, part string) {
	o.t.Helper()
	if out, err := o.Command(strings.Fields(line)...).CombinedOutput(); err == nil || !strings.Contains(string(out), part) {
		o.t.Errorf("forebay %s: %v, want an error with %q\n%s", line, err, part, out)
	}
}

// sees waits until a command says part.
func (o operating) sees(line, part string) {
	o.t.Helper()
	var out []byte
	defer func() {
		if o.t.Failed() {
			o.t.Logf("forebay %s says:\n%s", line, out)
		}
	}()
	appliancetest.EventuallySlow(o.t, time.Minute, "forebay "+line+" says "+part, func() bool {
		out, _ = o.Command(strings.Fields(line)...).CombinedOutput()
		return strings.Contains(string(out), part)
	})
}

// sends submits n messages, of which each must be accepted.
func (o operating) sends(prefix string, n int) {
	o.t.Helper()
	l := appliancetest.NewLedger()
	sendAll(l, o.Target(), makeSubmissions(prefix, 1, make([]int, n), message.NumPriorities), 4)
	if got := len(l.Acked()); got != n {
		o.t.Errorf("%s: %d of %d messages were accepted", prefix, got, n)
	}
}

// TestLostQuorumProcedure walks the manual's procedure for a lost quorum on real
// processes: two of three nodes are gone for good, the third one becomes a group
// of its own with all that it knew, those that are not replaced are removed, and a new node
// with a number of its own joins it.
func TestLostQuorumProcedure(t *testing.T) {
	t.Parallel()
	ports := map[int]string{}
	var peers []string
	for n := 1; n <= 4; n++ {
		ports[n] = freeport.Address(t)
		if n <= 3 {
			peers = append(peers, fmt.Sprintf("%d: %q", n, ports[n]))
		}
	}
	process := func(n int, peers string) operating {
		return operating{t, appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n),
			"FOREBAY_CLUSTER_LISTEN="+ports[n], "FOREBAY_CLUSTER_PEERS={"+peers+"}")}
	}
	all := strings.Join(peers, ", ")
	first, second, third := process(1, all), process(2, all), process(3, all)
	for _, p := range []operating{first, second, third} {
		p.Spawn()
	}
	for _, p := range []operating{first, second, third} {
		p.WaitUntilReady(time.Minute)
	}
	awaitVotes(t, first.Process, second.Process, third.Process)
	first.does("account create kept --plan test")
	first.APIKey = strings.TrimSpace(first.does("key create kept"))
	first.sends("before-", 50)

	// While the others answer, a node must not be made a group of its own.
	first.does("drain --wait")
	first.does("wal verify") // nobody has the log any more
	first.fails("cluster recover", "leads the group: it is not lost")
	first.Start()
	first.sees("cluster status", "leader")
	first.fails("cluster recover", "the appliance is running: stop it first")

	for _, p := range []operating{second, third} { // for good
		p.Kill()
		must(t, "lose the disk", os.RemoveAll(p.DataDir))
	}
	first.sees("status", "raft_no_leader")
	first.fails("account create new --plan test", "forebay: ")
	first.does("drain --wait") // systemctl stop
	first.does("cluster recover")
	first.Start()
	first.sees("cluster status", "leader  1")
	if out := first.does("cluster status"); strings.Count(out, "nonvoter") != 2 {
		t.Errorf("the lost nodes are not waited for, so empty ones could not replace them:\n%s", out)
	}
	first.does("cluster remove 2")
	first.does("cluster remove 3")
	if out := first.does("cluster status"); strings.Contains(out, ports[2]) || strings.Contains(out, ports[3]) {
		t.Errorf("the lost nodes are there after they were removed:\n%s", out)
	}
	first.does("account create new --plan test")
	first.sends("after-", 50) // with the key of before

	// A new node, with a number of its own, joins.
	fourth := process(4, fmt.Sprintf("1: %q", ports[1]))
	fourth.Spawn()
	appliancetest.Eventually(t, time.Minute, "the new node waits to be added", func() bool {
		resp, err := fourth.Client.Get(fourth.OpsURL + "/healthz")
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		io.Copy(io.Discard, resp.Body)
		return resp.StatusCode == http.StatusOK
	})
	first.does("cluster add 4 " + ports[4])
	fourth.WaitUntilReady(time.Minute)
	fourth.APIKey = first.APIKey
	appliancetest.Eventually(t, time.Minute, "the new node knows the key", func() bool {
		l := appliancetest.NewLedger()
		sendAll(l, fourth.Target(), makeSubmissions("fourth-", 1, []int{1}, message.NumPriorities), 1)
		return len(l.Acked()) == 1
	})
	for _, p := range []operating{first, fourth} {
		a := p.Admin()
		appliancetest.WaitUntilDrained(t, a)
		a.Close()
		commandAudit(t, p.Process)
	}
}

// TestDatabaseGoneProcedure walks what the manual says of a database that is gone:
// messages are accepted meanwhile, all that is said says so, the drain goes on by
// itself; and where the database comes back older than it was, it gets again what the log still has, and the audit names what
// else it lost, until an operator writes that off.
func TestDatabaseGoneProcedure(t *testing.T) {
	t.Parallel()
	pg := sinktest.StartPostgres(t)
	p := operating{t, appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), world{pg}.settings()...)}
	operator := p.Admin()
	defer operator.Close()
	p.sends("before-", 40)
	appliancetest.WaitUntilDrained(t, operator)

	pg.Stop(sinktest.StopFast)
	p.sees("status", "database_down")
	p.sends("meanwhile-", 40)
	ready := func() (status int, text string) {
		resp, err := p.Client.Get(p.URL + "/readyz")
		must(t, "ask whether it is ready", err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		must(t, "read the answer", err)
		return resp.StatusCode, string(body)
	}
	if status, text := ready(); status != http.StatusOK || !strings.Contains(text, `"status":"degraded"`) {
		t.Errorf("without the database it is %d %s, want 200 degraded", status, text)
	}
	pg.Start()
	appliancetest.WaitUntilDrained(t, operator)
	p.sees("status", "health  ")
	commandAudit(t, p.Process)

	// It comes back as it was some messages ago.
	pg.ExecSQL("CREATE TABLE kept AS SELECT * FROM messages WHERE seq > 70")
	pg.ExecSQL("DELETE FROM messages WHERE seq > 70")
	if out := strings.Join(strings.Fields(p.does("verify")), " "); !strings.Contains(out, "in wal 10") || !strings.Contains(out, "missing 0") {
		t.Errorf("the audit of what the log still has:\n%s", out)
	}
	pg.ExecSQL("INSERT INTO messages SELECT * FROM kept")
	p.does("drain --wait")
	p.does("restore --component wal --empty")
	lost := []uint64{31, 32, 33, 34, 35, 36, 37, 38, 39, 40}
	pg.ExecSQL("DELETE FROM messages WHERE seq BETWEEN 31 AND 40")
	p.Start()
	p.WaitForStore()
	p.fails("verify", "10 accepted messages are in neither log nor store, the first with number 31. If a disk was lost")
	var report recovery.Verification
	out, err := p.Command("verify", "--output", "json").Output()
	if err == nil {
		t.Error("an audit that misses messages succeeds")
	}
	must(t, "read the audit", json.Unmarshal(out, &report))
	if report.Missing != uint64(len(lost)) || !slices.Equal(report.MissingSeqs, lost) {
		t.Errorf("missing: %d, %v; want %v", report.Missing, report.MissingSeqs, lost)
	}
	p.sees("status", "messages_missing")
	if out := strings.Join(strings.Fields(p.does("verify --write-off")), " "); !strings.Contains(out, "written off 10") ||
		!strings.Contains(out, "missing 0") || !strings.Contains(out, "31") {
		t.Errorf("what is written off:\n%s", out)
	}
	appliancetest.EventuallySlow(t, time.Minute, "the alert is over", func() bool { return !strings.Contains(p.does("status"), "messages_missing") })
	p.does("drain --wait")
	p.Start()
	p.WaitForStore()
	p.does("verify") // they stay written off
	pg.ExecSQL("DELETE FROM messages WHERE seq = 50")
	p.fails("verify", "1 accepted messages are in neither log nor store, the first with number 50")
}

// TestEmergencyProcedures walks, on a real process and with the manual's own
// commands (packaging/doc/emergency.md), what an operator does about a leaked
// key, a client that runs away, a leaked webhook secret and a service that must
// not be called. The rest has tests of its own
// (TestFullDisk, TestReloadCommands, TestDamagedLogProcedure,
// TestLostQuorumProcedure, TestDatabaseGoneProcedure).
func TestEmergencyProcedures(t *testing.T) {
	t.Parallel()
	p := appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"))
	forebay := func(line string) string {
		t.Helper()
		out, err := p.Command(strings.Fields(line)...).Output()
		must(t, "forebay "+line, err)
		return strings.TrimSpace(string(out))
	}
	sends := func(key string) int {
		req, err := http.NewRequest("POST", p.URL+"/v1/messages", strings.NewReader(`{"channel":"archive","body":"b"}`))
		must(t, "make a request", err)
		req.Header.Set("Authorization", "Bearer "+key)
		req.Header.Set("Content-Type", "application/json")
		resp, err := p.Client.Do(req)
		must(t, "submit", err)
		resp.Body.Close()
		return resp.StatusCode
	}
	becomes := func(what, key string, status int) {
		t.Helper()
		appliancetest.Eventually(t, time.Minute, what, func() bool { return sends(key) == status })
	}

	// A client runs away.
	becomes("the client is served", p.APIKey, http.StatusAccepted)
	forebay("account suspend acme")
	becomes("a suspended client is refused", p.APIKey, http.StatusForbidden)
	forebay("account resume acme")
	becomes("it is served again", p.APIKey, http.StatusAccepted)

	// A key has leaked.
	fresh := forebay("key create acme --label replacement")
	becomes("the replacement works before the old one is revoked", fresh, http.StatusAccepted)
	var list struct {
		Data []struct{ ID, Label string }
	}
	must(t, "read the keys", json.Unmarshal([]byte(forebay("key list acme --output json")), &list))
	leaked := slices.DeleteFunc(list.Data, func(k struct{ ID, Label string }) bool { return k.Label == "replacement" })
	if len(leaked) != 1 {
		t.Fatalf("keys: %+v", list.Data)
	}
	forebay("key revoke " + leaked[0].ID)
	becomes("the leaked key is refused", p.APIKey, http.StatusUnauthorized)
	if got := sends(fresh); got != http.StatusAccepted {
		t.Errorf("the replacement: %d", got)
	}
	old := forebay("account secret show acme")
	rotated := forebay("account secret rotate acme")
	if !strings.HasPrefix(rotated, "whsec_") || rotated == old || forebay("account secret show acme") != rotated {
		t.Errorf("the webhook secret was not rotated: %v", rotated == old)
	}

	// A service must not be called now.
	forebay("breaker open whatsapp")
	if out := forebay("breaker list"); !strings.Contains(strings.Join(strings.Fields(out), " "), " open uid=") {
		t.Errorf("breaker list:\n%s", out)
	}
	appliancetest.EventuallySlow(t, time.Minute, "the status names the breaker and what to do", func() bool {
		out := forebay("status")
		return strings.Contains(out, "breaker_forced whatsapp, since ") && strings.Contains(out, "→ To let it open and close by itself again: `forebay breaker auto whatsapp`.")
	})
	forebay("breaker auto whatsapp")
	if out := forebay("breaker list"); strings.Contains(out, "open by") {
		t.Errorf("breaker list, after auto:\n%s", out)
	}
	if out := forebay("verify"); !strings.Contains(out, "missing   0") {
		t.Errorf("audit:\n%s", out)
	}
}

// TestDamagedLogProcedure walks the manual's procedure for a damaged log on a
// real process whose database is down: two bits of a waiting message are flipped, the
// start is refused and names the way on, verify fails and changes nothing, salvage
// rebuilds, and all but the damaged message are there after the next start.
func TestDamagedLogProcedure(t *testing.T) {
	t.Parallel()
	const messages = 30
	dir := filepath.Join(t.TempDir(), "data")
	p := appliancetest.StartProcess(t, dir, "FOREBAY_DATABASE_URL=postgres://forebay@"+freeport.Address(t)+"/forebay")
	id := regexp.MustCompile(`"id":"([^"]+)"`)
	var ids []string
	for i := range messages {
		req, err := http.NewRequest("POST", p.URL+"/v1/messages", strings.NewReader(fmt.Sprintf(`{"channel":"archive","body":"number-%02d-of-them"}`, i)))
		must(t, "make a request", err)
		req.Header.Set("Authorization", "Bearer "+p.APIKey)
		req.Header.Set("Content-Type", "application/json")
		resp, err := p.Client.Do(req)
		must(t, "submit", err)
		text, _ := io.ReadAll(resp.Body)
		resp.Body.Close()
		found := id.FindSubmatch(text)
		if resp.StatusCode != http.StatusAccepted || found == nil {
			t.Fatalf("submit: %s %s", resp.Status, text)
		}
		ids = append(ids, string(found[1]))
	}
	p.Kill()
	if n := flip(t, filepath.Join(dir, "wal"), []byte("number-07-of-them")); n == 0 {
		t.Fatal("the message was not found on disk: nothing is damaged")
	}

	p.Spawn()
	if err := p.Wait(); err == nil || !strings.Contains(p.LogTail(), "forebay wal ") {
		t.Fatalf("the start with a damaged log: %v\n%s", err, p.LogTail())
	}
	if out, err := p.Command("wal", "verify").CombinedOutput(); err == nil || !strings.Contains(string(out), "`forebay wal salvage` rebuilds it") {
		t.Errorf("verify: %v\n%s", err, out)
	}
	out, err := p.Command("wal", "salvage").CombinedOutput()
	if named := regexp.MustCompile(`(?m) not in the log.* [0-9]+ .*` + ids[6] + ` +` + ids[8]); err != nil || !named.Match(out) {
		t.Errorf("salvage does not name what is lost: %v\n%s", err, out)
	}
	if kept, _ := filepath.Glob(filepath.Join(dir, "wal.corrupt-*")); len(kept) != 1 {
		t.Errorf("the damaged log is kept in %q, want one directory", kept)
	}
	p.Start()
	for i, id := range ids {
		if out, err := p.Command("message", "show", id).CombinedOutput(); i != 7 && err != nil {
			t.Errorf("message %d after the salvage: %v %s", i, err, out)
		}
	}
}

// flip changes two bits wherever the text stands in files below dir.
func flip(t *testing.T, dir string, text []byte) (changed int) {
	t.Helper()
	must(t, "look for the text", filepath.WalkDir(dir, func(path string, e os.DirEntry, err error) error {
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
			content[at-1] ^= 1 // and another: one alone is turned back
			content[at-3] ^= 2
			changed++
		}
		if changed > 0 {
			return os.WriteFile(path, content, 0o600)
		}
		return nil
	}))
	return changed
}
