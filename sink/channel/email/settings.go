package email

import (
	"errors"
	"net/mail"
	"slices"
	"strings"

	"forebay/wal/message"
)

// Settings is the configuration section channels.email, and also the settings of each additional
// email provider. Package config documents the struct tags.
type Settings struct {
	Enabled bool   `yaml:"enabled" provider:"-" change:"live"`
	Host    string `yaml:"host" change:"live"`
	Port    int    `yaml:"port" default:"587" range:"1 65535" change:"live"`
	TLS     string `yaml:"tls" default:"starttls" oneof:"starttls implicit none" change:"live"`

	Username     string         `yaml:"username" change:"live"` // empty disables authentication
	PasswordFile string         `yaml:"password_file" change:"live"`
	Password     message.Secret `yaml:"-"`     // the content of PasswordFile
	OAuth        OAuth          `yaml:"oauth"` // replaces the password if OAuth.TokenURL is set

	// From is the envelope sender of every email. From and ReplyTo are also the defaults for the
	// message fields of the same names, but ReplyTo only for email from the address in From. Both
	// addresses may include a display name.
	From    string `yaml:"from" change:"live"`
	ReplyTo string `yaml:"reply_to" change:"live"`
	// AllowedFrom lists further addresses and domains that every account may use in From.
	AllowedFrom []string `yaml:"allowed_from" change:"live"`
	// IMAPAddress is the host:port of the mailbox that receives bounces. Forebay logs in to the
	// mailbox with the SMTP relay's credentials.
	IMAPAddress string `yaml:"imap_address" change:"live"`
	// HeloName is the host name sent in EHLO. Empty means the machine's fully qualified name.
	HeloName    string `yaml:"helo_name" change:"live"`
	Connections int    `yaml:"connections" default:"8" range:"1 1000" change:"live"`

	MessagesPerSecond    int    `yaml:"messages_per_second" provider:"-" default:"0" range:"0 10000" change:"live"`
	UnknownOutcomePolicy string `yaml:"unknown_outcome" provider:"-" oneof:"retry fail" change:"live"`
	Fallback             string `yaml:"fallback" provider:"-" change:"live"`
}

// ParseSender parses Settings.From or Settings.ReplyTo. In the result, the domain is ASCII. The
// error completes a sentence whose subject is the text.
func ParseSender(text string) (*mail.Address, error) {
	// ParseMailbox would take the start of a list for a display name. Outlook's lists have ";".
	if list, _ := mail.ParseAddressList(strings.ReplaceAll(text, ";", ",")); len(list) > 1 {
		return nil, errors.New("has more than one address; keep only one")
	}

	sender, err := message.ParseMailbox(text)
	if err != nil {
		return nil, errors.New(
			"is not an email address; use a form such as Forebay <noreply@example.org>")
	}
	address, _, problem := message.ParseEmail(sender.Address)
	if problem != "" {
		return nil, errors.New(problem)
	}
	return &mail.Address{Name: sender.Name, Address: address}, nil
}

// AllowsFrom reports whether an email with the given "from" field may be sent through this
// provider. accountEntries lists the addresses and domains that the email's account may use here in
// addition to s.From and s.AllowedFrom.
func (s *Settings) AllowsFrom(text string, accountEntries []string) bool {
	from, problem := message.ParseFrom(text)
	if problem != "" {
		return false
	}
	matches := func(entry string) bool { return message.MatchesAllowedFrom(entry, from.Address) }
	return s.isOwnAddress(from.Address) ||
		slices.ContainsFunc(slices.Concat(s.AllowedFrom, accountEntries), matches)
}

// isOwnAddress reports whether a valid email address is the one in s.From.
func (s *Settings) isOwnAddress(address string) bool {
	own, err := message.ParseMailbox(s.From)
	return err == nil && message.NormalizeAddress(own.Address) == message.NormalizeAddress(address)
}

// OAuth configures how the channel obtains access tokens (RFC 6749): with the refresh token grant
// if a refresh token is set, and otherwise with the client credentials grant.
type OAuth struct {
	TokenURL         string `yaml:"token_url" change:"live"`
	ClientID         string `yaml:"client_id" change:"live"`
	ClientSecretFile string `yaml:"client_secret_file" change:"live"`
	RefreshTokenFile string `yaml:"refresh_token_file" change:"live"`
	Scope            string `yaml:"scope" change:"live"`

	// The contents of ClientSecretFile and RefreshTokenFile.
	ClientSecret message.Secret `yaml:"-"`
	RefreshToken message.Secret `yaml:"-"`
}

// BounceSettings is the configuration section channels.bounces. It holds the credentials that
// authenticate incoming bounce, complaint and delivery reports.
type BounceSettings struct {
	SecretFile       string `yaml:"secret_file" change:"live"`
	SESTopic         string `yaml:"ses_topic" change:"live"`
	MailgunKeyFile   string `yaml:"mailgun_key_file" change:"live"`
	ResendSecretFile string `yaml:"resend_secret_file" change:"live"`
	SendGridKeyFile  string `yaml:"sendgrid_key_file" change:"live"`

	// The contents of the files.
	Secret       message.Secret `yaml:"-"`
	MailgunKey   message.Secret `yaml:"-"`
	ResendSecret message.Secret `yaml:"-"`
	SendGridKey  message.Secret `yaml:"-"`
}
