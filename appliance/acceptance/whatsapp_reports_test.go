package acceptance

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/raftstate/roster"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// withWhatsApp makes a node send to the stand-in and take its updates.
func withWhatsApp(t *testing.T, meta *sinktest.WhatsAppServer) appliancetest.Option {
	dir := t.TempDir()
	for name, text := range map[string]string{"token": sinktest.WhatsAppToken, "app": sinktest.WhatsAppSecret} {
		must(t, "write a secret", os.WriteFile(filepath.Join(dir, name), []byte(text+"\n"), 0o600))
	}
	return func(c *config.Config) {
		w := &c.Channels.WhatsApp
		w.Enabled, w.BaseURL, w.PhoneNumberID, w.MessagesPerSecond = true, meta.URL(), sinktest.WhatsAppNumber, 10_000
		w.AccessTokenFile, w.AppSecretFile = filepath.Join(dir, "token"), filepath.Join(dir, "app")
		c.CircuitBreaker.FailureThreshold = 1000 // the faults are the messages' here, not the service's
		c.Delivery.BaseDelay, c.Delivery.MaxDelay = 20*time.Millisecond, 200*time.Millisecond
	}
}

// freeWhatsApp is a stand-in that limits nobody.
func freeWhatsApp(t *testing.T, seed uint64, rules *sinktest.FaultRules) *sinktest.WhatsAppServer {
	meta := sinktest.NewWhatsAppServer(t, seed, rules)
	meta.OpenAllServiceWindows()
	meta.SetRate(time.Second/10_000, 10_000)
	return meta
}

func number(n int) string { return fmt.Sprintf("+49151%08d", 12300000+n) }

func text(to string) map[string]any {
	return map[string]any{"channel": "whatsapp", "to": to, "body": "text"}
}

// TestStatusReports: updates of a provider that come early, late, in any order and
// more than once leave each message with what became of it, and take it there by
// allowed steps alone. Nothing that is not signed changes anything.
func TestStatusReports(t *testing.T) {
	simulate(t, func(t *testing.T) { testStatusReports(t) })
}

func testStatusReports(t *testing.T, options ...appliancetest.Option) {
	messages := testenv.Rounds(40, 120)
	seed := testenv.Seed(t)
	rules := sinktest.NewFaultRules(t, seed)
	for i := range messages {
		if i%10 == 0 { // once: each time costs the 30 s in which the message may be reported
			rules.FirstForRecipient(number(i), 1, sinktest.FaultDropAfterAccept)
		}
	}
	rules.WithProbability(0.3, sinktest.FaultUpdatesBeforeResponse).WithProbability(0.1, sinktest.FaultNoID)
	meta := freeWhatsApp(t, seed, rules)
	meta.PauseUpdates()
	meta.SetAsyncFailureRate(0.2)
	n := appliancetest.Start(t, append(options, withWhatsApp(t, meta))...)
	meta.PostUpdatesTo(n.URL + "/hooks/whatsapp")
	feed := n.OpenStream()
	var ids []string
	for i := range messages {
		ids = append(ids, n.MustSubmit(text(number(i))))
	}
	for _, id := range ids {
		appliancetest.Eventually(t, 90*time.Second, id+" is sent", func() bool {
			s, _ := message.ParseStatus(n.GetMessage(id).Status)
			return s == message.Sent || message.Sent.CanReach(s)
		})
	}
	forge(t, n, meta, ids)
	posted := meta.PostPendingUpdates(40)
	if early := rules.Hits(sinktest.FaultUpdatesBeforeResponse); early == 0 || posted == 0 || rules.Hits(sinktest.FaultDropAfterAccept) == 0 {
		t.Fatalf("%d early, %d late updates, %d cut answers: nothing is proved", early, posted, rules.Hits(sinktest.FaultDropAfterAccept))
	}
	for _, id := range ids {
		appliancetest.Eventually(t, time.Minute, id+" is "+strings.Join(meta.FinalStatuses(id), " or "), func() bool { return fated(t, n, meta, id) })
	}
	ledger(t, meta, ids, rules.Hits(sinktest.FaultDropAfterAccept))
	appliancetest.WaitUntilDrained(t, n.Admin)
	final := 0
	for _, id := range ids {
		if s, _ := message.ParseStatus(n.GetMessage(id).Status); s.IsFinal() {
			final++
		}
	}
	if got := n.Metric(`forebay_messages_final_total{channel="whatsapp"`); got != float64(final) || final == 0 {
		t.Errorf("the metric counts %v ends, and %d messages have ended", got, final)
	}
	t.Logf("%d updates late, %d messages early", posted, rules.Hits(sinktest.FaultUpdatesBeforeResponse))
	for _, id := range ids {
		toldInOrder(t, feed, id, n.GetMessage(id).Status)
	}
	if meta.UnackedUpdates() > 0 {
		t.Errorf("the hook did not take %d updates", meta.UnackedUpdates())
	}
	key := n.APIKey
	n = n.Restart()
	n.APIKey = key
	appliancetest.Eventually(t, time.Minute, "the store answers", func() bool {
		status, _ := n.Request("GET", "/v1/messages/"+ids[0], "")
		return status == 200
	})
	for _, id := range ids {
		if !fated(t, n, meta, id) {
			t.Errorf("after a restart %s is %s, want %v", id, n.GetMessage(id).Status, meta.FinalStatuses(id))
		}
	}
}

// fated reports whether a message is what became of it. One that was sent twice
// may have come to either end.
func fated(t *testing.T, n *appliancetest.Node, meta *sinktest.WhatsAppServer, id string) bool {
	status := n.GetMessage(id).Status
	for _, fate := range meta.FinalStatuses(id) {
		if status == fate {
			return true
		}
	}
	return false
}

// ledger holds what the stand-in has taken against what was accepted.
func ledger(t *testing.T, meta *sinktest.WhatsAppServer, ids []string, cuts int) {
	t.Helper()
	for _, id := range ids {
		if meta.TimesAccepted(id) == 0 {
			t.Errorf("%s never arrived", id)
		}
	}
	if extra := meta.TotalAccepted() - len(ids); extra > cuts || len(meta.AcceptedCounts()) != len(ids) {
		t.Errorf("%d messages of %d arrived, %d times more than once, and %d answers were cut", len(meta.AcceptedCounts()), len(ids), extra, cuts)
	}
	if wrong := meta.Violations(); len(wrong) > 0 {
		t.Errorf("the real service would refuse: %q", wrong)
	}
}

// forge posts updates that are not Meta's: each is refused, and changes nothing.
func forge(t *testing.T, n *appliancetest.Node, meta *sinktest.WhatsAppServer, ids []string) {
	t.Helper()
	id := ""
	for _, candidate := range ids {
		if n.GetMessage(candidate).Status == "sent" {
			id = candidate
		}
	}
	if id == "" {
		t.Fatal("no message waits for its report: nothing is proved")
	}
	body := sinktest.WhatsAppStatusBody(map[string]any{"id": "wamid.forged", "status": "read", "timestamp": strconv.FormatInt(time.Now().Unix(), 10), "biz_opaque_callback_data": meta.CallbackData(id)})
	good := sinktest.HubSignature(sinktest.WhatsAppSecret, body)
	for what, signature := range map[string]string{"of another secret": sinktest.HubSignature("another", body), "of another body": sinktest.HubSignature(sinktest.WhatsAppSecret, body[1:]),
		"cut short": good[:len(good)-2], "without its name": strings.TrimPrefix(good, "sha256="), "none": ""} {
		if status, text := n.Request("POST", "/hooks/whatsapp", string(body), "X-Hub-Signature-256", signature); status != 403 {
			t.Errorf("a signature %s: %d %s, want 403", what, status, text)
		}
	}
	if v := n.GetMessage(id); v.Status != "sent" {
		t.Errorf("forged updates made it %s", v.Status)
	}
}

// reportsCluster is two nodes that send to the stand-in; what it reports goes to the
// second.
func reportsCluster(t *testing.T, w world, meta *sinktest.WhatsAppServer, more appliancetest.Option) *appliancetest.Cluster {
	options := []appliancetest.Option{withWhatsApp(t, meta), more}
	if w.pg != nil {
		options = append(options, appliancetest.WithPostgres(w.pg.URL()))
	}
	c := appliancetest.StartCluster(t, 2, options...)
	meta.PostUpdatesTo(c.Nodes[2].URL + "/hooks/whatsapp")
	return c
}

// TestClusterReportsReachTheSender: a message whose answer was lost is not sent again
// if a report of it came to any node in time, also during the attempt. Those whose
// reports come too late are sent again, which shows that only the report kept the
// others back. All nodes then say what became of each.
func TestClusterReportsReachTheSender(t *testing.T) {
	t.Parallel()
	simulateWorlds(t, func(t *testing.T, w world, _ ...appliancetest.Option) {
		const messages = 30
		seed := testenv.Seed(t)
		rules := sinktest.NewFaultRules(t, seed)
		for i := range messages {
			rules.FirstForRecipient(number(i), 1, []sinktest.Fault{sinktest.FaultUpdatesThenDrop, sinktest.FaultDropAfterAccept}[i%2])
		}
		meta := freeWhatsApp(t, seed, rules)
		meta.PauseUpdates()
		c := reportsCluster(t, w, meta, func(*config.Config) {})
		var ids []string
		for i := range messages {
			ids = append(ids, c.Nodes[1].MustSubmit(text(number(i))))
		}
		for i, id := range ids {
			if i%2 == 0 {
				continue
			}
			appliancetest.Eventually(t, time.Minute, id+" is sent again", func() bool { return meta.TimesAccepted(id) == 2 })
		}
		if told, untold := rules.Hits(sinktest.FaultUpdatesThenDrop), rules.Hits(sinktest.FaultDropAfterAccept); told != messages/2 || untold != messages/2 {
			t.Fatalf("%d reports before a cut answer, %d cut answers without: nothing is proved", told, untold)
		}
		if meta.PostPendingUpdates(40) == 0 || meta.UnackedUpdates() > 0 {
			t.Errorf("the hook did not take %d updates", meta.UnackedUpdates())
		}
		for i, id := range ids {
			for _, n := range c.Nodes {
				appliancetest.Eventually(t, time.Minute, id+" is what was reported of it", func() bool { return fated(t, n, meta, id) })
			}
			if i%2 == 0 && meta.TimesAccepted(id) != 1 {
				t.Errorf("%s was sent %d times, though node 2 had a report of it before its answer was lost", id, meta.TimesAccepted(id))
			}
		}
		appliancetest.WaitUntilDrained(t, c.Nodes[1].Admin)
	})
}

// TestClusterReportWhileItsNodeIsAway: a report that comes to another node while the
// message's own is away keeps the message from being sent again once that is back.
// Where the nodes have one store, that takes it; where each has its own, the provider
// is asked to report again, and until it does the other node is asked.
func TestClusterReportWhileItsNodeIsAway(t *testing.T) {
	t.Parallel()
	simulateWorlds(t, func(t *testing.T, w world, _ ...appliancetest.Option) {
		const messages = 5 // a service that answers none is soon called less and less
		seed := testenv.Seed(t)
		rules := sinktest.NewFaultRules(t, seed).First(messages, sinktest.FaultDropAfterAccept)
		meta := freeWhatsApp(t, seed, rules)
		meta.PauseUpdates()
		c := reportsCluster(t, w, meta, func(c *config.Config) {
			c.Delivery.BaseDelay, c.Delivery.MaxDelay = 5*time.Minute, 5*time.Minute // the node is back before that
		})
		var ids []string
		for i := range messages {
			ids = append(ids, c.Nodes[1].MustSubmit(text(number(i))))
		}
		appliancetest.Eventually(t, time.Minute, "all answers are cut", func() bool { return rules.Hits(sinktest.FaultDropAfterAccept) == messages })
		c.Stop(1)
		var again []string
		for _, id := range ids {
			if meta.TimesAccepted(id) == 1 {
				again = append(again, id)
			}
		}
		posted := meta.PostPendingUpdates(40)
		refused := 0
		if w.pg == nil {
			refused = posted
		}
		if posted == 0 || meta.UnackedUpdates() != refused || len(again) == 0 {
			t.Fatalf("%d updates, of which %d were not taken, want %d; %d messages wait to be sent again: nothing is proved", posted, meta.UnackedUpdates(), refused, len(again))
		}
		c.Start(1)
		appliancetest.WaitUntilDrained(t, c.Nodes[1].Admin)
		meta.RetryUnackedUpdates()
		if meta.UnackedUpdates() > 0 {
			t.Errorf("%d updates were not taken once the node was back", meta.UnackedUpdates())
		}
		for _, id := range again {
			if meta.TimesAccepted(id) != 1 || !fated(t, c.Nodes[1], meta, id) || !fated(t, c.Nodes[2], meta, id) {
				t.Errorf("%s was sent %d times and is %s, want once and %v", id, meta.TimesAccepted(id), c.Nodes[1].GetMessage(id).Status, meta.FinalStatuses(id))
			}
		}
		t.Logf("%d of %d messages waited to be sent again when their reports came", len(again), messages)
	})
}

// TestClusterSharesThePace: the limit that a provider has for our number is for all
// nodes together: none of its refusals, though each node alone could use all of it up.
func TestClusterSharesThePace(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const perSecond, each = 40, 80
		meta := freeWhatsApp(t, 1, nil)
		meta.SetRate(time.Second/perSecond, perSecond) // a burst of one second, as Meta has
		c := appliancetest.StartCluster(t, 2, withWhatsApp(t, meta), func(c *config.Config) { c.Channels.WhatsApp.MessagesPerSecond = perSecond })
		for _, n := range c.Nodes {
			appliancetest.Eventually(t, time.Minute, "the nodes reach each other", func() bool {
				s, err := n.Admin.Status(t.Context())
				away := func(m roster.Member) bool { return !m.Reachable }
				return err == nil && len(s.Raft.Members) == 2 && !slices.ContainsFunc(s.Raft.Members, away)
			})
		}
		start := time.Now()
		for i := range each {
			for node, n := range c.Nodes {
				n.MustSubmit(text(number(2*i + int(node))))
			}
		}
		appliancetest.Eventually(t, time.Minute, "all are sent", func() bool { return meta.TotalAccepted() == 2*each })
		// Each node has half of the rate. Eventually looks every 50 ms.
		const want, tolerance = 2 * each * time.Second / perSecond, 100 * time.Millisecond
		if took := time.Since(start); (took - want).Abs() > tolerance {
			t.Errorf("%d messages took %v, want %v at %d a second", 2*each, took, want, perSecond)
		}
		if refused := meta.LimitRejections(130429); refused > 0 {
			t.Errorf("the provider refused %d messages as too many", refused)
		}
	})
}
