package email

import (
	"slices"
	"testing"

	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// If the relay offers a SASL mechanism that does not work, the channel skips that mechanism and
// does not try it on the next connection. If the password is wrong, the channel tries each
// challenge-response mechanism once, but tries only one of the plaintext mechanisms. Trying the
// other plaintext mechanisms would add failed logins, which could make the relay lock the user out.
func TestBrokenAuthMechanismIsSkipped(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		tls, password       string
		brokenMechanisms    []string
		want                string
		wantTriedMechanisms []string
	}{
		"the first is broken": {TLSStartTLS, fakes.SMTPPassword, []string{"SCRAM-SHA-256"}, "sent",
			[]string{"SCRAM-SHA-256", "PLAIN", "PLAIN"}},
		"several are broken": {TLSNone, fakes.SMTPPassword, []string{"CRAM-MD5", "SCRAM-SHA-1"}, "sent",
			[]string{"SCRAM-SHA-1", "CRAM-MD5", "PLAIN", "PLAIN"}},
		"the last is broken": {TLSStartTLS, fakes.SMTPPassword, []string{"LOGIN"}, "sent",
			[]string{"PLAIN", "PLAIN"}},
		"wrong password": {TLSStartTLS, "wrong", []string{"LOGIN", "CRAM-MD5"}, "channel_stopped",
			[]string{"PLAIN", "PLAIN"}},
		"unsupported mechanism": {TLSStartTLS, fakes.SMTPPassword, []string{"GSSAPI"}, "sent",
			[]string{"PLAIN", "PLAIN"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			sim.Run(t, func(t *testing.T) {
				s := fakes.NewSMTPServer(t, fakes.SMTPOptions{
					NoTLS: test.tls == TLSNone, RejectingSASLMechanisms: test.brokenMechanisms,
				}, nil, nil)
				config := configFor(s)
				config.TLS, config.Password = test.tls, message.Secret(test.password)
				c := newTestChannel(t, config)
				for n := range 2 {
					_, err := c.Send(t.Context(), newDelivery(n, "a@example.org"))
					if got, _ := outcomeOf(t, err); got != test.want {
						t.Errorf("got %s, %v, want %s", got, err, test.want)
					}
					c.closeIdleConns()
				}
				if got := s.AuthMechanismsTried(); !slices.Equal(got, test.wantTriedMechanisms) {
					t.Errorf("tried %q, want %q", got, test.wantTriedMechanisms)
				}
			})
		})
	}
}
