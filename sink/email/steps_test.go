package email

import (
	"testing"
	"time"

	"forebay/raftstate/gate"
	"forebay/sink/sinktest"
	"forebay/sink/sinktest/step"
)

// TestSteps has the steps of RFC 5321 §4.5.3.2. At each, a relay may be slow, and gets the mail once; or silent for too long,
// gone, or odd, and then nobody waits for it any more. Only after the whole mail is it unknown whether it was taken. TestQuit has
// the last step.
func TestSteps(t *testing.T) {
	t.Parallel()
	const limit, slow = 3 * time.Second, 2 * time.Second // these stand for minutes
	times := steps{greeting: limit, command: limit, data: limit, block: limit, end: limit}
	for _, test := range []struct{ at, silent, cut, odd string }{
		{step.Greeting, "later", "later", "stopped"},
		{"EHLO", "later", "later", "sent"}, // to HELO
		{"STARTTLS", "later", "later", "stopped"},
		{"AUTH", "later", "later", "stopped"},
		{"MAIL", "later", "later", "later"},
		{"RCPT", "later", "later", "later"},
		{"DATA", "later", "later", "later"},
		{step.Content, "unknown", "unknown", "unknown"},
	} {
		for does, want := range map[step.Step]string{
			{At: test.at, Slow: slow}:      "sent",
			{At: test.at, Slow: 2 * limit}: test.silent,
			{At: test.at, Cut: true}:       test.cut,
			{At: test.at, Says: "moo"}:     test.odd,
		} {
			t.Run(test.at+" "+want, func(t *testing.T) {
				t.Parallel()
				sendThrough(t, does, times, want)
			})
		}
	}
	t.Run("all are slow", func(t *testing.T) { // together they take longer than any of them may
		t.Parallel()
		sendThrough(t, step.Step{At: step.Each, Slow: limit / 4}, times, "sent")
	})
}

func sendThrough(t *testing.T, does step.Step, times steps, want string) {
	t.Helper()
	plain, login := does.At != "STARTTLS", does.At == "AUTH"
	s := sinktest.NewSMTP(t, sinktest.SMTPOptions{Plain: plain, NoAuth: !login, Step: does}, nil, nil)
	config := configOf(s)
	if plain {
		config.TLS = TLSNone
	}
	if !login {
		config.Username = ""
	}
	c := newChannel(t, config)
	c.steps = times
	_, err := c.Send(t.Context(), delivery(1, "a@example.org"))
	got, fault := outcomeOf(t, err)
	taken := 0
	if want == "sent" || want == "unknown" {
		taken = 1
	}
	if got != want || s.Total() != taken {
		t.Errorf("%+v: got %s (%v) and %d mails, want %s and %d", does, got, err, s.Total(), want, taken)
	}
	if does.Slow > times.command && (fault.Code != "channel_timeout" || fault.Health != gate.Failure) {
		t.Errorf("%+v: got %+v, want a timeout of the relay", does, fault)
	}
}

// TestQuit: a mail that was sent stays sent, however a relay takes the goodbye. Connections that hang then are ended together.
func TestQuit(t *testing.T) {
	t.Parallel()
	for name, does := range map[string]step.Step{
		"slow":   {At: "QUIT", Slow: quitTime / 4},
		"silent": {At: "QUIT", Slow: time.Hour},
		"closed": {At: "QUIT", Cut: true},
		"odd":    {At: "QUIT", Says: "moo"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const connections = 8
			s := sinktest.NewSMTP(t, sinktest.SMTPOptions{Plain: true, NoAuth: true, Step: does}, nil, nil)
			config := configOf(s)
			config.TLS, config.Username = TLSNone, ""
			c := newChannel(t, config)
			var idle []*connection
			for n := range connections {
				if _, err := c.Send(t.Context(), delivery(n, "a@example.org")); err != nil {
					t.Fatal(err)
				}
				idle = append(idle, c.takeIdle())
			}
			for _, conn := range idle {
				c.put(conn, true)
			}
			began := time.Now()
			if err := c.Close(); err != nil {
				t.Error(err)
			}
			if took := time.Since(began); took > connections/2*quitTime || s.Total() != connections {
				t.Errorf("the goodbyes took %v, and the relay has %d mails, want %d", took, s.Total(), connections)
			}
		})
	}
}
