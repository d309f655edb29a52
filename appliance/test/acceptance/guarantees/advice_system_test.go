//go:build system

package guarantees

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
)

// The tests in this file run the commands that Forebay suggests in its errors and alerts, exactly
// as they are printed. TestPolicyAdvisedCommandsAreSafe requires such a test for every suggested
// command that changes something.

// waitForSuggestedCommand runs the command in line repeatedly, until the output suggests a command
// that starts with the string want. It returns the suggested command without the leading "forebay".
func (o operatorCLI) waitForSuggestedCommand(line, want string) (command string) {
	o.t.Helper()
	var out []byte
	defer func() {
		if command == "" {
			o.t.Logf("forebay %s printed:\n%s\n%s", line, out, o.LogTail())
		}
	}()
	appliancetest.EventuallyWithSlowPolling(o.t, time.Minute, "forebay "+line+" advises forebay "+want, func() bool {
		out, _ = o.Command(strings.Fields(line)...).CombinedOutput()
		_, command, _ = strings.Cut(string(out), "`forebay "+want)
		command, _, _ = strings.Cut(want+command, "`")
		return strings.Contains(string(out), "`forebay "+command+"`")
	})
	return command
}

// runSuggestedCommand runs a command that Forebay has suggested, and returns the command's output.
// The remaining arguments come in pairs: a placeholder in the command, and the value to substitute
// for it.
func (o operatorCLI) runSuggestedCommand(command string, placeholders ...string) string {
	o.t.Helper()
	command = strings.NewReplacer(placeholders...).Replace(command)
	// The test has no terminal on which to confirm a command.
	if strings.Contains(o.mustRun(command+" --help"), "--yes ") {
		command += " --yes"
	}
	return strings.TrimSpace(o.mustRun(command))
}

// suggestedFixAfterFailedStart starts the node and expects the start to fail. It returns the
// command that the node's log suggests. The test fails unless the command has the prefix given in
// want.
func (o operatorCLI) suggestedFixAfterFailedStart(want string) string {
	o.t.Helper()
	o.Spawn()
	err := o.Wait()
	_, command, found := strings.Cut(o.LogTail(), "`forebay "+want)
	if err == nil || !found {
		o.t.Fatalf("start: got %v, want a failure that suggests forebay %s:\n%s", err, want, o.LogTail())
	}
	command, _, _ = strings.Cut(want+command, "`")
	return command
}

func (o operatorCLI) waitForAlertResolved(alert string) {
	o.t.Helper()
	appliancetest.EventuallyWithSlowPolling(o.t, time.Minute, alert+" is resolved", func() bool {
		return !strings.Contains(o.mustRun("status"), alert)
	})
}

// TestSuggestedCommandsRecoverCluster replaces machines, brings one machine back with an old disk,
// and removes other machines permanently. After each step, the test runs the commands that the
// nodes suggest. The cluster must end up with every account and every message, including those that
// had survived on only one node.
func TestSuggestedCommandsRecoverCluster(t *testing.T) {
	t.Parallel()
	database := startSharedDatabase(t)
	var nodes [4]operatorCLI
	var addresses [4]string
	var peers []string
	for n := 1; n <= 3; n++ {
		addresses[n] = freeport.Address(t)
		peers = append(peers, fmt.Sprintf("%d: %q", n, addresses[n]))
	}
	for n := 1; n <= 3; n++ {
		nodes[n] = operatorCLI{t,
			appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), fmt.Sprint("FOREBAY_NODE=", n),
				"FOREBAY_CLUSTER_LISTEN="+addresses[n], "FOREBAY_CLUSTER_PEERS={"+strings.Join(peers, ", ")+"}")}
		nodes[n].SetEnv(database...)
		nodes[n].Spawn()
	}
	firstNode, secondNode, thirdNode := nodes[1], nodes[2], nodes[3]
	wantHealthy := func(nodes ...operatorCLI) {
		t.Helper()
		for _, o := range nodes {
			o.WaitUntilReady(time.Minute)
			o.waitForOutput("account list", "kept")
			o.WaitForStore()
			o.mustRun("verify")
		}
	}
	for _, o := range nodes[1:] {
		o.WaitUntilReady(time.Minute)
	}
	firstNode.mustRun("account create kept --plan test")
	firstNode.APIKey = strings.TrimSpace(firstNode.mustRun("key create kept"))
	firstNode.submitMessages("before-", 30)

	// Replace two of the three machines at the same time. The node on the third machine must not
	// discard its Raft state.
	for _, o := range []operatorCLI{secondNode, thirdNode} {
		o.Kill()
	}
	oldDataDir := secondNode.DataDir + ".old"
	out, err := exec.Command("cp", "-a", "--sparse=always", secondNode.DataDir, oldDataDir).CombinedOutput()
	must(t, "copy the data directory "+string(out), err)
	for _, o := range []operatorCLI{secondNode, thirdNode} {
		must(t, "erase the disk", os.RemoveAll(o.DataDir))
		o.Spawn()
	}
	recoverCommand := secondNode.waitForSuggestedCommand("cluster status", "cluster recover")
	firstNode.mustRun("drain --wait")
	firstNode.mustFail("restore --component raft --empty", "accounts would be lost")
	firstNode.Start() // Node 1 has the only copy of the accounts. After this start, its cluster has no leader.
	if firstNodeAdvice := firstNode.waitForSuggestedCommand("status",
		"cluster recover"); firstNodeAdvice != recoverCommand {
		t.Errorf("node 2 suggests %s, but node 1 suggests %s", recoverCommand, firstNodeAdvice)
	}
	firstNode.mustFail("cluster remove 2 --yes", "`forebay "+recoverCommand+"`")
	firstNode.mustRun("drain --wait")
	firstNode.runSuggestedCommand(firstNode.waitForSuggestedCommand("restore --component raft --empty", recoverCommand))
	firstNode.Start()
	wantHealthy(firstNode, secondNode, thirdNode)

	// Simulate a machine that comes back with the disk that it had before the cluster was
	// recovered.
	secondNode.Kill()
	must(t, "erase the disk", os.RemoveAll(secondNode.DataDir))
	must(t, "restore the old disk", os.Rename(oldDataDir, secondNode.DataDir))
	secondNode.Spawn()
	resetCommand := secondNode.waitForSuggestedCommand("cluster status", "restore --component raft --empty")
	secondNode.Kill()
	secondNode.mustFail("cluster recover", "the other nodes are running without this node")
	secondNode.runSuggestedCommand(resetCommand)
	secondNode.Start()
	wantHealthy(secondNode)

	// The second node loses its Raft directory.
	secondNode.Kill()
	must(t, "delete the Raft directory", os.RemoveAll(filepath.Join(secondNode.DataDir, "raft")))
	secondNode.runSuggestedCommand(secondNode.suggestedFixAfterFailedStart("restore --component raft"))
	secondNode.Start()
	wantHealthy(secondNode)

	// A node is removed from the cluster and then comes back twice: first with its old data, and
	// then with an empty disk.
	thirdNode.Kill()
	firstNode.runSuggestedCommand(firstNode.waitForSuggestedCommand("status", "cluster remove 3"))
	firstNode.waitForAlertResolved("cluster_degraded")
	thirdNode.Spawn()
	firstNode.runSuggestedCommand(thirdNode.waitForSuggestedCommand("status", "cluster add 3"), "ADDRESS", addresses[3])
	wantHealthy(thirdNode)
	thirdNode.Kill()
	firstNode.runSuggestedCommand(firstNode.waitForSuggestedCommand("cluster add 4 "+addresses[3], "cluster remove 3"))
	must(t, "erase the disk", os.RemoveAll(thirdNode.DataDir))
	thirdNode.Spawn()
	firstNode.runSuggestedCommand(thirdNode.waitForSuggestedCommand("cluster status", "cluster add 3"))
	wantHealthy(firstNode, secondNode, thirdNode)

	// Reconfigure the first node to run without a cluster. It then fails to start and suggests
	// `cluster recover`. That command must fail while the other nodes are running.
	firstNode.mustRun("drain --wait")
	firstNode.SetEnv("FOREBAY_CLUSTER_LISTEN=", "FOREBAY_CLUSTER_PEERS={}")
	standaloneCommand := firstNode.suggestedFixAfterFailedStart("cluster recover")
	firstNode.mustFail(standaloneCommand, "the cluster is not lost")
	secondNode.Kill()
	thirdNode.Kill()
	firstNode.runSuggestedCommand(standaloneCommand)
	firstNode.Start()
	wantHealthy(firstNode)
}

// TestSuggestedCommandMakesRejectedCommandSucceed runs CLI commands whose error or warning suggests
// running another command. The test runs the suggested command, and checks that the original
// command then works.
func TestSuggestedCommandMakesRejectedCommandSucceed(t *testing.T) {
	t.Parallel()
	p := operatorCLI{t, appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"))}
	backupPath := filepath.Join(t.TempDir(), "backup")
	p.mustRun("account create taken --plan test")
	p.mustRun("token create anna")
	token := p.runSuggestedCommand(p.waitForSuggestedCommand("account list --server "+p.OpsURL, "token create"), "NAME",
		"ben --role viewer")
	must(t, "write the token", os.WriteFile(backupPath+".token", []byte(token), 0o600))
	p.mustRun("account list --server " + p.OpsURL + " --token-file " + backupPath + ".token")
	p.mustRun("backup --force " + backupPath)
	p.mustRun("breaker open whatsapp")
	for _, test := range []struct {
		line, advice string
		placeholders []string
		// followUpCommand is a command that must succeed after the suggested command has run. If
		// followUpCommand is empty, the originally rejected command must succeed.
		followUpCommand string
	}{
		{"account create taken --plan test", "account set", []string{"ID", "taken --name Taken"}, "account show taken"},
		{"token create anna", "token revoke", []string{"NAME", "anna"}, ""},
		{"send --url " + p.URL + " text", "key create", []string{"ACCOUNT", "taken"}, "key list taken"},
		{"status", "breaker auto whatsapp", nil, ""},
		{"cluster recover", "drain --wait", nil, ""},
	} {
		p.runSuggestedCommand(p.waitForSuggestedCommand(test.line, test.advice), test.placeholders...)
		if test.followUpCommand == "" {
			test.followUpCommand = test.line
		}
		p.mustRun(test.followUpCommand)
	}

	// Remove a plan from the configuration while accounts still use it.
	p.SetEnv("FOREBAY_RATE_LIMITING_PLANS={other: {requests_per_minute: 100, burst: 10, concurrent: 10}}")
	p.Start()
	for range 2 { // Two accounts use the removed plan, and each suggested command fixes only one account.
		p.runSuggestedCommand(p.waitForSuggestedCommand("config reload", "account set"), "…", "other")
	}
	p.mustRun("config reload")
	p.waitForAlertResolved("config_drift")
	p.mustRun("verify")

	// After a store is restored from a backup, delivery stays paused until an operator runs
	// `forebay message release`.
	p.mustRun("drain --wait")
	p.mustRun("restore " + backupPath)
	p.Start()
	p.runSuggestedCommand(p.waitForSuggestedCommand("status", "message release"))
	p.waitForAlertResolved("delivery_paused")
}
