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

// authMechanism is a SASL mechanism for SMTP authentication (RFC 4954).
type authMechanism struct {
	name           string
	sendsPlaintext bool // the password or token itself is sent to the relay
	newAuth        func(c *Config, password string) smtp.Auth
}

const mechanismXOAUTH2 = "XOAUTH2"

// authMechanisms lists the supported mechanisms in order of preference.
var authMechanisms = []authMechanism{
	{"SCRAM-SHA-256", false, func(c *Config, password string) smtp.Auth {
		return smtp.ScramSHA256Auth(c.Username, password)
	}},
	{"SCRAM-SHA-1", false, func(c *Config, password string) smtp.Auth {
		return smtp.ScramSHA1Auth(c.Username, password)
	}},
	{"PLAIN", true, func(c *Config, password string) smtp.Auth {
		return smtp.PlainAuth("", c.Username, password, c.Host, c.TLS == TLSNone)
	}},
	{"LOGIN", true, func(c *Config, password string) smtp.Auth {
		return smtp.LoginAuth(c.Username, password, c.Host, c.TLS == TLSNone)
	}},
	{"CRAM-MD5", false, func(c *Config, password string) smtp.Auth { return smtp.CRAMMD5Auth(c.Username, password) }},
	{"NTLM", false, func(c *Config, password string) smtp.Auth { return smtp.NTLMAuth(c.Username, password, "") }},
	{mechanismXOAUTH2, true, func(c *Config, token string) smtp.Auth { return smtp.XOAuth2Auth(c.Username, token) }},
}

// usableMechanisms returns the authentication mechanisms that are both offered by the relay and
// usable by the channel. They are sorted in the order in which to try them. The mechanism that last
// succeeded comes first.
func (c *Channel) usableMechanisms(offeredMechanisms string) []authMechanism {
	names := strings.Fields(strings.ToUpper(offeredMechanisms))
	usable := slices.DeleteFunc(slices.Clone(authMechanisms), func(m authMechanism) bool {
		return !slices.Contains(names, m.name) || (m.name == mechanismXOAUTH2) != (c.config.OAuth.TokenURL != "")
	})
	lastMechanism := c.lastAuthMechanism.Load()
	rank := func(m authMechanism) int {
		switch {
		case lastMechanism != nil && m.name == *lastMechanism:
			return 0
		// Without TLS, an eavesdropper could read the password.
		case m.sendsPlaintext && c.config.TLS == TLSNone:
			return 2
		}
		return 1
	}
	slices.SortStableFunc(usable, func(a, b authMechanism) int { return rank(a) - rank(b) })
	return usable
}

// dialAndAuthenticate connects to the relay and authenticates.
//
// Some relays advertise authentication mechanisms that cannot work, such as CRAM-MD5 when passwords
// are stored as hashes. So if one mechanism is rejected, the next one is tried. Each try needs a
// new connection, because the SMTP library closes the connection after a failed login.
//
// The tries end if the relay replies 535 (invalid credentials) to a mechanism that sends the
// password itself. The relay has then checked the actual password, and more tries would only get
// the user locked out sooner.
func (c *Channel) dialAndAuthenticate(ctx context.Context) (*connection, error) {
	heloName, err := c.heloName(ctx)
	if err != nil {
		return nil, err
	}

	password := c.config.Password.Reveal()
	if c.config.OAuth.TokenURL != "" {
		if password, err = c.tokenSource.token(ctx); err != nil {
			return nil, fmt.Errorf("get OAuth token for the relay: %w", err)
		}
	}

	for attempt := 0; ; attempt++ {
		conn, err := c.connect(ctx, heloName)
		if err != nil || c.config.Username == "" {
			return conn, err
		}

		_, offeredMechanisms := conn.smtp.Extension("AUTH")
		candidates := c.usableMechanisms(offeredMechanisms)
		if attempt >= len(candidates) {
			conn.close(true)
			return nil, fmt.Errorf("log in to the relay: none of the offered mechanisms %q works",
				offeredMechanisms)
		}

		mechanism := candidates[attempt]
		if err = conn.authenticate(ctx, mechanism.newAuth(&c.config, password), c.timeouts.command); err == nil {
			c.lastAuthMechanism.Store(&mechanism.name)
			return conn, nil
		}

		conn.close(false)
		reply, isReply := errors.AsType[*textproto.Error](err)
		if isReply {
			// Discard the cached OAuth token, which may have been revoked.
			c.tokenSource.invalidateCachedToken()
		}

		isFinalFailure := isReply && (reply.Code/100 == 4 || (reply.Code == 535 && mechanism.sendsPlaintext))
		if isFinalFailure || attempt == len(candidates)-1 || (!isReply && isTransientNetworkError(err)) ||
			ctx.Err() != nil {
			return nil, fmt.Errorf("log in to the relay with %s: %w", mechanism.name, err)
		}
	}
}

func (c *connection) authenticate(ctx context.Context, auth smtp.Auth, timeout time.Duration) error {
	stop := context.AfterFunc(ctx, func() { _ = c.rawConn.Close() })
	c.rawConn.setReadTimeout(timeout)
	err := c.smtp.Auth(auth)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	return err
}
