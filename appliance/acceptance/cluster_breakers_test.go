package acceptance

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// moody is a service that fails the calls of some nodes: a message's id says which node it
// is from. It takes webhooks, and messages as WhatsApp does.
type moody struct {
	*httptest.Server
	mu    sync.Mutex // guards what follows
	ill   map[uint16]bool
	calls int
	taken map[string]int // by message
}

func newMoody(t *testing.T) *moody { return newMoodyAt(t, nil) }

// newMoodyAt is one that listens there; nil means on a loopback port.
func newMoodyAt(t *testing.T, l net.Listener) *moody {
	m := &moody{ill: map[uint16]bool{}, taken: map[string]int{}}
	m.Server = sim.NewUnstartedServer(t, m)
	if l != nil {
		m.Listener.Close()
		m.Listener = l
	}
	m.Start()
	return m
}

func (m *moody) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var sent struct {
		ID string `json:"biz_opaque_callback_data"`
	}
	if sent.ID = r.Header.Get("webhook-id"); sent.ID == "" {
		_ = json.UnmarshalRead(r.Body, &sent)
	}
	text, _, _ := strings.Cut(sent.ID, ".") // before the proof
	id, err := message.ParseID(text)
	if err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.calls++
	if m.ill[id.Node()] {
		w.WriteHeader(http.StatusServiceUnavailable)
	} else {
		m.taken[id.String()]++
		_, _ = io.WriteString(w, `{"messages":[{"id":"wamid.`+id.String()+`"}]}`)
	}
}

// fails has the calls of these nodes fail, and of no others.
func (m *moody) fails(nodes ...uint16) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.ill = map[uint16]bool{}
	for _, n := range nodes {
		m.ill[n] = true
	}
}

func (m *moody) seen() (calls int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.calls
}

// TestClusterBreaker is one service for three nodes over a real group: it fails one node alone,
// then all, and comes back; a node that starts meanwhile finds the breaker as it is.
func TestClusterBreaker(t *testing.T) {
	simulate(t, func(t *testing.T) {
		m := newMoody(t)
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte("token"), 0o600))
		c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile, w.MessagesPerSecond = true, m.URL, sinktest.WhatsAppNumber, token, 10_000
			c.CircuitBreaker = breaker.Settings{FailureThreshold: 3, Timeout: 5 * time.Second, RecoveryTime: 2 * time.Second}
			// However often a message was the probe, its next attempt is due soon.
			c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 5*time.Second
		})
		sent := map[string]uint16{}
		send := func(nodes ...uint16) {
			for _, n := range nodes {
				sent[c.Nodes[n].MustSubmit(text(number(len(sent))))] = n
			}
		}
		states := func() (all string) {
			for n := uint16(1); n <= 3; n++ {
				if c.Nodes[n] != nil {
					b := breakerIn(t, c.Nodes[n], "whatsapp")
					all += fmt.Sprintf("%d:%s%v ", n, b.State, b.OpenOnNodes)
				}
			}
			return all
		}
		await := func(what string, holds func() bool) {
			t.Helper()
			deadline := time.Now().Add(time.Minute)
			for !holds() {
				if time.Now().After(deadline) {
					t.Fatalf("not within a minute: %s; the breaker: %s", what, states())
				}
				time.Sleep(200 * time.Millisecond)
			}
		}
		alert := func(n uint16) string {
			s, err := c.Nodes[n].Admin.Status(t.Context())
			must(t, "ask for the status", err)
			for _, a := range s.Alerts {
				if a.Name == "breaker_open" && a.Subject == "whatsapp" {
					return a.Summary
				}
			}
			return ""
		}

		// One node fails, and the others succeed in the same time.
		m.fails(3)
		send(1, 2, 3)
		await("node 3's breaker is open for it alone, all know so, and the alert names it", func() bool {
			send(1, 2) // who succeeds must say so within the recovery time
			return strings.HasPrefix(states(), "1:closed[3] 2:closed[3] 3:") && !strings.Contains(states(), "3:closed") &&
				strings.Contains(alert(3), "from node 3") && alert(1) == "" && alert(2) == ""
		})
		if b := breakerIn(t, c.Nodes[3], "whatsapp"); !strings.Contains(b.Reason, "503") || !strings.Contains(alert(3), b.Reason) {
			t.Errorf("the reason is %q, and the alert says %q; want both to say 503", b.Reason, alert(3))
		}

		// All fail.
		m.fails(1, 2, 3)
		await("the breaker is open for all", func() bool {
			send(1, 2)
			return openForAll(states())
		})
		moved := c.Followers()[0]
		c.Stop(moved)
		c.Start(moved)
		if b := breakerIn(t, c.Nodes[moved], "whatsapp"); b.State == "closed" || b.Reason == "" {
			t.Errorf("node %d started anew has the breaker %+v, want it as the group has it", moved, b)
		}
		calls := m.seen()
		await("it is probed", func() bool { return m.seen() > calls })
		m.fails()
		await("it is closed for all", func() bool { return states() == "1:closed[] 2:closed[] 3:closed[] " })
		send(1, 2, 3)
		waiting := func() (list []string) {
			m.mu.Lock()
			defer m.mu.Unlock()
			for id, n := range sent {
				if m.taken[id] == 0 {
					list = append(list, fmt.Sprintf("%s of node %d", id, n))
				}
			}
			return list
		}
		closed := time.Now()
		await("what was sent before, meanwhile and now is delivered from all nodes", func() bool { return len(waiting()) == 0 })
		t.Logf("%d messages delivered %v after the breaker closed", len(sent), time.Since(closed).Round(time.Millisecond))
	})
}

// TestClusterBreakerOverARestart: what all nodes know to be down, they still know when all have started again. So the service
// is called once, and not by each message of each node.
func TestClusterBreakerOverARestart(t *testing.T) {
	simulate(t, func(t *testing.T) {
		m := newMoody(t)
		m.fails(1, 2, 3)
		token := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(token, []byte("token"), 0o600))
		c := appliancetest.StartCluster(t, 3, func(c *config.Config) {
			w := &c.Channels.WhatsApp
			w.Enabled, w.BaseURL, w.PhoneNumberID, w.AccessTokenFile, w.MessagesPerSecond = true, m.URL, sinktest.WhatsAppNumber, token, 10_000
		})
		var ids []string
		for i := range 60 {
			ids = append(ids, c.Nodes[uint16(1+i%3)].MustSubmit(text(number(i))))
		}
		open := func(when string) {
			t.Helper()
			for number, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("%s, node %d knows that WhatsApp is down", when, number), func() bool {
					b := breakerIn(t, n, "whatsapp")
					byTheGroup := b.State != "closed" && len(b.OpenOnNodes) == 0
					return byTheGroup && strings.Contains(b.Reason, "503")
				})
			}
		}
		open("after the first calls")
		for number := range uint16(3) {
			c.Stop(number + 1)
		}
		before := m.seen()
		c.Start(1, 2, 3)
		open("after all have started again")
		time.Sleep(5 * time.Second)
		if calls := m.seen() - before; calls > 3 {
			t.Errorf("WhatsApp was called %d times since, want once, or once by each node", calls)
		}
		m.fails()
		_, err := c.Nodes[1].Admin.ForceBreaker(t.Context(), "whatsapp", "auto")
		must(t, "have it tried at once", err)
		for i, id := range ids {
			c.Nodes[uint16(1+i%3)].WaitForStatus(id, "sent")
		}
	})
}

// openForAll: every node has it open, or half-open for a probe, and none alone.
func openForAll(states string) bool {
	for _, s := range strings.Fields(states) {
		if !strings.HasSuffix(s, ":open[]") && !strings.HasSuffix(s, ":half-open[]") {
			return false
		}
	}
	return true
}

// breakerIn is a breaker as a node lists it; one that it does not know is closed.
func breakerIn(t *testing.T, n *appliancetest.Node, name string) breaker.Status {
	t.Helper()
	list, err := n.Admin.Breakers(t.Context())
	must(t, "list the breakers", err)
	for _, b := range list {
		if b.Name == name {
			return b
		}
	}
	return breaker.Status{Name: name, State: "closed"}
}

// TestClusterForcedBreaker: an operator's word on one node is every node's, with
// who said it, and over a restart of all.
func TestClusterForcedBreaker(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3)
		want := func(when, state, forced string) {
			t.Helper()
			for number, n := range c.Nodes {
				var b breaker.Status
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("%s: node %d has it %s", when, number, state), func() bool {
					b = breakerIn(t, n, "email")
					return string(b.State) == state && string(b.Forced) == forced
				})
				if !strings.HasPrefix(b.ForcedBy, "uid=") || b.ForcedAt.IsZero() {
					t.Errorf("%s: node %d says it was forced by %q at %v, want who did it and when", when, number, b.ForcedBy, b.ForcedAt)
				}
			}
		}
		for _, word := range []struct{ action, state, forced string }{{"open", "open", "open"}, {"close", "closed", "closed"}, {"auto", "closed", ""}, {"open", "open", "open"}} {
			_, err := c.Nodes[c.Followers()[0]].Admin.ForceBreaker(t.Context(), "email", word.action)
			must(t, "force it: "+word.action, err)
			want(word.action, word.state, word.forced)
		}
		for _, n := range []uint16{1, 2, 3} {
			c.Stop(n)
		}
		c.Start(2, 3, 1)
		want("after a restart", "open", "open")
	})
}
