package gateway

import (
	"context"
	"errors"
	"slices"
	"strings"

	"forebay/sink"
	"forebay/wal/message"
)

// templateFieldBySetting has the settings that an account can supply.
var templateFieldBySetting = map[string]string{
	"username": ".Username", "token": ".Token", "from": ".From",
}

// findUnescapedAccountSettings returns the account settings that the templates output without
// escaping, as Telegram's preset does with the token.
func (s *Settings) findUnescapedAccountSettings(t *requestTemplates) (names []string) {
	for _, name := range s.AccountSettings {
		trusted := slices.DeleteFunc(slices.Clone(trustedTemplateFields),
			func(field string) bool { return field == templateFieldBySetting[name] })
		if s.checkEscaping(t, trusted) != nil {
			names = append(names, name)
		}
	}
	return names
}

// CheckAccountSetting returns the reason why an account must not supply a value, or "". If a
// template does not escape the value, it may only have characters that cannot alter a request.
func (c *Channel) CheckAccountSetting(name, value string) (violation string) {
	const harmless = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-.:+"
	if slices.Contains(c.unescapedSettings, name) && strings.Trim(value, harmless) != "" {
		return "must have only ASCII letters, digits and the characters _ - . : +"
	}
	return ""
}

// credentialsOf returns the credentials for an account's messages. It checks them again, because
// the templates may have changed since the account set them.
func (c *Channel) credentialsOf(ctx context.Context, account string) (sink.Credentials, error) {
	s := &c.settings
	if c.login != nil {
		text, err := c.login.accessToken(ctx, c.transport)
		token := message.Secret(text)
		return sink.Credentials{Username: s.Username, From: s.From, Token: token}, err
	}
	if c.Credentials == nil {
		return sink.Credentials{Username: s.Username, From: s.From, Token: s.Token}, nil
	}
	sender, err := c.Credentials(account)
	for _, setting := range [...][2]string{
		{"username", sender.Username}, {"token", sender.Token.Reveal()}, {"from", sender.From},
	} {
		if violation := c.CheckAccountSetting(setting[0], setting[1]); violation != "" {
			return sender, authFailure.ToErrorWithoutResponse(errors.New(setting[0] + " " + violation))
		}
	}
	return sender, err
}
