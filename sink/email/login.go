package email

import (
	"context"
	"errors"
	"fmt"
	"net/textproto"
	"slices"
	"strings"
	"time"

	"github.com/wneessen/go-mail/smtp"
)

// mechanism is a way to log in (RFC 4954).
type mechanism struct {
	name  string
	shown bool // the relay sees the password itself
	make  func(c *Config, password string) smtp.Auth
}

const xoauth = "XOAUTH2"

// mechanisms are in the order in which they are tried.
var mechanisms = []mechanism{
	{"SCRAM-SHA-256", false, func(c *Config, password string) smtp.Auth { return smtp.ScramSHA256Auth(c.Username, password) }},
	{"SCRAM-SHA-1", false, func(c *Config, password string) smtp.Auth { return smtp.ScramSHA1Auth(c.Username, password) }},
	{"PLAIN", true, func(c *Config, password string) smtp.Auth {
		return smtp.PlainAuth("", c.Username, password, c.Host, c.TLS == TLSNone)
	}},
	{"LOGIN", true, func(c *Config, password string) smtp.Auth {
		return smtp.LoginAuth(c.Username, password, c.Host, c.TLS == TLSNone)
	}},
	{"CRAM-MD5", false, func(c *Config, password string) smtp.Auth { return smtp.CRAMMD5Auth(c.Username, password) }},
	{"NTLM", false, func(c *Config, password string) smtp.Auth { return smtp.NTLMAuth(c.Username, password, "") }},
	{xoauth, true, func(c *Config, token string) smtp.Auth { return smtp.XOAuth2Auth(c.Username, token) }},
}

// logins returns the mechanisms that a relay offers and that the channel can use. The one that
// worked last comes first.
func (c *Channel) logins(offered string) []mechanism {
	names := strings.Fields(strings.ToUpper(offered))
	known := slices.DeleteFunc(slices.Clone(mechanisms), func(m mechanism) bool {
		return !slices.Contains(names, m.name) || (m.name == xoauth) != (c.config.OAuth.TokenURL != "")
	})
	last := c.login.Load()
	rank := func(m mechanism) int {
		switch {
		case last != nil && m.name == *last:
			return 0
		case m.shown && c.config.TLS == TLSNone: // others on the way would see the password, too
			return 2
		}
		return 1
	}
	slices.SortStableFunc(known, func(a, b mechanism) int { return rank(a) - rank(b) })
	return known
}

// dial connects to the relay and logs in.
//
// Relays offer mechanisms that don't work there, such as CRAM-MD5 where passwords are stored as
// hashes. So after a refusal the next one is tried, over another connection, as the library ends
// this one. If a relay has seen the password and says that it is wrong, it is: to go on would only
// lock the user out earlier.
func (c *Channel) dial(ctx context.Context) (*connection, error) {
	name, err := c.heloName(ctx)
	if err != nil {
		return nil, err
	}
	password := c.config.Password.Reveal()
	if c.config.OAuth.TokenURL != "" {
		if password, err = c.tokens.get(ctx); err != nil {
			return nil, fmt.Errorf("get a token for the relay: %w", err)
		}
	}
	for try := 0; ; try++ {
		conn, err := c.connect(ctx, name)
		if err != nil || c.config.Username == "" {
			return conn, err
		}
		_, offered := conn.smtp.Extension("AUTH")
		ways := c.logins(offered)
		if try >= len(ways) {
			conn.close(true)
			return nil, fmt.Errorf("log in to the relay: it offers %q, and none of these works", offered)
		}
		way := ways[try]
		if err = conn.logIn(ctx, way.make(&c.config, password), c.steps.command); err == nil {
			c.login.Store(&way.name)
			return conn, nil
		}
		conn.close(false)
		reply, replied := errors.AsType[*textproto.Error](err)
		if replied {
			c.tokens.drop() // it may have been revoked
		}
		wrong := replied && (reply.Code/100 == 4 || reply.Code == 535 && way.shown)
		if wrong || try == len(ways)-1 || !replied && ofNetwork(err) || ctx.Err() != nil {
			return nil, fmt.Errorf("log in to the relay with %s: %w", way.name, err)
		}
	}
}

func (c *connection) logIn(ctx context.Context, way smtp.Auth, within time.Duration) error {
	stop := context.AfterFunc(ctx, func() { _ = c.raw.Close() })
	c.raw.await(within)
	err := c.smtp.Auth(way)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	return err
}
