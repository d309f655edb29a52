package monitor

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/wal/message"
)

// alertCluster steps three monitors, each of which sees what its peers reported a tick earlier.
type alertCluster struct {
	t       *testing.T
	nodes   [3]*alertNode
	seconds int
	sent    []string // such as "60 s: node 1 firing critical"
}

type alertNode struct {
	fakeNode
	monitor      *Monitor
	isCutOff     bool // from its peers
	receiverDown bool
}

func newAlertCluster(t *testing.T) *alertCluster {
	c := &alertCluster{t: t}
	for i := range c.nodes {
		c.restart(i + 1)
	}
	return c
}

func (c *alertCluster) restart(node int) {
	n := &alertNode{}
	n.monitor = n.newMonitorWithWebhook(c.t, "http://receiver.test")
	n.monitor.cfg.Settings = withSilenced(n.monitor, "cluster_degraded")
	n.status.Node = uint16(node)
	c.nodes[node-1] = n
}

func withSilenced(m *Monitor, names ...string) fixedAlerts {
	settings := m.settings()
	settings.Silenced = names
	return fixedAlerts(settings)
}

// setSeverity makes messages wait on the given nodes, or ends that if severity is "".
func (c *alertCluster) setSeverity(severity string, nodes ...int) {
	for _, node := range nodes {
		store := &c.nodes[node-1].status.Store
		store.Up, store.Importing = severity == "", severity == SeverityWarning
	}
}

func (c *alertCluster) run(seconds int) {
	for range seconds {
		var members []roster.Member
		for _, n := range c.nodes {
			members = append(members, roster.Member{Node: n.status.Node, Reachable: !n.isCutOff,
				Summary: &roster.NodeSummary{Incidents: n.monitor.window.Incidents}})
		}
		for _, n := range c.nodes {
			n.status.Raft.Members = members
			if n.isCutOff {
				n.status.Raft.Members = nil
			}
			n.monitor.runTick(testNow.Add(time.Duration(c.seconds)*time.Second), 1)
			for !n.receiverDown {
				sent, ok := n.monitor.webhookNotifier.dequeue()
				if !ok {
					break
				}
				c.sent = append(c.sent, fmt.Sprintf("%d s: node %d %s %s", c.seconds, sent.Node,
					strings.TrimPrefix(sent.Type, "alert."), sent.Alert.Severity))
			}
		}
		c.seconds++
	}
}

// flap gives all nodes a critical problem five times.
func (c *alertCluster) flap(presentSeconds, absentSeconds int) {
	for range 5 {
		c.setSeverity(SeverityCritical, 1, 2, 3)
		c.run(presentSeconds)
		c.setSeverity("", 1, 2, 3)
		c.run(absentSeconds)
	}
}

func TestWhichNodeNotifiesAndWhen(t *testing.T) {
	const critical, warning = SeverityCritical, SeverityWarning
	for name, test := range map[string]struct {
		play func(*alertCluster)
		want []string
	}{
		"a problem of less than a minute": {func(c *alertCluster) {
			c.setSeverity(critical, 1, 2, 3)
			c.run(60)
		}, nil},
		"a lasting problem of all nodes": {func(c *alertCluster) {
			c.setSeverity(critical, 1, 2, 3)
			c.run(600)
		}, []string{"60 s: node 1 firing critical", "661 s: node 1 resolved critical"}},
		"a problem of the last node alone": {func(c *alertCluster) {
			c.setSeverity(critical, 3)
			c.run(100)
		}, []string{"60 s: node 3 firing critical", "160 s: node 3 resolved critical"}},
		"a problem that the first node notices late": {func(c *alertCluster) {
			c.setSeverity(critical, 2, 3)
			c.run(40)
			c.setSeverity(critical, 1)
			c.run(160)
		}, []string{"75 s: node 2 firing critical", "261 s: node 2 resolved critical"}},
		"a problem that is present most of the time": {func(c *alertCluster) {
			c.flap(50, 15)
		}, []string{"77 s: node 1 firing critical", "371 s: node 1 resolved critical"}},
		"a problem that is absent most of the time": {func(c *alertCluster) { c.flap(15, 50) }, nil},
		"an outage of 40 seconds in every 90": {func(c *alertCluster) { c.flap(40, 50) },
			[]string{"116 s: node 1 firing critical", "501 s: node 1 resolved critical"}},
		"an outage of 40 seconds in every 240": {func(c *alertCluster) {
			c.flap(40, 200)
			c.run(100)
		}, []string{"505 s: node 1 firing critical", "1401 s: node 1 resolved critical"}},
		"a hiccup before an outage, which does not delay the resolution": {func(c *alertCluster) {
			c.setSeverity(critical, 1)
			c.run(15)
			c.setSeverity("", 1)
			c.run(85)
			c.setSeverity(critical, 1)
			c.run(100)
		}, []string{"155 s: node 1 firing critical", "260 s: node 1 resolved critical"}},
		"a failover every ten minutes": {func(c *alertCluster) { c.flap(55, 545) }, nil},
		"a warning that is critical for a moment, and later for good": {func(c *alertCluster) {
			for _, severity := range []string{warning, critical, warning} {
				c.setSeverity(severity, 1, 2, 3)
				c.run(50)
			}
			c.setSeverity(critical, 1, 2, 3)
			c.run(100)
		}, []string{"100 s: node 1 firing warning", "166 s: node 1 firing critical",
			"311 s: node 1 resolved critical"}},
		"a second outage during the warning that follows the first": {func(c *alertCluster) {
			for _, severity := range []string{critical, warning, critical} {
				c.setSeverity(severity, 1, 2, 3)
				c.run(100)
			}
		}, []string{"60 s: node 1 firing critical", "212 s: node 1 firing critical",
			"361 s: node 1 resolved critical"}},
		"the first node cannot reach the receiver": {func(c *alertCluster) {
			c.nodes[0].receiverDown = true
			c.setSeverity(critical, 1, 2, 3)
			c.run(100)
		}, []string{"75 s: node 2 firing critical", "161 s: node 2 resolved critical"}},
		"the first node has no receiver": {func(c *alertCluster) {
			c.nodes[0].monitor.cfg.Settings = fixedAlerts(testThresholds)
			c.setSeverity(critical, 1, 2, 3)
			c.run(100)
		}, []string{"75 s: node 2 firing critical", "161 s: node 2 resolved critical"}},
		"a partition": {func(c *alertCluster) {
			c.nodes[0].isCutOff = true
			c.setSeverity(critical, 1, 2, 3)
			c.run(100)
		}, []string{"60 s: node 1 firing critical", "60 s: node 2 firing critical",
			"160 s: node 1 resolved critical", "161 s: node 2 resolved critical"}},
		"the sender is unreachable for a moment": {func(c *alertCluster) {
			c.setSeverity(critical, 1, 2, 3)
			c.run(100)
			c.nodes[0].isCutOff = true
			c.run(10)
			c.nodes[0].isCutOff = false
			c.run(90)
		}, []string{"60 s: node 1 firing critical", "261 s: node 1 resolved critical"}},
		"the sender restarts, so another node must resolve the alert": {func(c *alertCluster) {
			c.setSeverity(critical, 1, 2, 3)
			c.run(100)
			c.restart(1)
			c.run(100)
		}, []string{"60 s: node 1 firing critical", "114 s: node 2 firing critical",
			"261 s: node 2 resolved critical"}},
		"the sender restarts just as the problem ends": {func(c *alertCluster) {
			c.setSeverity(critical, 1, 2)
			c.run(100)
			c.restart(1)
		}, []string{"60 s: node 1 firing critical", "160 s: node 2 resolved critical"}},
		"the problem outlasts that of the sender": {func(c *alertCluster) {
			c.setSeverity(critical, 1, 3)
			c.run(100)
			c.setSeverity("", 1)
			c.run(100)
		}, []string{"60 s: node 1 firing critical", "175 s: node 3 firing critical",
			"260 s: node 3 resolved critical"}},
	} {
		c := newAlertCluster(t)
		test.play(c)
		c.setSeverity("", 1, 2, 3)
		c.run(120)
		if !slices.Equal(c.sent, test.want) {
			t.Errorf("%s:\ngot  %q\nwant %q", name, c.sent, test.want)
		}
	}
}

// Whatever has happened before, the receiver has an open critical incident within two minutes of a
// critical problem, and none after the recovery.
func TestReceiverEndsUpWithTheTruth(t *testing.T) {
	testenv.SkipIfShort(t)
	testenv.CheckProperty(t, func(rt *rapid.T) {
		c := newAlertCluster(t)
		severities := rapid.SampledFrom([]string{"", SeverityWarning, SeverityCritical})
		for range rapid.IntRange(0, 5).Draw(rt, "steps") {
			c.setSeverity(severities.Draw(rt, "severity"), rapid.IntRange(1, 3).Draw(rt, "node"))
			c.run(rapid.IntRange(1, 100).Draw(rt, "seconds"))
		}
		last := func(event string) (index int) {
			for i, sent := range c.sent {
				if strings.Contains(sent, event) {
					index = i + 1
				}
			}
			return index
		}
		c.setSeverity(SeverityCritical, rapid.IntRange(1, 3).Draw(rt, "failing node"))
		c.run(120)
		if last("firing critical") <= last("resolved") {
			rt.Fatalf("two minutes into a critical problem, got %q", c.sent)
		}
		c.setSeverity("", 1, 2, 3)
		c.run(70 + 480) // a problem that has returned is expected back for up to nine minutes
		if last("resolved") <= last("firing") {
			rt.Fatalf("after the recovery, got %q", c.sent)
		}
	})
}

// The watchdog needs a minute to be sure of a stuck message, and that minute counts.
func TestTimeBeforeDetectionCountsButNotTimeBeforeStart(t *testing.T) {
	for uptime, want := range map[int]string{
		0: "60 s: node 1 firing critical", 300: "300 s: node 1 firing critical"} {
		c := newAlertCluster(t)
		c.run(uptime)
		c.nodes[0].status.StuckMessages = []sink.StuckMessage{{Kind: sink.StuckKindNotSent,
			ID: message.ID{1}, Since: testNow.Add(time.Duration(uptime-60) * time.Second)}}
		c.run(100)
		if !slices.Equal(c.sent, []string{want}) {
			t.Errorf("stuck after %d s: got %q, want %q", uptime, c.sent, want)
		}
	}
}

func TestPeerInCrashLoopIsReported(t *testing.T) {
	for secondsBetweenRestarts, want := range map[int]bool{50: true, 300: false} {
		var node fakeNode
		m := node.newMonitorWithWebhook(t, "http://receiver.test")
		for tick := range 1800 {
			node.status.Raft.Members = []roster.Member{{Node: 1}, {Node: 2, Reachable: true,
				Summary: &roster.NodeSummary{UptimeSeconds: float64(tick % secondsBetweenRestarts)}}}
			m.runTick(testNow.Add(time.Duration(tick)*time.Second), 1)
		}
		n, got := m.webhookNotifier.dequeue()
		if got != want || got && !strings.Contains(n.Alert.Summary, "has restarted 6 times") {
			t.Errorf("with a restart every %d s, got %+v", secondsBetweenRestarts, n)
		}
	}
}
