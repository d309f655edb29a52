package email

import (
	"slices"
	"testing"

	"forebay/appliance/testenv/sim"
	"forebay/sink/sinktest"
	"forebay/wal/message"
)

// A SASL mechanism that the relay offers but that does not work is skipped, and is not tried again
// on the next connection. A wrong password is tried once with each challenge-response mechanism but
// with only one plaintext mechanism, because more attempts could lock the user out.
func TestAuthMechanismFallback(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		tls, password string
		broken        []string
		want          string
		tried         []string
	}{
		"the first is broken":   {TLSStartTLS, sinktest.SMTPPassword, []string{"SCRAM-SHA-256"}, "sent", []string{"SCRAM-SHA-256", "PLAIN", "PLAIN"}},
		"several are broken":    {TLSNone, sinktest.SMTPPassword, []string{"CRAM-MD5", "SCRAM-SHA-1"}, "sent", []string{"SCRAM-SHA-1", "CRAM-MD5", "PLAIN", "PLAIN"}},
		"the last is broken":    {TLSStartTLS, sinktest.SMTPPassword, []string{"LOGIN"}, "sent", []string{"PLAIN", "PLAIN"}},
		"wrong password":        {TLSStartTLS, "wrong", []string{"LOGIN", "CRAM-MD5"}, "channel_stopped", []string{"PLAIN", "PLAIN"}},
		"unsupported mechanism": {TLSStartTLS, sinktest.SMTPPassword, []string{"GSSAPI"}, "sent", []string{"PLAIN", "PLAIN"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				s := sinktest.NewSMTPServer(t, sinktest.SMTPOptions{NoTLS: test.tls == TLSNone, BrokenMechanisms: test.broken}, nil, nil)
				config := configFor(s)
				config.TLS, config.Password = test.tls, message.Secret(test.password)
				c := newTestChannel(t, config)
				for n := range 2 {
					_, err := c.Send(t.Context(), newDelivery(n, "a@example.org"))
					if got, _ := outcomeOf(t, err); got != test.want {
						t.Errorf("got %s, %v, want %s", got, err, test.want)
					}
					c.closeIdle()
				}
				if got := s.AuthMechanismsTried(); !slices.Equal(got, test.tried) {
					t.Errorf("tried %q, want %q", got, test.tried)
				}
			})
		})
	}
}
