package email

import (
	"testing"
	"time"

	"forebay/appliance/testenv/sim"
	"forebay/raftstate/breaker"
	"forebay/sink"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/step"
)

// TestSteps has the steps of RFC 5321 §4.5.3.2. At each, a relay may be slow, and gets the mail once; or silent for too long,
// gone, or odd, and then nobody waits for it any more. Only after the whole mail is it unknown whether it was taken. TestQuit has
// the last step.
func TestSteps(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		at               string
		timeout          time.Duration
		silent, cut, odd string
	}{
		{step.Greeting, 5 * time.Minute, "temporary_failure", "temporary_failure", "channel_stopped"},
		{"EHLO", 5 * time.Minute, "temporary_failure", "temporary_failure", "sent"}, // to HELO
		{"STARTTLS", 5 * time.Minute, "temporary_failure", "temporary_failure", "channel_stopped"},
		{"AUTH", 5 * time.Minute, "temporary_failure", "temporary_failure", "channel_stopped"},
		{"MAIL", 5 * time.Minute, "temporary_failure", "temporary_failure", "temporary_failure"},
		{"RCPT", 5 * time.Minute, "temporary_failure", "temporary_failure", "temporary_failure"},
		{"DATA", 2 * time.Minute, "temporary_failure", "temporary_failure", "temporary_failure"},
		{step.Content, 10 * time.Minute, "unknown", "unknown", "unknown"},
	} {
		for name, c := range map[string]struct {
			does step.Fault
			want string
		}{
			"slow":   {step.Fault{At: test.at, Delay: test.timeout - time.Second}, "sent"},
			"silent": {step.Fault{At: test.at, Delay: time.Hour}, test.silent},
			"cut":    {step.Fault{At: test.at, Drop: true}, test.cut},
			"odd":    {step.Fault{At: test.at, Reply: "moo"}, test.odd},
		} {
			t.Run(test.at+" "+name, func(t *testing.T) {
				t.Parallel()
				sim.Run(t, func(t *testing.T) {
					fault, elapsed := sendThrough(t, c.does, c.want)
					if want := min(c.does.Delay, test.timeout); elapsed != want {
						t.Errorf("the attempt took %v, want %v", elapsed, want)
					}
					if name == "silent" && (fault.Code != "channel_timeout" || fault.BreakerResult != breaker.Failure) {
						t.Errorf("got %+v, want a timeout of the relay", fault)
					}
				})
			})
		}
	}
	t.Run("all are slow", func(t *testing.T) { // together they take longer than any of them may
		t.Parallel()
		sim.Run(t, func(t *testing.T) {
			const delay = 2*time.Minute - time.Second
			// The greeting, EHLO, MAIL, RCPT, DATA and the content.
			if _, elapsed := sendThrough(t, step.Fault{At: step.Every, Delay: delay}, "sent"); elapsed != 6*delay {
				t.Errorf("the attempt took %v, want %v", elapsed, 6*delay)
			}
		})
	})
}

// sendThrough sends a mail through a relay that misbehaves at one step and checks the outcome. It
// returns the fault, if any, and the duration of the attempt.
func sendThrough(t *testing.T, does step.Fault, want string) (sink.DeliveryError, time.Duration) {
	t.Helper()
	plain, login := does.At != "STARTTLS", does.At == "AUTH"
	s := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: plain, NoAuth: !login, StepFault: does}, nil, nil)
	config := configOf(s)
	if plain {
		config.TLS = TLSNone
	}
	if !login {
		config.Username = ""
	}
	c := newChannel(t, config)
	began := time.Now()
	_, err := c.Send(t.Context(), delivery(1, "a@example.org"))
	got, fault := outcomeOf(t, err)
	taken := 0
	if want == "sent" || want == "unknown" {
		taken = 1
	}
	if got != want || s.TotalAccepted() != taken {
		t.Errorf("%+v: got %s (%v) and %d mails, want %s and %d", does, got, err, s.TotalAccepted(), want, taken)
	}
	return fault, time.Since(began)
}

// TestQuit: a mail that was sent stays sent, however a relay takes the goodbye. Connections that hang then are ended together.
func TestQuit(t *testing.T) {
	t.Parallel()
	for name, does := range map[string]step.Fault{
		"slow":   {At: "QUIT", Delay: quitTimeout / 4},
		"silent": {At: "QUIT", Delay: time.Hour},
		"closed": {At: "QUIT", Drop: true},
		"odd":    {At: "QUIT", Reply: "moo"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				const connections = 8
				s := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: true, NoAuth: true, StepFault: does}, nil, nil)
				config := configOf(s)
				config.TLS, config.Username = TLSNone, ""
				c := newChannel(t, config)
				var idle []*connection
				for n := range connections {
					if _, err := c.Send(t.Context(), delivery(n, "a@example.org")); err != nil {
						t.Fatal(err)
					}
					idle = append(idle, c.takeIdleConn())
				}
				for _, conn := range idle {
					c.releaseConn(conn, true)
				}
				began := time.Now()
				if err := c.Close(); err != nil {
					t.Error(err)
				}
				if took := time.Since(began); took != min(does.Delay, quitTimeout) || s.TotalAccepted() != connections {
					t.Errorf("the goodbyes took %v, and the relay has %d mails, want %v and %d", took, s.TotalAccepted(), min(does.Delay, quitTimeout), connections)
				}
			})
		})
	}
}
