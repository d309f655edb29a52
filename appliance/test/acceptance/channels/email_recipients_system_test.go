//go:build system

package channels

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/fakes"
)

// Real relays reply 452 to the recipients beyond their limit.
func TestRealRelayWithRecipientLimitGetsEveryRecipientOnce(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(*testing.T, fakes.ForwardingRelay) (port int){
		"Exim": func(t *testing.T, r fakes.ForwardingRelay) int { return r.StartExim(t, "") },
		"Postfix": func(t *testing.T, r fakes.ForwardingRelay) int {
			return r.StartPostfix(t, "../../../../bin/postfix")
		},
	} {
		t.Run(name, func(t *testing.T) {
			aliases := filepath.Join(fakes.NewWorldReadableDir(t), "aliases")
			must(t, "write the aliases", os.WriteFile(aliases, nil, 0o644))
			nextHop := fakes.NewSMTPServer(t,
				fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
			port := start(t, fakes.ForwardingRelay{LocalDomain: "sender.test",
				AliasesFile: aliases, NextHopPort: nextHop.Port(), RecipientLimit: 2})
			n := appliancetest.Start(t, acceptance.WithSMTPRelay(nextHop),
				func(c *config.Config) { c.Channels.Email.Port = port })
			f := recipientsFixture{n, t, nextHop}
			id := f.send("a b c d e", nil)
			appliancetest.Eventually(t, time.Minute, "everyone has one copy", func() bool {
				return f.describe(id) == "sent | a b c d e |"
			})
			if got := len(n.GetMessage(id).Attempts); got != 3 {
				t.Errorf("got %d attempts, want 3", got)
			}
		})
	}
}
