//go:build system

package guarantees

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
)

// TestWallClockStepsDoNotAffectTimers makes the wall clock of a real process jump forward and
// backward, and kills the process between the jumps. Meanwhile, messages wait for their send_at
// time, for a retry or for their expiry. The jumps must not change how long any message waits. The
// accepted_at timestamps, however, must reflect the changed clock.
func TestWallClockStepsDoNotAffectTimers(t *testing.T) {
	t.Parallel()
	acceptance.ForEachStore(t, func(t *testing.T, w acceptance.StoreFixture) {
		const (
			delay = 8 * time.Second // time until the scheduled messages are due
			ttl   = 6 * time.Second // TTL of the messages that cannot be delivered
			// slack is the extra time that the test waits before giving up. The slack is shorter
			// than any of the test's clock jumps.
			slack = 40 * time.Second
		)
		webhooks := appliancetest.NewWebhookReceiver(t)
		webhooks.FailNext("/later", 4)
		webhooks.FailNext("/never", 1<<30)
		p := appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"),
			w.ProcessEnv("FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[127.0.0.0/8]",
				"FOREBAY_CHANNELS_WEBHOOK_ALLOW_HTTP=true", "FOREBAY_CIRCUIT_BREAKER_FAILURE_THRESHOLD=1000",
				"FOREBAY_DELIVERY_BASE_DELAY=500ms", "FOREBAY_DELIVERY_MAX_DELAY=500ms")...)
		clock := p.UseAdjustableWallClock()
		p.StartWithAccount()
		n := p.AsNode()
		type message struct {
			id, want    string
			step        int
			at          time.Time
			minDuration time.Duration // minimum time until the final status
		}
		var pendingMessages []message
		submit := func(step int, want string, minDuration time.Duration, fields map[string]any) {
			at, clockTime := time.Now(), clock.Now()
			fields["channel"], fields["body"] = "webhook", "x"
			if minDuration == delay {
				// The delay must start after at, also once Forebay has truncated it to milliseconds.
				fields["send_at"] = clockTime.Add(delay + time.Millisecond)
			}
			m := message{n.MustSubmit(fields), want, step, at, minDuration}
			if at := n.GetMessage(m.id).AcceptedAt; at.Before(clockTime.Add(-time.Second)) ||
				at.After(clock.Now().Add(time.Second)) {
				t.Errorf("after %d steps: accepted_at is %v, but the clock shows %v", step, at, clock.Now())
			}
			pendingMessages = append(pendingMessages, m)
		}
		for i, delta := range []time.Duration{
			time.Minute, -time.Minute, 24 * time.Hour, -48 * time.Hour, 24 * time.Hour,
		} {
			submit(i, "delivered", delay, map[string]any{"to": webhooks.URL + "/scheduled", "ttl_seconds": 3600})
			submit(i, "delivered", 0, map[string]any{"to": webhooks.URL + "/later", "ttl_seconds": 3600})
			submit(i, "expired", ttl,
				map[string]any{"to": webhooks.URL + "/never", "ttl_seconds": int(ttl / time.Second)})
			clock.Shift(delta)
			if i == 2 {
				// Give the WAL time to record the clock jump before the process is killed. The WAL
				// checks the clock every second. The test has to sleep, because it cannot observe
				// that check.
				time.Sleep(4 * time.Second)
				p.Kill()
				p.Start()
			}
		}
		appliancetest.Eventually(t, delay+slack, "all messages have a final status", func() bool {
			pendingMessages = slices.DeleteFunc(pendingMessages, func(m message) bool {
				v, elapsed := n.GetMessage(m.id), time.Since(m.at)
				if v.Final && (v.Status != m.want || elapsed < m.minDuration) {
					t.Errorf("step %d: a message is %s after %v, want %s after %v",
						m.step, v.Status, elapsed, m.want, m.minDuration)
				}
				return v.Final
			})
			return len(pendingMessages) == 0
		})
	})
}

// TestWrongClockRaisesSkewAlerts gives one node a wrong clock. The other nodes raise a clock skew
// alert about that node. The node with the wrong clock raises a clock skew alert about the other
// nodes and the database.
func TestWrongClockRaisesSkewAlerts(t *testing.T) {
	t.Parallel()
	pg := acceptance.StoreFixture{PG: pgtest.StartPostgres(t)}
	addresses := [...]any{freeport.Address(t), freeport.Address(t), freeport.Address(t)}
	var nodes [len(addresses)]*appliancetest.Process
	for i := range nodes {
		nodes[i] = appliancetest.NewProcess(t, filepath.Join(t.TempDir(), "data"),
			pg.ProcessEnv(fmt.Sprint("FOREBAY_NODE=", i+1),
				fmt.Sprint("FOREBAY_CLUSTER_LISTEN=", addresses[i]),
				fmt.Sprintf("FOREBAY_CLUSTER_PEERS={1: %q, 2: %q, 3: %q}", addresses[:]...))...)
	}
	nodes[1].UseAdjustableWallClock().Shift(-90 * time.Second)
	for _, p := range nodes {
		p.Spawn()
	}
	for _, p := range nodes {
		p.WaitUntilReady(time.Minute)
	}
	want := [len(nodes)][]string{{"node 2"}, {"database", "node 1", "node 3"}, {"node 2"}}
	for i, p := range nodes {
		var got []string
		appliancetest.Eventually(t, time.Minute, fmt.Sprintf("node %d alerts about clock skew with %v", i+1, want[i]),
			func() bool {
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
