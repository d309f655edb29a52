//go:build system

package acceptance

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/freeport"
)

// TestTheWallClockIsSet sets the wall clock of a real process to and fro, with a kill in
// between, while messages wait for their time, for a retry and for their end. Each lives
// and waits as long as it would have, and accepted_at is what the clock says.
func TestTheWallClockIsSet(t *testing.T) {
	t.Parallel()
	worlds(t, func(t *testing.T, w world) {
		const (
			delay = 8 * time.Second  // of what is scheduled
			life  = 6 * time.Second  // of what can't be delivered
			slack = 40 * time.Second // a guard against hangs; less than a step of the clock
		)
		hooks := appliancetest.NewWebhookReceiver(t)
		hooks.FailNext("/later", 4)
		hooks.FailNext("/never", 1<<30)
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), w.settings("FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
			"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=1000",
			"FOREBAY_DELIVERY_BASE_DELAY=500ms", "FOREBAY_DELIVERY_MAX_DELAY=500ms")...)
		clock := p.UseOwnClock()
		p.StartWithAccount()
		n := p.AsNode()
		type message struct {
			id, want string
			step     int
			at       time.Time
			least    time.Duration // until its end
		}
		var open []message
		submit := func(step int, want string, least time.Duration, fields map[string]any) {
			at, clocked := time.Now(), clock.Now()
			fields["channel"], fields["body"] = "webhook", "x"
			m := message{n.MustSubmit(fields), want, step, at, least}
			if at := n.GetMessage(m.id).AcceptedAt; at.Before(clocked.Add(-time.Second)) || at.After(clock.Now().Add(time.Second)) {
				t.Errorf("after %d steps: accepted_at is %v, and the clock says %v", step, at, clock.Now())
			}
			open = append(open, m)
		}
		for i, by := range []time.Duration{time.Minute, -time.Minute, 24 * time.Hour, -48 * time.Hour, 24 * time.Hour} {
			submit(i, "delivered", delay, map[string]any{"to": hooks.URL + "/scheduled", "send_at": clock.Now().Add(delay), "ttl_seconds": 3600})
			submit(i, "delivered", 0, map[string]any{"to": hooks.URL + "/later", "ttl_seconds": 3600})
			submit(i, "expired", life, map[string]any{"to": hooks.URL + "/never", "ttl_seconds": int(life / time.Second)})
			clock.Shift(by)
			if i == 2 {
				time.Sleep(4 * time.Second) // the WAL checks the clock every second, and nothing shows when it has recorded a step
				p.Kill()
				p.Start()
			}
		}
		appliancetest.Eventually(t, delay+slack, "all have ended", func() bool {
			open = slices.DeleteFunc(open, func(m message) bool {
				v, took := n.GetMessage(m.id), time.Since(m.at)
				if v.Final && (v.Status != m.want || took < m.least) {
					t.Errorf("step %d: a message is %s after %v, want %s after %v", m.step, v.Status, took, m.want, m.least)
				}
				return v.Final
			})
			return len(open) == 0
		})
	})
}

// TestClocksThatDiffer: a node whose clock is wrong is told from both sides, and beside
// the database's.
func TestClocksThatDiffer(t *testing.T) {
	t.Parallel()
	pg := world{sinktest.StartPostgres(t)}
	addresses := [...]any{freeport.Address(t), freeport.Address(t), freeport.Address(t)}
	var nodes [len(addresses)]*appliancetest.Process
	for i := range nodes {
		nodes[i] = appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"), pg.settings(fmt.Sprint("FOREBAY_NODE=", i+1),
			fmt.Sprint("FOREBAY_CLUSTER_LISTEN=", addresses[i]), fmt.Sprintf("FOREBAY_CLUSTER_PEERS={1: %q, 2: %q, 3: %q}", addresses[:]...))...)
	}
	nodes[1].UseOwnClock().Shift(-90 * time.Second)
	for _, p := range nodes {
		p.Spawn()
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	want := [len(nodes)][]string{{"node 2"}, {"database", "node 1", "node 3"}, {"node 2"}}
	for i, p := range nodes {
		var got []string
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d warns of the clock of %v", i+1, want[i]), func() bool {
			s, _ := p.Admin().Status(t.Context())
			got = got[:0]
			for _, a := range s.Alerts {
				if a.Name == "clock_skew" {
					got = append(got, a.Subject)
				}
			}
			slices.Sort(got)
			return slices.Equal(got, want[i])
		})
	}
}
