//go:build system

package acceptance

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest/freeport"
)

// Tests that do what the appliance advises, with the command as it was printed. TestPolicyAdvice wants one for each advice that
// changes something.

// advises runs a command until its answer advises one that begins with want, and returns that without "forebay".
func (o operating) advises(line, want string) (command string) {
	o.t.Helper()
	var out []byte
	defer func() {
		if command == "" {
			o.t.Logf("forebay %s says:\n%s\n%s", line, out, o.LogTail())
		}
	}()
	appliancetest.EventuallySlow(o.t, time.Minute, "forebay "+line+" advises forebay "+want, func() bool {
		out, _ = o.Command(strings.Fields(line)...).CombinedOutput()
		_, command, _ = strings.Cut(string(out), "`forebay "+want)
		command, _, _ = strings.Cut(want+command, "`")
		return strings.Contains(string(out), "`forebay "+command+"`")
	})
	return command
}

// follows runs a command that was printed. fill has what stands in it for the operator to fill in, each followed by what it is.
func (o operating) follows(command string, fill ...string) string {
	o.t.Helper()
	return strings.TrimSpace(o.does(strings.NewReplacer(fill...).Replace(command)))
}

// refusesToStart starts the appliance, which ends, and returns the command that its log advises.
func (o operating) refusesToStart(want string) string {
	o.t.Helper()
	o.Spawn()
	err := o.Wait()
	_, command, found := strings.Cut(o.LogTail(), "`forebay "+want)
	if err == nil || !found {
		o.t.Fatalf("the start ends with %v, want the advice forebay %s:\n%s", err, want, o.LogTail())
	}
	command, _, _ = strings.Cut(want+command, "`")
	return command
}

func (o operating) isOver(alert string) {
	o.t.Helper()
	appliancetest.EventuallySlow(o.t, time.Minute, alert+" is over", func() bool { return !strings.Contains(o.does("status"), alert) })
}

// TestAdviceInACluster: machines are replaced, come back with an old disk, and go for good. Whoever does what the nodes say ends
// with a cluster that has all accounts and all messages, also if it was the last node that had them.
func TestAdviceInACluster(t *testing.T) {
	t.Parallel()
	var nodes [4]operating
	var ports [4]string
	var peers []string
	for n := 1; n <= 3; n++ {
		ports[n] = freeport.Address(t)
		peers = append(peers, fmt.Sprintf("%d: %q", n, ports[n]))
	}
	for n := 1; n <= 3; n++ {
		nodes[n] = operating{t, appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n),
			"FOREBAY_CLUSTER_LISTEN="+ports[n], "FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")}
		nodes[n].Spawn()
	}
	first, second, third := nodes[1], nodes[2], nodes[3]
	whole := func(nodes ...operating) {
		t.Helper()
		for _, o := range nodes {
			o.WaitUntilReady(time.Minute)
			o.sees("account list", "kept")
			o.does("verify")
		}
	}
	for _, o := range nodes[1:] {
		o.WaitUntilReady(time.Minute)
	}
	first.does("account create kept --plan test")
	first.APIKey = strings.TrimSpace(first.does("key create kept"))
	first.sends("before-", 30)

	// Two of three machines are replaced at once. The last one must not begin anew.
	for _, o := range []operating{second, third} {
		o.Kill()
	}
	old := second.DataDir + ".old"
	out, err := exec.Command("cp", "-a", "--sparse=always", second.DataDir, old).CombinedOutput()
	must(t, "keep an old disk "+string(out), err)
	for _, o := range []operating{second, third} {
		must(t, "lose the disk", os.RemoveAll(o.DataDir))
		o.Spawn()
	}
	recover := second.advises("cluster status", "cluster recover")
	first.does("drain --wait")
	first.fails("restore --component raft --empty", "refused, as accounts would be lost")
	first.Start() // as the last one that has the accounts, it goes on without a leader
	if again := first.advises("status", "cluster recover"); again != recover {
		t.Errorf("node 2 advises %s, and node 1 %s", recover, again)
	}
	first.fails("cluster remove 2", "`forebay "+recover+"`")
	first.does("drain --wait")
	first.follows(first.advises("restore --component raft --empty", recover))
	first.Start()
	whole(first, second, third)

	// A machine comes back with the disk that was given up.
	second.Kill()
	must(t, "lose the disk", os.RemoveAll(second.DataDir))
	must(t, "put the old one back", os.Rename(old, second.DataDir))
	second.Spawn()
	anew := second.advises("cluster status", "restore --component raft --empty")
	second.Kill()
	second.fails("cluster recover", "the others go on without this node")
	second.follows(anew)
	second.Start()
	whole(second)

	// A part of its disk is gone.
	second.Kill()
	must(t, "lose the accounts", os.RemoveAll(filepath.Join(second.DataDir, "raft")))
	second.follows(second.refusesToStart("restore --component raft"))
	second.Start()
	whole(second)

	// A machine is gone for good, and then it is not: once with its disk, once without.
	third.Kill()
	first.follows(first.advises("status", "cluster remove 3"))
	first.isOver("raft_member_unreachable")
	third.Spawn()
	first.follows(third.advises("status", "cluster add 3"), "ADDRESS", ports[3])
	whole(third)
	third.Kill()
	first.follows(first.advises("cluster add 4 "+ports[3], "cluster remove 3"))
	must(t, "lose the disk", os.RemoveAll(third.DataDir))
	third.Spawn()
	first.follows(third.advises("cluster status", "cluster add 3"))
	whole(first, second, third)

	// The last node is to be alone from now on. That is refused while the others are there.
	first.does("drain --wait")
	first.SetEnv("FOREBAY_CLUSTER_LISTEN=", "FOREBAY_CLUSTER_PEERS={}")
	alone := first.refusesToStart("cluster recover")
	first.fails(alone, "it is not lost")
	second.Kill()
	third.Kill()
	first.follows(alone)
	first.Start()
	whole(first)
}

// TestAdviceOfRefusals: a command is refused and says which other one helps. After that, it works.
func TestAdviceOfRefusals(t *testing.T) {
	t.Parallel()
	p := operating{t, appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), "FOREBAY_BUFFER_REPLICAS=2")}
	backup := filepath.Join(t.TempDir(), "backup")
	p.does("account create taken --plan test")
	p.does("token create anna")
	token := p.follows(p.advises("account list --server "+p.OpsURL, "token create"), "NAME", "ben --role viewer")
	must(t, "write the token", os.WriteFile(backup+".token", []byte(token), 0o600))
	p.does("account list --server " + p.OpsURL + " --token-file " + backup + ".token")
	p.does("breaker open whatsapp")
	for _, test := range []struct {
		line, advice string
		fill         []string
		then         string // works afterwards; empty means line
	}{
		{"account create taken --plan test", "account set", []string{"ID", "taken --name Taken"}, "account show taken"},
		{"token create anna", "token revoke", []string{"NAME", "anna"}, ""},
		{"send --url " + p.URL + " text", "key create", []string{"ACCOUNT", "taken"}, "key list taken"},
		{"status", "breaker auto whatsapp", nil, ""},
		{"config check", "backup --force", []string{"FILE", backup}, ""},
		{"cluster recover", "drain --wait", nil, ""},
	} {
		p.follows(p.advises(test.line, test.advice), test.fill...)
		if test.then == "" {
			test.then = test.line
		}
		p.does(test.then)
	}

	// A plan that is in use was taken out of the configuration.
	p.SetEnv("FOREBAY_RATE_LIMITING_PLANS={other: {requests_per_minute: 100, burst: 10, concurrent: 10}}")
	p.Start()
	for range 2 { // accounts have it, and one is named at a time
		p.follows(p.advises("config reload", "account set"), "…", "other")
	}
	p.does("config reload")
	p.isOver("config_drift")
	p.does("verify")

	// A restored store sends nothing until it is told to.
	p.does("drain --wait")
	p.does("restore " + backup)
	p.Start()
	p.follows(p.advises("status", "message release"))
	p.isOver("delivery_paused")
}
