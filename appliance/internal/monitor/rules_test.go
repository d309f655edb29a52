package monitor

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate/account"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/sink"
	"forebay/sink/channel/webhook"
	"forebay/sink/dispatch"
	"forebay/wal/message"
)

var testNow = time.Date(2026, 11, 24, 12, 0, 0, 0, time.UTC)

func evaluateRules(s Status) []Alert {
	return (&alertRuleEvaluator{Status: &s, thresholds: testThresholds, now: testNow}).evaluate()
}

func newPressureStatus(level string, signals ...PressureSignal) *PressureStatus {
	return &PressureStatus{Level: level, Signals: signals}
}

// Each case sets up one unhealthy condition and checks that it raises the expected alert and no
// other. If the condition lasts, operators must be notified within a minute. Every name in config.AlertNames must be covered.
func TestEachConditionRaisesExactlyOneAlert(t *testing.T) {
	if alerts := evaluateRules(healthyStatus()); len(alerts) != 0 {
		t.Fatalf("healthy status raised %+v, want no alerts", alerts)
	}
	seen := map[string]bool{}
	for _, test := range []struct {
		desc     string
		change   func(*Status)
		name     string
		severity string
		subject  string
		wantText string // substring of the summary or the remediation
	}{
		{"high latency", func(s *Status) { s.Intake.Latency.P99 = .6 }, "acceptance_latency", "warning", "", "600 ms"},
		{"high latency after a configuration change", func(s *Status) {
			s.Intake.Latency.P99, s.Config.Version, s.Config.LoadedAt = .6, 12, testNow.Add(-20*time.Minute)
			s.Config.History = []config.VersionSummary{
				{Version: 12, Outcome: "applied"}, {Version: 11, Outcome: "failed"}, {Version: 10, Outcome: "applied"},
			}
		}, "acceptance_latency", "warning", "",
			"Configuration version 12 was applied at 11:40 UTC. If the problem started then, " +
				"run `forebay config rollback 10`."},
		{"high error rate", func(s *Status) { s.Intake.ErrorRate = .02 }, "error_rate", "critical", "", "2.0 %"},
		{"old backlog", func(s *Status) {
			s.WAL.OldestAgeSeconds, s.Store.RowsPerSecond = 90, 100
		}, "messages_waiting", "warning", "database", "90 s"},
		{"long backlog", func(s *Status) {
			s.Pressure = newPressureStatus("elevated", PressureSignal{
				Name: "backlog", Level: "elevated", Value: 1.463,
				Detail: "73150 messages waiting, buffer.capacity is 50000",
			})
		}, "messages_waiting", "warning", "database", "delayed: 73150 messages waiting, buffer.capacity is 50000."},
		{"database down", func(s *Status) {
			s.Store.Up, s.Store.DownReason = false, "connection refused"
		}, "messages_waiting", "critical", "database",
			"nothing is delivered and messages can expire: connection refused."},
		{"database read-only", func(s *Status) { s.Store.Up, s.Store.ReadOnly = false, true },
			"messages_waiting", "critical", "database", "The database is read-only"},
		{"node partitioned from the database", func(s *Status) {
			s.Store.Up, s.Store.ForwardsViaPeers, s.Store.DownReason = false, true, "i/o timeout"
		}, "cluster_degraded", "warning", "node 1",
			"This node cannot reach the database, but other nodes can: i/o timeout. Its messages are forwarded"},
		{"slow database", func(s *Status) {
			s.Pressure = newPressureStatus("elevated", PressureSignal{
				Name: "store", Level: "elevated", Value: 1,
				Detail: "a batch takes 3s. A statement waits for Lock relation of process 7.",
			})
		}, "messages_waiting", "warning", "database",
			"a batch takes 3s. A statement waits for Lock relation of process 7. Check"},
		{"database so slow that nothing is stored", func(s *Status) {
			s.WAL.OldestAgeSeconds = 20
			s.Pressure = newPressureStatus("elevated",
				PressureSignal{Name: "store", Level: "elevated", Detail: "a batch takes 20s"})
		}, "messages_waiting", "critical", "database", "a batch takes 20s"},
		{"database so slow that messages wait for minutes", func(s *Status) {
			s.WAL.OldestAgeSeconds, s.Store.RowsPerSecond = 200, 10
			s.Pressure = newPressureStatus("elevated", PressureSignal{Name: "store", Level: "elevated"},
				PressureSignal{Name: "backlog", Level: "elevated"})
		}, "messages_waiting", "critical", "database", "The database is slow"},
		{"database up, but the lease has expired", func(s *Status) {
			s.Store.DeliveryBlockedReason = "The lease expired."
		},
			"messages_waiting", "critical", "database", "cannot deliver, and messages can expire: The lease expired."},
		{"nothing is stored, for no known reason", func(s *Status) { s.WAL.OldestAgeSeconds = 90 },
			"messages_waiting", "critical", "database", "No messages are being stored"},
		{"database down, with all of its symptoms", func(s *Status) {
			s.Store.Up, s.Store.DeliveryBlockedReason, s.WAL.OldestAgeSeconds = false, "The lease expired.", 600
			s.Pressure = newPressureStatus("elevated", PressureSignal{Name: "backlog", Level: "elevated"})
		}, "messages_waiting", "critical", "database", "is not responding"},
		{"move from the embedded store", func(s *Status) { s.Store.Up, s.Store.Importing = false, true },
			"messages_waiting", "warning", "database", "Follow the progress"},
		{"move that holds messages up", func(s *Status) {
			s.Store.Up, s.Store.Importing, s.WAL.OldestAgeSeconds = false, true, 90
		},
			"messages_waiting", "critical", "database", "Follow the progress"},
		{"database disk full", func(s *Status) {
			s.Store.DownSince, s.Store.DownReason = &testNow, "no space left on device; free space"
		}, "messages_waiting", "critical", "database",
			"rejecting writes, so nothing is delivered and messages can expire: no space left on device; " +
				"free space. Fix"},
		{"embedded store down", func(s *Status) {
			s.Store.Up, s.Store.Kind = false, "embedded"
		}, "messages_waiting", "critical", "database", "df -h"},
		{"time until the WAL is full", func(s *Status) {
			s.Store.Up, s.WAL.Backlog["normal"], s.WAL.DiskBytes = false, 1<<20, 1<<30
		}, "messages_waiting", "critical", "database", "about 26 hours at the current rate"},
		{"time until the WAL is full, with idempotency keys", func(s *Status) {
			s.Store.Up, s.WAL.Backlog["normal"] = false, 1<<20
			s.WAL.DiskBytes, s.WAL.ExemptBytes = 21<<30, 20<<30
		}, "messages_waiting", "critical", "database", "about 26 hours at the current rate"},
		{"breaker open, one node", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", Reason: "channel_unavailable: It says 421."}}
		}, "channel_stopped", "warning", "email",
			"The SMTP relay is unreachable, " +
				"so its circuit breaker is open and its messages stay queued: channel_unavailable: It says 421. Check"},
		{"breaker open on this node and another", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", OpenOnNodes: []uint16{1, 3}}}
		}, "channel_stopped", "warning", "email",
			"is unreachable from node 1, 3, so its circuit breaker is open and its messages stay queued."},
		{"breaker open on another node", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", OpenOnNodes: []uint16{2}}}
		}, "channel_stopped", "warning", "email", "node 2"},
		{"breaker open everywhere", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "whatsapp", State: "open"}}
		}, "channel_stopped", "warning", "whatsapp", "forebay breaker auto whatsapp"},
		{"breaker half-open", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "whatsapp", State: "half-open"}}
		}, "channel_stopped", "warning", "whatsapp", "is unreachable"},
		{"database down, and its breaker open", func(s *Status) {
			s.Store.Up, s.Breakers = false, []breaker.Status{{Name: "database", State: "open"}}
		}, "messages_waiting", "critical", "database", "forebay config show"},
		{"database up, and its breaker forced open", func(s *Status) {
			s.Store.DownSince, s.Breakers = &testNow,
				[]breaker.Status{{Name: "database", State: "open", ForcedState: "open"}}
		}, "breaker_forced", "warning", "database", "forebay breaker auto database"},
		{"database without fsync", func(s *Status) {
			s.Store.UnsafeSettings = "fsync = off"
		}, "database_unsafe", "critical", "", "running with fsync = off"},
		{"database has lost commits", func(s *Status) {
			s.Store.LostCommitsSince = testNow.Add(-25 * time.Second)
		}, "database_unsafe", "warning", "lost commits",
			"and the stops from before the upgrade from 0.9.0 is finalized may be lost, " +
				"at least since 24 November 2026, 11:59:35 UTC"},
		{"restore conflicts", func(s *Status) {
			s.RestoreConflicts = 2
		}, "delivery_paused", "critical", "endpoints", "forebay conflict resolve"},
		{"old transaction", func(s *Status) {
			s.Store.OldestTransaction = sink.OldestTransaction{
				Kind: sink.TransactionKindSession, AgeSeconds: 600, PID: 4711, User: "ada", Application: "pg_dump",
				Database: "shop",
			}
		}, "database_old_transaction", "warning", "",
			`process 4711 (user "ada", application "pg_dump", ` +
				`database "shop") has had a transaction open for at least 10 minutes`},
		{"old prepared transaction", func(s *Status) {
			s.Store.OldestTransaction = sink.OldestTransaction{
				Kind: sink.TransactionKindPrepared, AgeSeconds: 600, Name: "order\n7",
			}
		}, "database_old_transaction", "warning", "", `prepared transaction "order\n7"`},
		{"old replication slot", func(s *Status) {
			s.Store.OldestTransaction = sink.OldestTransaction{
				Kind: sink.TransactionKindReplicationSlot, AgeSeconds: 600, Name: "reports",
			}
		}, "database_old_transaction", "warning", "", `replication slot "reports"`},
		{"old transaction on a standby", func(s *Status) {
			s.Store.OldestTransaction = sink.OldestTransaction{
				Kind: sink.TransactionKindStandby, AgeSeconds: 600, Application: "replica-2",
			}
		}, "database_old_transaction", "warning", "", `standby "replica-2"`},
		{"delivery paused", func(s *Status) {
			s.Store.DeliveryPaused = true
		}, "delivery_paused", "critical", "", "forebay message release"},
		{"breaker forced open", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "email", State: "open", ForcedState: "open", ForcedBy: "uid=0(root)"}}
		}, "breaker_forced", "warning", "email", "forced open by uid=0(root). The affected messages stay queued."},
		{"all webhook hosts forced open", func(s *Status) {
			s.Breakers = []breaker.Status{
				{Name: "webhook", State: "open", ForcedState: "open"},
				{Name: "webhook:a:443", State: "open", ForcedState: "open"},
				{Name: "webhook:b:443", State: "open", ForcedState: "open"},
			}
		}, "breaker_forced", "warning", "webhook", "forebay breaker auto webhook`"},
		{"breaker open, and messages wait", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "sms", DeferredCount: 1}}
			s.Breakers = []breaker.Status{{Name: "sms", State: "open"}}
		}, "channel_stopped", "critical", "sms", "sms is unreachable"},
		{"breaker open, and the fallback works", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "sms", Fallback: "backup", QueuedCount: 1}}
			s.Breakers = []breaker.Status{{Name: "sms", State: "open"}}
		}, "channel_stopped", "warning", "sms", "Provider backup takes over"},
		{"most webhook URLs fail", func(s *Status) {
			s.Webhooks = WebhookStatus{EndpointCount: 3400, FailingEndpoints: 180,
				Receivers: webhook.ReceiverCounts{Attempted: 200, Failed: 180, IsOutage: true}}
		}, "webhooks_failing", "critical", "", "180 of the 200 domains attempted recently"},
		{"channel stopped", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "whatsapp", StopReason: "bad credentials", QueuedCount: 1}}
		}, "channel_stopped", "critical", "whatsapp", "Provider whatsapp has stopped sending: bad credentials"},
		{"provider removed", func(s *Status) {
			s.DisabledChannelBacklog = map[string]int{"sms": 12}
		}, "component_unavailable", "warning", "sms", "12 messages are queued for sms"},
		{"bounce mailbox login fails", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{{Name: "acme-relay", MailboxError: "imap: NO Authentication failed."}}
		}, "reports_failing", "warning", "mailbox of acme-relay", "cannot be read: imap: NO Authentication failed."},
		{"Mailgun's reports are rejected, and a few of the relay's", func(s *Status) {
			s.ReportFailures = []sink.ReportFailureStreak{
				{Source: "mailgun", Count: 5, LastCause: "wrong key"}, {Source: "relay", Count: 4},
			}
		}, "reports_failing", "warning", "mailgun",
			"The last 5 reports from the source mailgun were rejected or unreadable: wrong key."},
		{"a provider whose messages do not arrive", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{
				{Name: "email"}, {Name: "sms", Failure: dispatch.ProviderFailure{Text: "12 have failed"}},
			}
		}, "messages_rejected", "critical", "sms", "provider sms are not arriving: 12 have failed."},
		{"one account's messages do not arrive", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{
				{Name: "sms", Failure: dispatch.ProviderFailure{Text: "12 have failed", Account: "shop"}},
			}
		}, "messages_rejected", "warning", "sms/shop", "only those of account shop: 12 have failed."},
		{"a stopped channel that accepts nothing", func(s *Status) {
			s.Channels = []dispatch.ChannelStats{
				{Name: "sms", StopReason: "bad credentials", QueuedCount: 1,
					Failure: dispatch.ProviderFailure{Text: "12 have failed"}},
			}
		}, "channel_stopped", "critical", "sms", "bad credentials"},
		{"disk stalled", func(s *Status) { s.WAL.Stalled = true }, "disk", "critical", "node 1", "dmesg"},
		{"no inodes", func(s *Status) { s.WAL.OutOfInodes = true }, "disk", "critical", "node 1", "df -i"},
		{"disk full", func(s *Status) {
			s.WAL.Full, s.Pressure = true,
				newPressureStatus("critical", PressureSignal{Name: "disk", Level: "critical", Value: 1.1},
					PressureSignal{Name: "wal", Level: "elevated"})
		}, "disk", "critical", "node 1", "storage_full"},
		{"disk filling with idempotency keys", func(s *Status) {
			s.WAL.DiskUsage.IdempotencyKeyBytes, s.WAL.ExemptBytes = 1<<19, 1<<19
			s.Pressure = newPressureStatus("elevated",
				PressureSignal{Name: "disk", Level: "elevated"})
		}, "disk", "warning", "node 1", "more idempotency keys than messages"},
		{"WAL filling beside idempotency keys", func(s *Status) {
			s.WAL.DiskUsage.IdempotencyKeyBytes, s.WAL.ExemptBytes = 1<<19, 1<<19
			s.Pressure = newPressureStatus("elevated",
				PressureSignal{Name: "wal", Level: "elevated"})
		}, "disk", "warning", "node 1", "Check the database first"},
		{"disk filling", func(s *Status) {
			s.Pressure = newPressureStatus("elevated",
				PressureSignal{Name: "wal", Level: "elevated", Value: .8, Detail: "8GiB of 10GiB"})
		}, "disk", "warning", "node 1", "at 80 % of its limit: 8GiB of 10GiB. No requests are being rejected yet."},
		{"memory", func(s *Status) {
			s.Pressure = newPressureStatus("high", PressureSignal{Name: "memory", Level: "high", Value: .9},
				PressureSignal{Name: "connections", Level: "elevated"})
		}, "memory", "warning", "node 1", "Low-priority submissions"},
		{"memory nearly exhausted", func(s *Status) {
			s.Pressure = newPressureStatus("critical", PressureSignal{Name: "memory", Level: "critical", Value: .98})
		}, "memory", "critical", "node 1", "98 % of its limit. Only critical-priority submissions"},
		{"connections", func(s *Status) {
			s.Pressure = newPressureStatus("high", PressureSignal{Name: "connections", Level: "high", Value: .9})
		}, "connections", "warning", "node 1", "http.max_connections"},
		{"no leader", func(s *Status) { s.Raft.Leader = 0 }, "raft_no_leader", "critical", "", "journalctl"},
		{"unresponsive leader", func(s *Status) {
			s.Raft.WaitingFor = "node 2 leads, and does not answer"
		}, "raft_no_leader", "critical", "", "This node is waiting: node 2 leads"},
		{"removed from the cluster", func(s *Status) {
			s.Raft.IsNonMember = true
		}, "cluster_degraded", "warning", "node 1", "forebay cluster add 1"},
		{"no leader, but a peer has one", func(s *Status) {
			s.Raft.Leader, s.Raft.Members = 0,
				[]roster.Member{{Node: 1}, {Node: 2, Reachable: true, Summary: &roster.NodeSummary{HasLeader: true}}}
		}, "cluster_degraded", "warning", "node 1", "getent hosts"},
		{"no leader in a three-node cluster", func(s *Status) {
			s.Raft.Leader, s.Raft.Members = 0,
				[]roster.Member{{Node: 1, Reachable: true}, {Node: 2, Reachable: true}, {Node: 3, Reachable: true}}
			s.WAL.LacksReplica = true
		}, "raft_no_leader", "critical", "", "forebay cluster recover"},
		{"member unreachable", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members, roster.Member{Node: 2, Reachable: false},
				roster.Member{Node: 3, Reachable: true}, roster.Member{Node: 4, Reachable: true})
		}, "cluster_degraded", "warning", "node 2", "forebay cluster remove 2"},
		{"member unreachable, queue taken over", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members,
				roster.Member{Node: 2, Reachable: false, Queues: []roster.DeliveryQueue{{Owner: 3, PendingCount: 7}}})
		}, "cluster_degraded", "warning", "node 2", "7 taken over by node 3."},
		{"member lagging", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members, roster.Member{Node: 2, Reachable: true,
				LaggingSince: testNow.Add(-time.Minute), LagCause: "its disk is stalled"})
		}, "cluster_degraded", "warning", "node 2", "for 60 s: its disk is stalled."},
		{"member incompatible", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members,
				roster.Member{Node: 2, Incompatibility: "too old"})
		}, "cluster_degraded", "warning", "node 2", "rejects it: too old."},
		{"this node incompatible", func(s *Status) {
			s.Store.Up, s.Store.WaitingForCluster = false, true
			s.Raft = roster.Status{Incompatibility: "too old", Members: []roster.Member{{Node: 2}}}
		}, "cluster_degraded", "warning", "node 1", "submissions: too old."},
		{"waiting to join", func(s *Status) {
			s.Store.Up, s.Store.WaitingForCluster, s.Raft = false, true, roster.Status{Role: "empty"}
		}, "cluster_degraded", "warning", "node 1", "has not joined a cluster"},
		{"backlog while waiting for the cluster", func(s *Status) {
			s.Store.Up, s.Store.WaitingForCluster, s.WAL.OldestAgeSeconds = false, true, 3600
		}, "messages_waiting", "critical", "database", "waiting for its cluster"},
		{"drift", func(s *Status) {
			s.Config.KeysDifferingFromFiles = []string{"rate_limiting.window"}
		}, "config_drift", "warning", "", "rate_limiting.window"},
		{"listener unavailable", func(s *Status) {
			s.Config.DisabledComponents = config.Problems{{Key: "http.ops_listen", Message: "the address is in use"}}
		}, "component_unavailable", "warning", "http.ops_listen",
			"with a component disabled. http.ops_listen: the address is in use. Fix"},
		{"token file missing", func(s *Status) {
			s.Config.DisabledComponents = config.Problems{
				{Key: "channels.whatsapp.access_token_file", Location: "a.yaml:3", Message: "/t does not exist"},
			}
		}, "component_unavailable", "critical", "channels.whatsapp.access_token_file",
			"access_token_file (a.yaml:3): /t does not exist. Fix"},
		{"missing encryption key", func(s *Status) {
			s.MissingEncryptionKeys = []string{"1a2b3c4d"}
		}, "component_unavailable", "critical", "encryption key 1a2b3c4d", "lacks encryption key 1a2b3c4d."},
		{"failed reload", func(s *Status) {
			s.Config.LastError = "line 3: unknown key bufer"
		}, "config_drift", "warning", "", "line 3"},
		{"replicated state nearly full", func(s *Status) {
			s.Raft.StateSize.Bytes, s.Raft.StateSize.LimitBytes = 60<<20, 64<<20
		}, "cluster_full", "warning", "", "rate_limiting.state_bytes"},
		{"backup has failed", func(s *Status) {
			s.Backups = BackupStatus{FailedAt: testNow, Failure: "no space", OverdueAt: testNow.Add(-time.Hour)}
		}, "backup_failing", "warning", "node 1", "12:00 UTC: no space. This node has no backup yet."},
		{"backup is overdue", func(s *Status) {
			s.Backups = BackupStatus{LastSavedAt: testNow.Add(-48 * time.Hour), OverdueAt: testNow.Add(-time.Hour)}
		}, "backup_failing", "warning", "node 1", "overdue. Its last backup is from 22 November 2026"},
		{"API key expires", func(s *Status) {
			s.ExpiringKeys.Count = 1
			key := account.ExpiringKey{ID: "k", Account: "acme", ExpiresAt: testNow.Add(time.Hour)}
			s.ExpiringKeys.Earliest = []account.ExpiringKey{key}
		}, "key_expiring", "warning", "k", "of account acme is in use, and expires on 24 November 2026, 13:00 UTC."},
		{"platform key has expired", func(s *Status) {
			s.ExpiringKeys.Count = 12
			s.ExpiringKeys.Earliest = []account.ExpiringKey{{ID: "k", IsPlatformKey: true, ExpiresAt: testNow}}
		}, "key_expiring", "warning", "k", "expired on 24 November 2026, 12:00 UTC. It is one of 12 such keys"},
		{"certificate expires in 10 days", func(s *Status) {
			s.Raft.CertExpiresAt = testNow.Add(10 * 24 * time.Hour)
		}, "certificate_expiring", "warning", "", "4 December 2026"},
		{"certificate expires in an hour", func(s *Status) {
			s.Raft.CertExpiresAt = testNow.Add(time.Hour)
		}, "certificate_expiring", "critical", "", "forebay cluster certs"},
		{"CA expires in 80 days", func(s *Status) {
			s.Raft.CAExpiresAt = testNow.Add(80 * 24 * time.Hour)
		}, "certificate_expiring", "warning", "authority", "the nodes cannot connect to each other"},
		{"CA expires in 20 days", func(s *Status) {
			s.Raft.CAExpiresAt = testNow.Add(20 * 24 * time.Hour)
		}, "certificate_expiring", "critical", "authority", "--dir new-certs"},
		{"database clock skew", func(s *Status) {
			s.Store.ClockAheadSeconds = 90
		}, "clock_skew", "warning", "database", "90 s ahead of"},
		{"node clock skew", func(s *Status) {
			s.Raft.Members = append(s.Raft.Members, roster.Member{Node: 2, Reachable: true, ClockAheadSeconds: -2},
				roster.Member{Node: 3, Reachable: true, ClockAheadSeconds: .9})
		}, "clock_skew", "warning", "node 2", "2.0 s behind"},
		{"verification finds unqueued messages", func(s *Status) { s.WAL.UnqueuedMessages = 3 },
			"messages_missing", "critical", "", "--as-is"},
		{"verification finds missing messages", func(s *Status) {
			s.WAL.MissingMessages = 3
		}, "messages_missing", "critical", "", "forebay verify"},
		{"ready message is not sent", func(s *Status) {
			s.StuckMessages = []sink.StuckMessage{{Kind: sink.StuckKindNotSent, ID: message.ID{1}, Since: testNow}}
		}, "messages_waiting", "critical", "unsent",
			"01000000-0000-0000-0000-000000000000 has been ready to send since 12:00:00 UTC"},
		{"store is unreadable", func(s *Status) {
			s.StuckMessages = []sink.StuckMessage{
				{Kind: sink.StuckKindUnreadable, Since: testNow, Cause: "permission denied"},
			}
		}, "messages_waiting", "critical", "database",
			"are not being sent, because reading them from the store fails: permission denied."},
		{"store rejects a message", func(s *Status) {
			s.WAL.OldestAgeSeconds = 3600
			s.StuckMessages = []sink.StuckMessage{
				{Kind: sink.StuckKindStoreRejected, ID: message.ID{1}, Since: testNow},
			}
		}, "messages_waiting", "critical", "rejected", "restart this node to retry them"},
		{"WAL unreplicated", func(s *Status) {
			s.WAL.LacksReplica = true
		}, "cluster_degraded", "warning", "node 1", "forebay cluster status"},
	} {
		s := healthyStatus()
		test.change(&s)
		alerts := evaluateRules(s)
		if len(alerts) != 1 || alerts[0].Name != test.name || alerts[0].Severity != test.severity ||
			alerts[0].Subject != test.subject {
			t.Errorf("%s: got %+v", test.desc, alerts)
			continue
		}
		alert := alerts[0]
		seen[alert.Name] = true
		if sent := notificationsWithin(t, notificationDelay, s); !slices.ContainsFunc(sent, func(n Notification) bool {
			return n.Alert.key() == alert.key() && n.Alert.Remediation == alert.Remediation
		}) {
			t.Errorf("%s: after a minute, got the notifications %+v", test.desc, sent)
		}
		if strings.ContainsAny(alert.Summary+alert.Remediation, "{}") {
			t.Errorf("%s: a placeholder is left in %+v", test.desc, alert)
		}
		if !strings.Contains(alert.Summary+" "+alert.Remediation, test.wantText) ||
			!strings.HasSuffix(alert.Summary, ".") || !strings.HasSuffix(alert.Remediation, ".") {
			t.Errorf("%s: got %q and %q, want both to end with a period and one to contain %q",
				test.desc, alert.Summary, alert.Remediation, test.wantText)
		}
	}
	for _, name := range config.AlertNames {
		if !seen[name] {
			t.Errorf("no case raises %s", name)
		}
	}
	if len(seen) != len(config.AlertNames) {
		t.Errorf("rules raise alerts that are not in config.AlertNames: %v", seen)
	}
}

// The manual must list every alert name, because operators use the names to route notifications.
func TestManualListsEveryAlert(t *testing.T) {
	page, err := os.ReadFile("../../../packaging/doc/monitoring.md")
	if err != nil {
		t.Fatal(err)
	}
	_, table, found := strings.Cut(string(page), "| alert | severity | when |")
	for _, name := range config.AlertNames {
		if !found || !strings.Contains(table, "`"+name+"`") {
			t.Errorf("the manual's alert table does not list %s", name)
		}
	}
}

// Failing webhook URLs, however many, do not indicate a problem with the node as long as most other
// URLs work.
func TestSomeFailingWebhooksRaiseNoAlert(t *testing.T) {
	s := healthyStatus()
	s.Webhooks = WebhookStatus{
		EndpointCount: 5000, FailingEndpoints: 200, DisabledEndpoints: 40, NewlyFailingEndpoints: 12,
		Receivers: webhook.ReceiverCounts{Attempted: 1000, Failed: 100},
	}
	for i := range 200 {
		s.Breakers = append(s.Breakers,
			breaker.Status{Name: fmt.Sprintf("webhook:h%d:443", i), State: "open", Reason: "connection refused"})
	}
	if alerts := evaluateRules(s); len(alerts) != 0 {
		t.Errorf("got alerts %+v, want none", alerts)
	}
}

func TestConditionsThatNeedNoActionRaiseNoAlert(t *testing.T) {
	s := healthyStatus()
	s.Breakers = []breaker.Status{{Name: "email", State: "closed", ForcedState: "closed"}}
	s.WAL.RecoverableMessages = 3
	if alerts := evaluateRules(s); len(alerts) != 0 {
		t.Errorf("got alerts %+v, want none", alerts)
	}
}

// notificationsWithin returns what a new Monitor sends if the node keeps the given status.
func notificationsWithin(t *testing.T, d time.Duration, s Status) (sent []Notification) {
	var node fakeNode
	m := node.newMonitorWithWebhook(t, "http://receiver.test")
	node.status = s
	for tick := range int(d/tickInterval) + 1 {
		m.runTick(testNow.Add(time.Duration(tick)*tickInterval), tick)
	}
	return m.webhookNotifier.queue
}

func TestSilencedAlertDoesNotHideAnother(t *testing.T) {
	for _, test := range []struct {
		silenced, want string
		change         func(*Status)
	}{
		{"breaker_forced", "messages_waiting", func(s *Status) {
			s.Breakers = []breaker.Status{{Name: "database", State: "open", ForcedState: "open"}}
			s.WAL.OldestAgeSeconds = 90
		}},
	} {
		s, settings := healthyStatus(), testThresholds
		test.change(&s)
		for _, settings.Silenced = range [][]string{nil, {test.silenced}} {
			alerts := (&alertRuleEvaluator{Status: &s, thresholds: settings, now: testNow}).evaluate()
			isRaised := slices.ContainsFunc(alerts, func(a Alert) bool { return a.Name == test.want })
			if isRaised != (settings.Silenced != nil) {
				t.Errorf("with %v silenced, %s is raised: %v", settings.Silenced, test.want, isRaised)
			}
		}
	}
}
