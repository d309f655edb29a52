package main

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/monitor"
	"forebay/raftstate/breaker"
	"forebay/raftstate/roster"
	"forebay/sink/channel/webhook"
	"forebay/sink/dispatch"
)

// An open breaker for one webhook host must not look like an open breaker for the whole channel.
func TestStatusDistinguishesHostBreakersFromChannelBreaker(t *testing.T) {
	host := breaker.Status{Name: "webhook:a.example:443", State: "open"}
	for channelState, want := range map[breaker.CircuitState]string{
		breaker.StateClosed: "breaker open for some hosts;", breaker.StateOpen: "breaker open;",
	} {
		var out strings.Builder
		printStatus(&out, monitor.Status{Channels: []dispatch.ChannelStats{{Name: "webhook", BreakerState: "open"}},
			Breakers: []breaker.Status{{Name: "webhook", State: channelState}, host}})
		if !strings.Contains(out.String(), want) {
			t.Errorf("with the channel's own breaker %s, want %q in:\n%s", channelState, want, &out)
		}
	}
}

func TestStatusWarnsOfUnreplicatedWAL(t *testing.T) {
	for _, unreplicated := range []bool{true, false} {
		var out strings.Builder
		printStatus(&out, monitor.Status{WAL: monitor.WALStatus{LacksReplica: unreplicated}})
		if strings.Contains(out.String(), "NOT REPLICATED") != unreplicated {
			t.Errorf("unreplicated = %v, but the status is:\n%s", unreplicated, &out)
		}
	}
}

func TestStatusPrintsZeroWaitingOnlyIfThatIsKnown(t *testing.T) {
	email := monitor.ChannelDeliveries{Name: "email"}
	email.Waiting.Count, email.Waiting.OldestSeconds = 6, 50
	partial := monitor.Accuracy{Uncounted: []string{"node 2"}}
	for want, deliveries := range map[string]monitor.Deliveries{
		"\t0 waiting":                  {},
		"unknown number waiting":       {Accuracy: partial},
		"at least 6 waiting":           {Total: email, Accuracy: partial},
		"about 6 waiting":              {Total: email, Accuracy: monitor.Accuracy{Estimated: true}},
		"email: 6 waiting, oldest 50s": {Channels: []monitor.ChannelDeliveries{email}},
	} {
		var out strings.Builder
		printStatus(&out, monitor.Status{Deliveries: deliveries})
		if !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}

func TestStatusSaysWhatIsKnownAboutAnOutage(t *testing.T) {
	s := monitor.Status{
		Alerts:           []monitor.Alert{{Name: "disk", Summary: "Full.", HasEnded: true}},
		Channels:         []dispatch.ChannelStats{{Name: "texts", SentCount: 50, FailedCount: 2}},
		FailingProviders: []roster.FailingProvider{{Provider: "texts", Cause: "503"}},
		Store:            monitor.StoreStatus{ReadOnly: true},
	}
	s.Deliveries.Total.LastHour.Sent = 60
	s.Deliveries.Hour.UncountedNodes = []uint16{3}

	var out strings.Builder
	printStatus(&out, s)
	for _, want := range []string{
		"just ended\tdisk: Full.", "failing\tprovider texts", "0/s, FAILING", "READ-ONLY",
		"at least 60 sent, at least 0 failed", "at least 50 sent, at least 2 failed", "node 3's",
	} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}

// statusWithCustomers returns the status of a node with a provider for each customer. A failing
// customer also has a failing receiver, and failing credentials for the provider "sms".
func statusWithCustomers(healthy, failing int) monitor.Status {
	s := monitor.Status{Channels: []dispatch.ChannelStats{{Name: "sms", BreakerState: "open"}}}
	for i := range healthy {
		s.Channels = append(s.Channels,
			dispatch.ChannelStats{Name: fmt.Sprint("good", i), BreakerState: "closed"})
	}
	receivers := &s.Webhooks.FailingReceiverBacklog
	for i := range failing {
		name := fmt.Sprint("bad", i)
		s.Channels = append(s.Channels,
			dispatch.ChannelStats{Name: name, StopReason: "401", QueuedCount: i})
		s.Alerts = append(s.Alerts, monitor.Alert{Name: "channel_stopped", Subject: name})
		s.FailingAccounts.Top = append(s.FailingAccounts.Top,
			monitor.FailingAccount{Account: name, Provider: "sms"})
		receivers.TopReceivers = append(receivers.TopReceivers, webhook.FailingReceiver{Host: name})
	}
	s.FailingAccounts.Count, receivers.ReceiverCount = failing, failing
	s.Alerts = append(s.Alerts, monitor.Alert{Name: "clock_skew"})
	return s
}

func TestStatusDoesNotGrowWithCustomers(t *testing.T) {
	var few, many strings.Builder
	printStatus(&few, statusWithCustomers(10, 10))
	printStatus(&many, statusWithCustomers(1000, 300))
	if strings.Count(many.String(), "\n") != strings.Count(few.String(), "\n") {
		t.Errorf("the status grew from:\n%s\nto:\n%s", &few, &many)
	}
	for _, want := range []string{
		"also channel_stopped: bad3, bad4, bad5, bad6, bad7 and 292 more", "clock_skew",
		"receivers\t300 failing", "bad0 at sms", "bad299\t0/s, STOPPED",
		"accounts\t300 failing (0 because of their own credentials)",
		"295 more in need of attention, 1001 healthy",
	} {
		if !strings.Contains(many.String(), want) {
			t.Errorf("want %q in:\n%s", want, &many)
		}
	}
}

func TestStatusDistinguishesAccountBreakersFromProviderBreaker(t *testing.T) {
	var out strings.Builder
	printStatus(&out, statusWithCustomers(0, 1))
	if want := "sms\t0/s, breaker open for some accounts;"; !strings.Contains(out.String(), want) {
		t.Errorf("want %q in:\n%s", want, &out)
	}
}

// In development mode, the channels that capture messages are not providers.
func TestStatusDoesNotCountChannelsAsProviders(t *testing.T) {
	for providers, want := range map[int]string{
		0: "http\t0/s, healthy;", 1: "good0\t0/s", 9: "providers\t10 healthy",
	} {
		s := statusWithCustomers(providers, 0)
		for _, name := range []string{"email", "http", "webhook", "whatsapp"} {
			s.Channels = append(s.Channels, dispatch.ChannelStats{Name: name})
		}
		var out strings.Builder
		if printStatus(&out, s); !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}

// VerifiedAt stays at the last verification that found everything.
func TestStatusDoesNotDenyThatMessagesAreMissing(t *testing.T) {
	for want, l := range map[string]monitor.WALStatus{
		"3 messages are MISSING":                        {MissingMessages: 3},
		"4 messages are MISSING":                        {MissingMessages: 4, RecoverableMessages: 1},
		"5 pending messages are MISSING from the queue": {UnqueuedMessages: 5},
	} {
		l.VerifiedAt = time.Now()
		var out strings.Builder
		printStatus(&out, monitor.Status{WAL: l})
		if !strings.Contains(out.String(), want) || strings.Contains(out.String(), "no messages missing") {
			t.Errorf("want only %q in:\n%s", want, &out)
		}
	}
}

func TestProviderRateIsRoundedAndHasUnit(t *testing.T) {
	var out strings.Builder
	printProviderFields(&out, dispatch.ChannelStats{SendRate: 0.20279106499732605})
	if want := "rate\t0.2/s\n"; !strings.Contains(out.String(), want) {
		t.Errorf("want %q in:\n%s", want, &out)
	}
}

func TestProviderCountsAreMarkedAsLowerBounds(t *testing.T) {
	var out strings.Builder
	partial := dispatch.ChannelStats{Name: "a", SentCount: 5, AreCountsPartial: true}
	printProviderFields(&out, partial)
	printProviderList(&out, map[string]any{"data": []dispatch.ChannelStats{partial, {SentCount: 7}}})
	for _, want := range []string{"sent\tat least 5\n", "\tat least 5\tat least 0\t", "\t7\t0\t"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}

func TestMessageListSaysWhatBecameOfAResend(t *testing.T) {
	var out strings.Builder
	printMessageList(&out, map[string]any{"data": []map[string]any{
		{"status": "failed", "resend": map[string]any{"outcome": "arrived"}}, {"status": "expired"}}})
	for _, want := range []string{"\tfailed, resend arrived\t", "\texpired\t"} {
		if !strings.Contains(out.String(), want) {
			t.Errorf("want %q in:\n%s", want, &out)
		}
	}
}

// A provider also accepts a message for a phone that is off.
func TestStatusDoesNotCallAcceptedMessagesDelivered(t *testing.T) {
	var s monitor.Status
	s.Deliveries.Total.LastHour.Sent = 3
	var out strings.Builder
	if printStatus(&out, s); !strings.Contains(out.String(), "last hour: 3 sent, 0 failed") {
		t.Errorf("want 3 sent messages in:\n%s", &out)
	}
}
