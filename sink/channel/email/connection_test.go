package email

import (
	"strings"
	"testing"
	"time"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/fakes/step"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
)

// The test covers each of the SMTP steps in RFC 5321 §4.5.3.2. If the relay is slow at a step but
// stays within that step's timeout, the email must be sent exactly once. If the relay exceeds the
// timeout, drops the connection or sends a malformed reply, the attempt must end immediately. The
// outcome of such an attempt is "unknown" only if the whole message had already been sent.
//
// The QUIT step is covered by TestSMTPQuitFailureIsHarmless.
func TestEachSMTPStepHasItsOwnTimeout(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		at                                         string
		timeout                                    time.Duration
		wantOnTimeout, wantOnDrop, wantOnMalformed string
	}{
		{step.GreetingStep, 5 * time.Minute, "temporary_failure", "temporary_failure", "channel_stopped"},
		// After a malformed reply to EHLO, the client falls back to HELO, so the email is still
		// sent.
		{"EHLO", 5 * time.Minute, "temporary_failure", "temporary_failure", "sent"},
		{"STARTTLS", 5 * time.Minute, "temporary_failure", "temporary_failure", "channel_stopped"},
		{"AUTH", 5 * time.Minute, "temporary_failure", "temporary_failure", "channel_stopped"},
		{"MAIL", 5 * time.Minute, "temporary_failure", "temporary_failure", "temporary_failure"},
		{"RCPT", 5 * time.Minute, "temporary_failure", "temporary_failure", "temporary_failure"},
		{"DATA", 2 * time.Minute, "temporary_failure", "temporary_failure", "temporary_failure"},
		{step.ContentStep, 10 * time.Minute, "unknown", "unknown", "unknown"},
	} {
		for name, c := range map[string]struct {
			stepFault step.Fault
			want      string
		}{
			"slow":      {step.Fault{At: test.at, Delay: test.timeout - time.Second}, "sent"},
			"timeout":   {step.Fault{At: test.at, Delay: time.Hour}, test.wantOnTimeout},
			"dropped":   {step.Fault{At: test.at, DropConnection: true}, test.wantOnDrop},
			"malformed": {step.Fault{At: test.at, Reply: "moo"}, test.wantOnMalformed},
		} {
			t.Run(test.at+" "+name, func(t *testing.T) {
				t.Parallel()
				sim.Run(t, func(t *testing.T) {
					deliveryErr, elapsed := sendWithStepFault(t, c.stepFault, c.want)
					if want := min(c.stepFault.Delay, test.timeout); elapsed != want {
						t.Errorf("the attempt took %v, want %v", elapsed, want)
					}
					if name == "timeout" &&
						(deliveryErr.Code != "channel_timeout" || deliveryErr.BreakerResult != breaker.OutcomeFailure) {
						t.Errorf("got %+v, want a timeout that counts against the relay's breaker", deliveryErr)
					}
				})
			})
		}
	}
	t.Run("all are slow", func(t *testing.T) { // The steps together take longer than the timeout of any single step.
		t.Parallel()
		sim.Run(t, func(t *testing.T) {
			const delay = 2*time.Minute - time.Second
			// Six steps are delayed: the greeting, EHLO, MAIL, RCPT, DATA and the content.
			if _, elapsed := sendWithStepFault(t, step.Fault{At: step.EveryStep, Delay: delay},
				"sent"); elapsed != 6*delay {
				t.Errorf("the attempt took %v, want %v", elapsed, 6*delay)
			}
		})
	})
}

// sendWithStepFault sends an email through a faulty SMTP relay. At the SMTP step given in
// stepFault, the relay delays, drops or garbles its reply. sendWithStepFault checks that the
// attempt's outcome equals want, and returns the delivery error, if any, and the duration of the
// attempt.
func sendWithStepFault(t *testing.T, stepFault step.Fault, want string) (sink.DeliveryError, time.Duration) {
	t.Helper()
	noTLS, needsLogin := stepFault.At != "STARTTLS", stepFault.At == "AUTH"
	s := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: noTLS, NoAuth: !needsLogin, StepFault: stepFault}, nil, nil)
	config := configFor(s)
	if noTLS {
		config.TLS = TLSNone
	}
	if !needsLogin {
		config.Username = ""
	}
	c := newTestChannel(t, config)
	start := time.Now()
	_, err := c.Send(t.Context(), newDelivery(1, "a@example.org"))
	got, deliveryErr := outcomeOf(t, err)
	wantAcceptedCount := 0
	if want == "sent" || want == "unknown" {
		wantAcceptedCount = 1
	}
	if got != want || s.TotalAccepted() != wantAcceptedCount {
		t.Errorf("%+v: got %s (%v) and %d emails, want %s and %d",
			stepFault, got, err, s.TotalAccepted(), want, wantAcceptedCount)
	}
	return deliveryErr, time.Since(start)
}

// An email that the relay has accepted counts as sent, even if the relay then mishandles QUIT. If
// several connections hang at QUIT, Close waits for them concurrently.
func TestSMTPQuitFailureIsHarmless(t *testing.T) {
	t.Parallel()
	for name, stepFault := range map[string]step.Fault{
		"slow":      {At: "QUIT", Delay: quitTimeout / 4},
		"timeout":   {At: "QUIT", Delay: time.Hour},
		"closed":    {At: "QUIT", DropConnection: true},
		"malformed": {At: "QUIT", Reply: "moo"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				const connectionCount = 8
				s := fakes.NewSMTPServer(t,
					fakes.SMTPOptions{NoTLS: true, NoAuth: true, StepFault: stepFault}, nil, nil)
				config := configFor(s)
				config.TLS, config.Username = TLSNone, ""
				c := newTestChannel(t, config)
				var idle []*connection
				for n := range connectionCount {
					if _, err := c.Send(t.Context(), newDelivery(n, "a@example.org")); err != nil {
						t.Fatal(err)
					}
					idle = append(idle, c.takeIdleConn())
				}
				for _, conn := range idle {
					c.releaseConn(conn, true)
				}
				start := time.Now()
				if err := c.Close(); err != nil {
					t.Error(err)
				}
				if elapsed := time.Since(start); elapsed != min(stepFault.Delay, quitTimeout) ||
					s.TotalAccepted() != connectionCount {
					t.Errorf("Close took %v and the relay accepted %d emails, want %v and %d",
						elapsed, s.TotalAccepted(), min(stepFault.Delay, quitTimeout), connectionCount)
				}
			})
		})
	}
}

func TestErrorForUsualPortNamesAlternatives(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		for port, wantHint := range map[int]bool{25: true, 465: true, 587: true, 2525: false} {
			settings := Settings{Host: "127.0.0.1", Port: port, From: fromAddress, TLS: TLSStartTLS}
			c := newTestChannel(t, Config{Settings: settings})
			_, err := c.Send(t.Context(), newDelivery(1, "a@example.org"))
			outcome, _ := outcomeOf(t, err)
			if outcome != "temporary_failure" || strings.Contains(err.Error(), "2587") != wantHint {
				t.Errorf("port %d: got %s, %v", port, outcome, err)
			}
		}
	})
}

func TestPort465ImpliesImplicitTLS(t *testing.T) {
	for setting, want := range map[string]string{TLSStartTLS: TLSImplicit, TLSNone: TLSNone} {
		settings := Settings{Host: "127.0.0.1", Port: 465, From: fromAddress, TLS: setting}
		if got := newTestChannel(t, Config{Settings: settings}).config.TLS; got != want {
			t.Errorf("%s: got %s, want %s", setting, got, want)
		}
	}
}
