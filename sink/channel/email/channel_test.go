package email

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/fakes/step"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/wal/message"
)

// outcomeOf classifies an error from Send. It returns the name of the attempt's outcome, and the
// error as a sink.DeliveryError. The DeliveryError is zero if err is nil.
func outcomeOf(t *testing.T, err error) (string, sink.DeliveryError) {
	t.Helper()
	deliveryErr := sink.AsDeliveryError(err)
	if deliveryErr == nil {
		return "sent", sink.DeliveryError{}
	}
	return deliveryErr.Outcome.String(), *deliveryErr
}

// Each test case sets up one behavior of the SMTP relay. The case lists the expected outcome, error
// code and effect on the circuit breaker. It also gives the number of times that the relay should
// accept the email.
func TestRelayReplyClassification(t *testing.T) {
	const to = "someone@example.org"
	for _, test := range []struct {
		connectionFault, mailFault fakes.Fault
		want, code                 string
		isBreakerNeutral           bool
		wantAccepted               int
		// wantConnections is the number of connections opened in total after a second email is
		// sent. It is 1 if the second email reuses the first connection.
		wantConnections int
	}{
		{"", "", "sent", "", false, 1, 1},
		{"", "rcpt 550 5.1.1", "permanent_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 553 5.1.8", "unclassified_failure", "channel_auth", true, 0, 1},
		{"", "rcpt 450 4.1.8", "temporary_failure", "channel_auth", true, 0, 1},
		{"", "rcpt 550 5.1.2", "permanent_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 501 5.1.3", "permanent_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 551 5.1.6", "permanent_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 556 5.1.10", "permanent_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 550 5.2.1", "permanent_failure", "recipient_unreachable", true, 0, 1},
		{"", "rcpt 552 5.2.2", "temporary_failure", "recipient_unreachable", true, 0, 1},
		{"", "rcpt 550", "unclassified_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 550 5.0.0", "unclassified_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 550 5.1.0", "unclassified_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 554 5.7.1", "unclassified_failure", "refused_by_policy", true, 0, 1}, // the server denies relaying
		// Postfix sends "504 5.5.2" when it rejects the client's EHLO name.
		{"", "rcpt 504 5.5.2", "unclassified_failure", "invalid_recipient", true, 0, 1},
		{"", "rcpt 550 5.4.5", "unclassified_failure", "channel_restricted", true, 0, 1},
		{"", "rcpt 530 5.7.0", "unclassified_failure", "channel_auth", true, 0, 1},
		{"", "rcpt 450 4.2.2", "temporary_failure", "recipient_unreachable", true, 0, 1},
		{"", "rcpt 450", "temporary_failure", "recipient_unreachable", true, 0, 1},
		{"", "rcpt 450 4.2.0", "temporary_failure", "recipient_rate_limited", true, 0, 1},
		{"", "rcpt 451 4.7.1", "temporary_failure", "recipient_rate_limited", true, 0, 1},
		{"", "rcpt 451 4.3.0", "temporary_failure", "channel_unavailable", true, 0, 1},
		{"", "rcpt 452 4.3.1", "temporary_failure", "channel_unavailable", true, 0, 1},
		{"", "rcpt 552 5.5.3", "temporary_failure", "channel_unavailable", true, 0, 1},
		{"", "rcpt 421 4.3.2", "temporary_failure", "channel_unavailable", true, 0, 2},
		{"", "data 451 4.4.1", "temporary_failure", "channel_unavailable", true, 0, 1},
		{"", "data 554 5.7.1", "unclassified_failure", "refused_by_policy", true, 0, 1},
		{"", "data 554", "unclassified_failure", "invalid_content", true, 0, 1},
		{"", "data 552 5.3.4", "permanent_failure", "too_large", true, 0, 1},
		{"", "data 554 5.6.0", "permanent_failure", "invalid_content", true, 0, 1},
		{"", fakes.FaultDropAtRcpt, "temporary_failure", "channel_unavailable", false, 0, 2},
		{"", fakes.FaultDropInBody, "temporary_failure", "channel_unavailable", false, 0, 2},
		{"", fakes.FaultDropAfterData, "unknown", "channel_unavailable", false, 1, 2},
		{"", fakes.FaultHangAfterData, "unknown", "channel_timeout", false, 1, 2},
		{"", fakes.FaultDropAfterReply, "sent", "", false, 1, 2},
		{"greet 421", "", "temporary_failure", "channel_unavailable", false, 0, 2},
		{"greet 554", "", "channel_stopped", "channel_auth", true, 0, 2},
		{"auth 535 5.7.8", "", "channel_stopped", "channel_auth", true, 0, 2},
		{"auth 454 4.7.0", "", "temporary_failure", "channel_unavailable", false, 0, 2},
		{"mail 550 5.1.8", "", "unclassified_failure", "channel_auth", true, 0, 2},
		{"mail 550 5.7.1", "", "unclassified_failure", "channel_auth", true, 0, 2},
		{"mail 452 4.3.1", "", "temporary_failure", "channel_unavailable", true, 0, 2},
		{fakes.FaultHangAtHelo, "", "temporary_failure", "channel_timeout", false, 0, 2},
	} {
		t.Run(fmt.Sprint(test.connectionFault, test.mailFault), func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				rules, connectionFaults := fakes.NewFaultRules(t, 1), fakes.NewFaultRules(t, 1)
				if test.mailFault != "" {
					rules.ForFirstRequests(1, test.mailFault)
				}
				if test.connectionFault != "" {
					connectionFaults.ForFirstRequests(1, test.connectionFault)
				}
				s := fakes.NewSMTPServer(t, fakes.SMTPOptions{}, rules, connectionFaults)
				c := newTestChannel(t, configFor(s))
				d := newDelivery(1, to)
				if test.mailFault == fakes.FaultDropInBody {
					d.Record.Body = strings.Repeat("much text ", 1_600_000) // larger than the socket buffers can hold
				}
				const timeout = time.Minute
				start := time.Now()
				ctx, cancel := context.WithTimeout(t.Context(), timeout)
				defer cancel()
				_, err := c.Send(ctx, d)
				got, deliveryErr := outcomeOf(t, err)
				if got != test.want || deliveryErr.Code != test.code ||
					(err != nil && deliveryErr.BreakerResult == breaker.OutcomeNeutral) != test.isBreakerNeutral {
					t.Fatalf("got %s, %s, breaker result %v (%v); want %s, %s, neutral %v", got, deliveryErr.Code,
						deliveryErr.BreakerResult, err, test.want, test.code, test.isBreakerNeutral)
				}
				var wantElapsed time.Duration
				if test.code == "channel_timeout" {
					wantElapsed = timeout
				}
				if elapsed := time.Since(start); elapsed != wantElapsed {
					t.Errorf("the attempt took %v, want %v", elapsed, wantElapsed)
				}
				if err != nil && (deliveryErr.Cause == nil || strings.Contains(err.Error(), to)) {
					t.Errorf("the error has no cause or reveals the recipient: %v", err)
				}
				if n := s.TimesAccepted(d.Record.ID.String()); n != test.wantAccepted {
					t.Errorf("the relay accepted the email %d times, want %d", n, test.wantAccepted)
				}
				if injectedFaults := rules.InjectionCount(test.mailFault) +
					connectionFaults.InjectionCount(test.connectionFault); test.mailFault+test.connectionFault != "" &&
					injectedFaults != 1 {
					t.Errorf("the fault was injected %d times, want 1", injectedFaults)
				}
				if _, err := c.Send(t.Context(), newDelivery(2, to)); err != nil {
					t.Errorf("send the next email: %v", err)
				}
				if s.ConnectionCount() != test.wantConnections {
					t.Errorf("%d connections, want %d", s.ConnectionCount(), test.wantConnections)
				}
				if violations := s.Violations(); len(violations) > 0 {
					t.Errorf("a real relay would reject the session: %q", violations)
				}
			})
		})
	}
}

func TestTLSAndAuthModes(t *testing.T) {
	for name, test := range map[string]struct {
		relay  fakes.SMTPOptions
		config func(*Config)
		want   string
	}{
		"starttls": {fakes.SMTPOptions{}, func(c *Config) {}, "sent"},
		"implicit": {fakes.SMTPOptions{ImplicitTLS: true}, func(c *Config) {
			c.TLS = TLSImplicit
		}, "sent"},
		"none on loopback":     {fakes.SMTPOptions{NoTLS: true}, func(c *Config) { c.TLS = TLSNone }, "sent"},
		"no login":             {fakes.SMTPOptions{NoAuth: true}, func(c *Config) { c.Username = "" }, "sent"},
		"starttls not offered": {fakes.SMTPOptions{NoTLS: true}, func(c *Config) {}, "channel_stopped"},
		"unknown certificate": {fakes.SMTPOptions{}, func(c *Config) {
			c.TLSConfig = nil
		}, "channel_stopped"},
		"unknown certificate, implicit": {fakes.SMTPOptions{ImplicitTLS: true}, func(c *Config) {
			c.TLS, c.TLSConfig = TLSImplicit, nil
		}, "channel_stopped"},
		"wrong password": {fakes.SMTPOptions{}, func(c *Config) {
			c.Password = "wrong"
		}, "channel_stopped"},
		"connection refused": {fakes.SMTPOptions{}, func(c *Config) { c.Port = 1 }, "temporary_failure"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				s := fakes.NewSMTPServer(t, test.relay, nil, nil)
				config := configFor(s)
				test.config(&config)
				_, err := newTestChannel(t, config).Send(t.Context(), newDelivery(1, "a@example.org"))
				if got, _ := outcomeOf(t, err); got != test.want {
					t.Errorf("got %s (%v), want %s", got, err, test.want)
				}
			})
		})
	}
}

// Without TLS, the channel connects only to private addresses and never to a public one.
func TestPlaintextIsOnlyAllowedToPrivateAddresses(t *testing.T) {
	t.Parallel()
	for address, isPublic := range map[string]bool{"127.0.0.1:25": false, "10.1.2.3:25": false, "192.168.0.1:25": false,
		"100.64.0.1:25": false,
		"[::1]:25":      false, "[fd00::1]:25": false, "[::ffff:10.0.0.1]:25": false, "[fe80::1%eth0]:25": false,
		"8.8.8.8:25": true, "[2001:4860:4860::8888]:25": true} {
		if err := requirePrivateAddr(netip.MustParseAddrPort(address), netip.Addr{}); (err != nil) != isPublic {
			t.Errorf("%s: %v", address, err)
		}
	}
	// The address is rejected before any packet is sent.
	c := newTestChannel(t, Config{
		Settings: Settings{Host: "8.8.8.8", Port: 25, TLS: TLSNone, From: "a@example.org", HeloName: "a.example.org"},
	})
	_, err := c.Send(t.Context(), newDelivery(1, "a@example.org"))
	if got, _ := outcomeOf(t, err); got != "channel_stopped" || !strings.Contains(err.Error(), "channels.email.tls") {
		t.Errorf("got %s, %v", got, err)
	}
}

func TestHeloNameIsFullyQualified(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		for host, want := range map[string]string{"mail.example.org": "mail.example.org",
			"3f2a9c": "3f2a9c.sender.example", "localhost": "localhost.sender.example",
			"localhost.localdomain": "localhost.sender.example", "": "localhost.sender.example"} {
			if got := qualifyHostname(t.Context(), fakes.Resolver(t), host, "sender.example"); got != want {
				t.Errorf("%q: got %q, want %q", host, got, want)
			}
		}
	})
}

// The channel opens no more connections than there are concurrent Send calls, and delivers each
// email exactly once.
func TestConnectionsAreReused(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s := fakes.NewSMTPServer(t, fakes.SMTPOptions{}, nil, nil)
		c := newTestChannel(t, configFor(s))
		var wg sync.WaitGroup
		for workerIndex := range 2 {
			wg.Go(func() {
				for n := workerIndex; n < 150; n += 2 {
					sendResult, err := c.Send(t.Context(), newDelivery(n, "a@example.org"))
					if err != nil || !strings.HasPrefix(sendResult.ProviderID, "Q") {
						t.Errorf("email %d: got %+v, %v", n, sendResult, err)
					}
				}
			})
		}
		wg.Wait()
		for id, times := range s.AcceptedCounts() {
			if times != 1 {
				t.Errorf("%s was accepted %d times, want 1", id, times)
			}
		}
		if s.TotalAccepted() != 150 || s.ConnectionCount() > 2 {
			t.Errorf("got %d emails over %d connections", s.TotalAccepted(), s.ConnectionCount())
		}
	})
}

// If the relay has closed an idle connection, Send reconnects within the same attempt.
func TestClosedIdleConnectionDoesNotFailAttempt(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s := fakes.NewSMTPServer(t, fakes.SMTPOptions{}, nil, nil)
		s.MaxEmailsPerConn = 1
		config := configFor(s)
		c := newTestChannel(t, config)
		for n := range 5 {
			if _, err := c.Send(t.Context(), newDelivery(n, "a@example.org")); err != nil {
				t.Errorf("email %d: %v", n, err)
			}
		}
		if s.TotalAccepted() != 5 || s.ConnectionCount() != 5 {
			t.Errorf("got %d emails over %d connections", s.TotalAccepted(), s.ConnectionCount())
		}
	})
}

// What the relay has said about the recipients on an exhausted connection no longer applies.
func TestEmailGoesToAllRecipientsOnNewConnection(t *testing.T) {
	for command, count := range map[string]int{"RCPT": 2, "DATA": 1} {
		sim.Run(t, func(t *testing.T) {
			limit := fakes.ConnLimit{Command: command, Count: count, Reply: "452 4.4.5 Too many per session"}
			s := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, ConnLimit: limit}, nil, nil)
			config := configFor(s)
			config.TLS = TLSNone
			c := newTestChannel(t, config)

			for n := range 2 {
				d := newDelivery(n, "a@example.org")
				d.Record.Parts = &message.ChannelFields{CC: []string{"b@example.org"}}
				d.Record.RecipientStates = []message.RecipientState{
					{Address: "a@example.org", Status: message.Queued},
					{Address: "b@example.org", Status: message.Queued},
				}
				if _, err := c.Send(t.Context(), d); err != nil {
					t.Fatalf("%s: email %d: %v", command, n, err)
				}
				if to := s.RecentEmails()[n].To; to != "a@example.org b@example.org" {
					t.Errorf("%s: email %d went to %q", command, n, to)
				}
			}
		})
	}
}

func TestEmailIsNotWrittenTwiceInOneAttempt(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		fault := step.Fault{At: step.ContentStep, Reply: "452 4.4.5 Too many per session"}
		s := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, StepFault: fault},
			fakes.NewFaultRules(t, 1).ForFirstRequests(1, "rcpt 550 5.1.1"), nil)
		config := configFor(s)
		config.TLS = TLSNone
		c := newTestChannel(t, config)

		for n := range 2 { // the first leaves an idle connection
			_, _ = c.Send(t.Context(), newDelivery(n, "a@example.org"))
		}
		if s.ConnectionCount() != 1 || c.takeIdleConn() != nil {
			t.Errorf("got %d connections, want one that is closed", s.ConnectionCount())
		}
	})
}

func TestParseQueueID(t *testing.T) {
	for response, want := range map[string]string{
		"2.0.0 Ok: queued as 4F2A1B":                                      "4F2A1B",
		"OK id=1tF3ab-000A1b-2x":                                          "1tF3ab-000A1b-2x",
		"2.0.0 Ok: queued as <abc@d> (q=2)":                               "abc@d",
		"2.0.0 OK  1795432800 a1 - gsmtp":                                 "",
		"Ok 010201953e66541f-a46c5c6a-d68b-4771-96f9-70063b13684a-000000": "010201953e66541f-a46c5c6a-d68b-4771-96f9-70063b13684a-000000",
		"2.0.0 OK: <0a1b2c3d-4e5f-6071-8293-a4b5c6d7e8f9>":                "0a1b2c3d-4e5f-6071-8293-a4b5c6d7e8f9",
		"Ok: Queued As 4f2A":                                              "4f2A",
		"OK ID=4f2A":                                                      "4f2A",
		"2.6.0 <a@b> [InternalId=7] Queued mail for delivery":             "",
		"2.0.0 Ok accepted":                                               "",
		"queued as " + strings.Repeat("x", 200):                           "",
		"":                                                                "",
	} {
		if got := parseQueueID(response); got != want {
			t.Errorf("%q: got %q, want %q", response, got, want)
		}
	}
}
