package email

import "forebay/wal/message"

// Settings has the keys of the section channels.email, and of other senders of e-mail. Package
// config explains the tags.
type Settings struct {
	Enabled bool   `yaml:"enabled" sender:"-" change:"live"`
	Host    string `yaml:"host" change:"live"`
	Port    int    `yaml:"port" default:"587" range:"1 65535" change:"live"`
	TLS     string `yaml:"tls" default:"starttls" oneof:"starttls implicit none" change:"live"`

	Username     string         `yaml:"username" change:"live"` // empty means no login
	PasswordFile string         `yaml:"password_file" change:"live"`
	Password     message.Secret `yaml:"-"`     // the content of PasswordFile
	OAuth        OAuth          `yaml:"oauth"` // used instead of a password if it has a TokenURL

	// From is an address, with or without a name. So is ReplyTo, for mails without their own.
	From    string `yaml:"from" change:"live"`
	ReplyTo string `yaml:"reply_to" change:"live"`
	// IMAPAddress is the host and port of the mailbox for returned mails, which has the same login.
	IMAPAddress string `yaml:"imap_address" change:"live"`
	// HeloName is the name with which the relay is greeted; empty means the machine's full name.
	HeloName    string `yaml:"helo_name" change:"live"`
	Connections int    `yaml:"connections" default:"8" range:"1 1000" change:"live"`

	MessagesPerSecond int    `yaml:"messages_per_second" sender:"-" default:"0" range:"0 10000" change:"live"`
	UnknownOutcome    string `yaml:"unknown_outcome" sender:"-" oneof:"retry fail" change:"live"`
	Fallback          string `yaml:"fallback" sender:"-" change:"live"`
}

// OAuth says how a channel gets its tokens (RFC 6749): by a refresh token or, without one, as a
// client with rights of its own.
type OAuth struct {
	TokenURL         string `yaml:"token_url" change:"live"`
	ClientID         string `yaml:"client_id" change:"live"`
	ClientSecretFile string `yaml:"client_secret_file" change:"live"`
	RefreshTokenFile string `yaml:"refresh_token_file" change:"live"`
	Scope            string `yaml:"scope" change:"live"`

	// These are the contents of the files.
	ClientSecret message.Secret `yaml:"-"`
	RefreshToken message.Secret `yaml:"-"`
}

// BounceSettings has the keys of the section channels.bounces: who may report what became of an e-mail.
type BounceSettings struct {
	SecretFile     string `yaml:"secret_file" change:"live"`
	SESTopic       string `yaml:"ses_topic" change:"live"`
	MailgunKeyFile string `yaml:"mailgun_key_file" change:"live"`

	// These are the contents of the files.
	Secret     message.Secret `yaml:"-"`
	MailgunKey message.Secret `yaml:"-"`
}
