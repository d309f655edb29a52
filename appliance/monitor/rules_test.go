package monitor

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

var noon = time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)

func judge(s Status) []Alert {
	return (&evaluator{Status: &s, thresholds: limits, now: noon}).evaluate()
}

func pressed(level string, signals ...PressureSignal) *PressureStatus {
	return &PressureStatus{Level: level, Signals: signals}
}

// TestEveryAlert raises each alert, by the state that should cause it, and checks that
// there is no other alert. Every name in Names must occur.
func TestEveryAlert(t *testing.T) {
	if found := judge(well()); len(found) != 0 {
		t.Fatalf("nothing is wrong, but it finds %+v", found)
	}
	seen := map[string]bool{}
	for _, test := range []struct {
		what     string
		change   func(*Status)
		name     string
		severity string
		subject  string
		says     string // part of the summary or of what to do
	}{
		{"slow answers", func(s *Status) { s.Intake.Latency.P99 = .6 }, "acceptance_latency", "warning", "", "600 ms"},
		{"slow answers since a change", func(s *Status) {
			s.Intake.Latency.P99, s.Config.Version, s.Config.LoadedAt = .6, 12, noon.Add(-20*time.Minute)
			s.Config.History = []config.VersionSummary{{Version: 12, Outcome: "applied"}, {Version: 11, Outcome: "failed"}, {Version: 10, Outcome: "applied"}}
		}, "acceptance_latency", "warning", "", "Version 12 of the configuration is in force since 11:40 UTC. If it is worse since then: `forebay config rollback 10`."},
		{"errors", func(s *Status) { s.Intake.ErrorRate = .02 }, "error_rate", "critical", "", "2.0 %"},
		{"old backlog", func(s *Status) { s.WAL.OldestAgeSeconds = 90 }, "backlog_age", "warning", "", "90 s"},
		{"long backlog", func(s *Status) {
			s.Pressure = pressed("elevated", PressureSignal{Name: "backlog", Level: "elevated", Value: 1.463, Detail: "73150 messages wait, buffer.capacity is 50000"})
		}, "backlog", "warning", "", "at 146 % of the limit: 73150 messages wait, buffer.capacity is 50000. Nothing is refused yet."},
		{"database down", func(s *Status) { s.Store.Up, s.Store.Detail = false, "connection refused" }, "database_down", "critical", "", "connection refused."},
		{"database cut off", func(s *Status) {
			s.Store.Up, s.Store.Partitioned, s.Store.Detail = false, true, "i/o timeout"
		}, "database_unreachable", "warning", "", "Only this node can't reach the database: i/o timeout. Other nodes store"},
		{"slow database", func(s *Status) {
			s.Pressure = pressed("elevated", PressureSignal{Name: "store", Level: "elevated", Value: 1, Detail: "a batch takes 3s. A statement waits for Lock relation of process 7."})
		}, "database_slow", "warning", "", "at 100 % of the limit: a batch takes 3s. A statement waits for Lock relation of process 7. Nothing is refused"},
		{"a database whose disk is full", func(s *Status) {
			s.Store.DownSince, s.Store.Detail = &noon, "no space left on device; free space"
		}, "database_down", "critical", "", "takes no messages: no space left on device; free space. Correct"},
		{"embedded store", func(s *Status) { s.Store.Up, s.Store.Kind = false, "embedded" }, "database_down", "critical", "", "df -h"},
		{"room left", func(s *Status) {
			s.Store.Up, s.WAL.Backlog["normal"], s.WAL.DiskBytes = false, 1<<20, 1<<30
		}, "database_down", "critical", "", "about 26 hours at this rate"},
		{"breaker open, one node", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", Reason: "channel_unavailable: It says 421."}}
		}, "breaker_open", "warning", "email", "The mail relay cannot be reached; its messages wait: channel_unavailable: It says 421. Check"},
		{"breaker open here", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", OpenOnNodes: []uint16{1, 3}}}
		}, "breaker_open", "warning", "email", "cannot be reached from node 1, 3; its messages wait."},
		{"breaker open there", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", OpenOnNodes: []uint16{2}}}
		}, "breaker_open", "warning", "email", "node 2"},
		{"breaker open everywhere", func(s *Status) { s.Breakers = []breaker.Status{{Name: "whatsapp", State: "open"}} }, "breaker_open", "warning", "whatsapp", "forebay breaker auto whatsapp"},
		{"breaker at a probe", func(s *Status) { s.Breakers = []breaker.Status{{Name: "whatsapp", State: "half-open"}} }, "breaker_open", "warning", "whatsapp", "cannot be reached"},
		{"database down, and its breaker open", func(s *Status) {
			s.Store.Up, s.Breakers = false, []breaker.Status{{Name: "database", State: "open"}}
		}, "database_down", "critical", "", "forebay config show"},
		{"database up, and its breaker held open", func(s *Status) {
			s.Store.DownSince, s.Breakers = &noon, []breaker.Status{{Name: "database", State: "open", Forced: "open"}}
		}, "breaker_forced", "warning", "database", "forebay breaker auto database"},
		{"database without fsync", func(s *Status) { s.Store.UnsafeSettings = "fsync = off" }, "database_unsafe", "critical", "", "runs with fsync = off"},
		{"held", func(s *Status) { s.Store.DeliveryPaused = true }, "delivery_paused", "critical", "", "forebay message release"},
		{"breaker forced", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", Forced: "open", ForcedBy: "uid=0(root)"}}
		}, "breaker_forced", "warning", "email", "held open by uid=0(root). Its messages wait."},
		{"all hosts held open", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "webhook", State: "open", Forced: "open"}, {Name: "webhook:a:443", State: "open", Forced: "open"}, {Name: "webhook:b:443", State: "open", Forced: "open"}}
		}, "breaker_forced", "warning", "webhook", "forebay breaker auto webhook`"},
		{"breaker forced closed", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "closed", Forced: "closed"}}
		}, "breaker_forced", "notice", "email", "forebay breaker auto email"},
		{"most webhook addresses fail", func(s *Status) {
			s.Webhooks = WebhookStatus{Endpoints: 3400, Failing: 180, Attempted: 200, Responded: 20}
		}, "webhooks_failing", "critical", "", "Only 20 of the 200 webhook addresses that were called in the last two minutes took their message."},
		{"channel stopped", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "whatsapp", StopReason: "bad credentials"}}
		}, "channel_stopped", "critical", "whatsapp", "Channel whatsapp has stopped: bad credentials"},
		{"a sender that was removed", func(s *Status) {
			s.DisabledChannelBacklog = map[string]int{"sms": 12}
		}, "channel_disabled", "warning", "sms", "12 messages wait for sms"},
		{"a mailbox that lets nobody in", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "acme-relay", MailboxError: "imap: NO Authentication failed."}}
		}, "mailbox_unreadable", "warning", "acme-relay", "can't be read: imap: NO Authentication failed."},
		{"a provider that rejects all messages", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "email", Rejections: []dispatch.RejectionSummary{
				{Scope: "provider", Name: "email", Response: "550 go away"},
				{Scope: "account", Name: "acme"}, {Scope: "account", Name: "shop"}, {Scope: "domain", Name: "a.example"},
			}}}
		}, "messages_rejected", "critical", "email", "all recent messages: 550 go away. Accounts affected: acme, shop."},
		{"a provider that rejects most first attempts of an account", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "sms", Rejections: []dispatch.RejectionSummary{
				{Scope: "account", Name: "shop", Rejected: 18, Attempts: 20, Response: "400 invalid number"},
			}}}
		}, "messages_rejected", "warning", "sms/shop", "18 of the last 20 first attempts of the account shop: 400 invalid number."},
		{"a domain that rejects all messages, beside one that has just begun to defer them", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "email", Rejections: []dispatch.RejectionSummary{
				{Scope: "domain", Name: "a.example", Temporary: true, Since: noon.Add(-9 * time.Minute)},
				{Scope: "domain", Name: "b.example", Since: noon.Add(-time.Minute)},
			}}}
		}, "messages_rejected", "warning", "email/b.example", "all recent messages to b.example."},
		{"disk full", func(s *Status) {
			s.WAL.Full, s.Pressure = true, pressed("critical", PressureSignal{Name: "disk", Level: "critical", Value: 1.1}, PressureSignal{Name: "wal", Level: "elevated"})
		}, "disk", "critical", "", "storage_full"},
		{"disk filling", func(s *Status) {
			s.Pressure = pressed("elevated", PressureSignal{Name: "wal", Level: "elevated", Value: .8, Detail: "8GiB of 10GiB"}, PressureSignal{Name: "backlog", Level: "elevated", Value: 3})
		}, "disk", "warning", "", "at 80 % of the limit: 8GiB of 10GiB. Nothing is refused yet."},
		{"memory", func(s *Status) {
			s.Pressure = pressed("high", PressureSignal{Name: "memory", Level: "high", Value: .9}, PressureSignal{Name: "connections", Level: "elevated"})
		}, "memory", "warning", "", "priority low"},
		{"memory, nearly all", func(s *Status) {
			s.Pressure = pressed("critical", PressureSignal{Name: "memory", Level: "critical", Value: .98})
		}, "memory", "critical", "", "98 % of the limit. Only submissions with priority critical"},
		{"connections", func(s *Status) {
			s.Pressure = pressed("high", PressureSignal{Name: "connections", Level: "high", Value: .9})
		}, "connections", "warning", "", "http.max_connections"},
		{"no leader", func(s *Status) { s.Raft.Leader = 0 }, "raft_no_leader", "critical", "", "journalctl"},
		{"a leader that does not answer", func(s *Status) { s.Raft.WaitingFor = "node 2 leads, and does not answer" }, "raft_no_leader", "critical", "", "It waits: node 2 leads"},
		{"removed from the cluster", func(s *Status) { s.Raft.NotMember = true }, "raft_no_leader", "critical", "", "forebay cluster add"},
		{"no leader of three", func(s *Status) {
			s.Raft.Leader, s.Raft.Members = 0, []roster.Member{{Reachable: true}, {Reachable: true}, {Reachable: true}}
		}, "raft_no_leader", "critical", "", "forebay cluster recover"},
		{"member away", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members, roster.Member{Node: 2, Reachable: false}, roster.Member{Node: 3, Reachable: true}, roster.Member{Node: 4, Reachable: true})
		}, "raft_member_unreachable", "warning", "node 2", "forebay cluster remove 2"},
		{"member away, taken over", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members, roster.Member{Node: 2, Reachable: false, Queues: []roster.Queue{{Owner: 3, Waiting: 7}}})
		}, "raft_member_unreachable", "warning", "node 2", "7 taken over by node 3."},
		{"drift", func(s *Status) { s.Config.Drift = []string{"rate_limiting.window"} }, "config_drift", "warning", "", "rate_limiting.window"},
		{"a closed listener", func(s *Status) {
			s.Config.DisabledComponents = config.Problems{{Key: "http.ops_listen", Message: "the address is in use"}}
		}, "component_unavailable", "warning", "http.ops_listen", "without a part. http.ops_listen: the address is in use. Correct"},
		{"a token that is missing", func(s *Status) {
			s.Config.DisabledComponents = config.Problems{{Key: "channels.whatsapp.access_token_file", Location: "a.yaml:3", Message: "/t does not exist"}}
		}, "component_unavailable", "critical", "channels.whatsapp.access_token_file", "access_token_file (a.yaml:3): /t does not exist. Correct"},
		{"failed reload", func(s *Status) { s.Config.LastError = "line 3: unknown key bufer" }, "config_reload_failed", "warning", "", "line 3"},
		{"certificate", func(s *Status) { s.Raft.CertExpiresAt = noon.Add(10 * 24 * time.Hour) }, "certificate_expiring", "warning", "", "4 December 2026"},
		{"certificate, soon", func(s *Status) { s.Raft.CertExpiresAt = noon.Add(time.Hour) }, "certificate_expiring", "critical", "", "forebay cluster certs"},
		{"authority", func(s *Status) { s.Raft.CAExpiresAt = noon.Add(80 * 24 * time.Hour) }, "certificate_expiring", "warning", "authority", "no node accepts another one"},
		{"authority, soon", func(s *Status) { s.Raft.CAExpiresAt = noon.Add(20 * 24 * time.Hour) }, "certificate_expiring", "critical", "authority", "--dir new-certs"},
		{"clock of the database", func(s *Status) { s.Store.ClockAheadSeconds = 90 }, "clock_skew", "warning", "database", "90 s ahead of"},
		{"clock of a node", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members, roster.Member{Node: 2, Reachable: true, ClockAheadSeconds: -2}, roster.Member{Node: 3, Reachable: true, ClockAheadSeconds: .9})
		}, "clock_skew", "warning", "node 2", "2.0 s behind"},
		{"audit", func(s *Status) { s.WAL.MissingMessages = 3 }, "messages_missing", "critical", "", "forebay verify"},
		{"audit, in the log", func(s *Status) { s.WAL.RecoverableMessages = 3 }, "database_lost_messages", "warning", "", "gives them to it again"},
		{"a message that isn't sent", func(s *Status) {
			s.StuckMessages = []sink.StuckMessage{{Kind: sink.StuckUnsent, ID: message.ID{1}, Since: noon}}
		}, "messages_stuck", "critical", "unsent", "01000000-0000-0000-0000-000000000000 could have been sent since 12:00:00 UTC"},
		{"a store that can't be read", func(s *Status) {
			s.StuckMessages = []sink.StuckMessage{{Kind: sink.StuckUnreadable, Since: noon, Cause: "permission denied"}}
		}, "messages_stuck", "critical", "unreadable", "are not sent: permission denied."},
		{"a message that is refused", func(s *Status) {
			s.StuckMessages = []sink.StuckMessage{{Kind: sink.StuckRejected, ID: message.ID{1}, Since: noon}}
		}, "messages_stuck", "critical", "rejected", "offered again"},
		{"no copies", func(s *Status) { s.WAL.Unreplicated = true }, "wal_unreplicated", "warning", "", "forebay cluster status"},
	} {
		s := well()
		test.change(&s)
		found := judge(s)
		if len(found) != 1 || found[0].Name != test.name || found[0].Severity != test.severity || found[0].Subject != test.subject {
			t.Errorf("%s: got %+v", test.what, found)
			continue
		}
		c := found[0]
		seen[c.Name] = true
		if !strings.Contains(c.Summary+" "+c.WhatToDo, test.says) || !strings.HasSuffix(c.Summary, ".") || !strings.HasSuffix(c.WhatToDo, ".") {
			t.Errorf("%s: %q, %q, want %q and two sentences", test.what, c.Summary, c.WhatToDo, test.says)
		}
	}
	for _, name := range AlertNames {
		if !seen[name] {
			t.Errorf("no case raises %s", name)
		}
	}
	if len(seen) != len(AlertNames) {
		t.Errorf("rules raise alerts that are not in Names: %v", seen)
	}
}

// TestTheManualHasEveryAlert: receivers route by the names, so the manual must list
// them.
func TestTheManualHasEveryAlert(t *testing.T) {
	page, err := os.ReadFile("../../packaging/doc/monitoring.md")
	if err != nil {
		t.Fatal(err)
	}
	_, table, found := strings.Cut(string(page), "| alert | severity | when |")
	for _, name := range AlertNames {
		if !found || !strings.Contains(table, "`"+name+"`") {
			t.Errorf("the manual's table of alerts does not have %s", name)
		}
	}
}

// TestOthersFaultsAreNoAlert: webhook addresses of accounts that fail, however many, say
// nothing about the appliance while most others work.
func TestOthersFaultsAreNoAlert(t *testing.T) {
	s := well()
	s.Webhooks = WebhookStatus{Endpoints: 5000, Failing: 200, Disabled: 40, NewlyFailing: 12, Attempted: 1000, Responded: 900}
	for i := range 200 {
		s.Breakers = append(s.Breakers, breaker.Status{Name: fmt.Sprintf("webhook:h%d:443", i), State: "open", Reason: "connection refused"})
	}
	if found := judge(s); len(found) != 0 {
		t.Errorf("alerts: %+v", found)
	}
}
