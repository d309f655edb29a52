package config

import (
	"maps"
	"net/url"
	"regexp"
	"slices"
	"strings"

	"forebay/sink/email"
	"forebay/sink/gateway"
	"forebay/sink/webhook"
	"forebay/sink/whatsapp"
	"forebay/wal/message"
)

// Channels is the section channels. The package of each channel declares its keys.
type Channels struct {
	ProxyURL message.Secret `yaml:"proxy_url" change:"live"` // for all but mail relays, and for alerts
	// Catch accepts messages for channels that have senders although they have none, and keeps them
	// as if they had been delivered.
	Catch bool `yaml:"capture" change:"live"`
	// EmailHeaders are those that clients may set besides the usual ones.
	EmailHeaders []string `yaml:"email_headers" change:"live"`

	WhatsApp whatsapp.Settings `yaml:"whatsapp"`
	Email    email.Settings    `yaml:"email"`
	Webhook  webhook.Settings  `yaml:"webhook"`
	Bounces  email.Bounces     `yaml:"bounces"`
}

func (c *Channels) Proxy() *url.URL {
	u, err := url.Parse(c.ProxyURL.Reveal())
	if err != nil || c.ProxyURL == "" {
		return nil
	}
	return u
}

// Sender is a mail relay, a WhatsApp number or another service, with a name of its own.
//
// Of the fields with the tag channel, it has only that of its own channel, whose keys count as the
// sender's. Keys with the tag sender:"-" are left out: only the section channels has them.
type Sender struct {
	Channel string `yaml:"channel" change:"live"` // see validator.sender

	Email    email.Settings    `channel:"email"`
	WhatsApp whatsapp.Settings `channel:"whatsapp"`
	HTTP     gateway.Settings  `channel:"http"`

	PerSecond int `yaml:"per_second" range:"0 10000" change:"live"` // 0 means no limit
	// UnknownOutcome overrides that of the section delivery, unless it is empty.
	UnknownOutcome string `yaml:"unknown_outcome" oneof:"retry fail" change:"live"`
	// Fallback is the sender that takes over while this one is down.
	Fallback string `yaml:"fallback" change:"live"`

	Section string `yaml:"-"` // its place in the configuration; AllSenders sets it
}

// AllSenders returns all senders by name. Those in channels.email and channels.whatsapp are called
// email and whatsapp.
func (c *Config) AllSenders() map[string]Sender {
	all := map[string]Sender{}
	if e := c.Channels.Email; e.Enabled {
		all["email"] = Sender{Channel: "email", Section: "channels.email", Email: e,
			PerSecond: e.MessagesPerSecond, UnknownOutcome: e.UnknownOutcome, Fallback: e.Fallback}
	}
	if w := c.Channels.WhatsApp; w.Enabled {
		all["whatsapp"] = Sender{Channel: "whatsapp", Section: "channels.whatsapp", WhatsApp: w,
			PerSecond: w.MessagesPerSecond, UnknownOutcome: w.UnknownOutcome, Fallback: w.Fallback}
	}
	for name, s := range c.Senders {
		own := *s
		own.Section = sendersKey + "." + name
		all[name] = own
	}
	return all
}

var (
	headerName = regexp.MustCompile(`^[0-9A-Za-z][-0-9A-Za-z]{0,75}$`)
	// mailsOwn matches headers that say from whom an e-mail comes, to whom it goes and how it is to
	// be read (RFC 5322 §3.6, RFC 2045). Many relays also send an e-mail to the recipients in its
	// headers.
	mailsOwn = regexp.MustCompile(`(?i)^(from|sender|to|cc|bcc|reply-to|subject|date|message-id|` +
		`return-path|received|apparently-to|(resent|content|mime|dkim|arc)-.*)$`)
)

func (v *validator) channels(c *Channels) {
	for _, name := range c.EmailHeaders {
		v.require(headerName.MatchString(name) && !mailsOwn.MatchString(name),
			"channels.email_headers", "%s is not a header that clients may set; write names such "+
				"as X-Campaign, and none that the e-mail has of its own", excerpt(name))
	}
	v.whatsApp("channels.whatsapp.", &c.WhatsApp)
	v.email("channels.email.", &c.Email)
}

func (v *validator) whatsApp(section string, w *whatsapp.Settings) {
	v.url(section+"base_url", w.BaseURL)
	v.require(!strings.Contains(w.BaseURL, "@"), section+"base_url",
		"must not contain a user name or password")
}

func (v *validator) email(section string, e *email.Settings) {
	full := strings.ContainsAny(e.HeloName, ".:") && !strings.ContainsAny(e.HeloName, " \t\r\n<>")
	v.require(e.HeloName == "" || full, section+"helo_name",
		"%s is not a full host name; write for example mail.example.org", excerpt(e.HeloName))
	if o := &e.OAuth; o.TokenURL == "" {
		v.together(section, []string{"username", "password_file"}, e.Username, e.PasswordFile)
	} else {
		v.url(section+"oauth.token_url", o.TokenURL)
		v.require(!inClear(o.TokenURL), section+"oauth.token_url", "is not https, so anybody on "+
			"the way could read the secret that is sent there; write https://host/path")
		v.together(section, []string{"oauth.token_url", "username", "oauth.client_id"},
			o.TokenURL, e.Username, o.ClientID)
		v.require(e.PasswordFile == "", section+"password_file",
			"is set, and so is oauth.token_url; keep one of them")
	}
	for key, text := range map[string]string{"from": e.From, "reply_to": e.ReplyTo} {
		_, err := message.ParseMailbox(text)
		v.require(text == "" || err == nil, section+key,
			"%s is not an address; write for example Forebay <noreply@example.org>", excerpt(text))
	}
}

// reserved are the names of services, which senders can't have.
var reserved = append(message.ChannelNames(message.Channel.Valid), "test", "database")

func (v *validator) senders(c *Config) {
	all := c.AllSenders()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		s := all[name]
		if s.named() {
			v.require(namePattern.MatchString(name) && !slices.Contains(reserved, name), s.Section,
				"is not a valid name of a sender; "+nameRule+", and not the name of a channel")
		}
		v.sender(&s)
		other := s.Fallback != name && all[s.Fallback].Channel == s.Channel
		v.require(s.Fallback == "" || other, s.Section+".fallback",
			"%s is not another sender of this channel", excerpt(s.Fallback))
	}
	for name, t := range c.RateLimiting.Tiers {
		for _, sender := range t.Senders {
			v.require(all[sender].Channel != "", tiersKey+"."+name+".providers",
				"there is no sender %s", excerpt(sender))
		}
	}
}

// named reports whether the sender stands under senders, and not under channels.
func (s *Sender) named() bool { return strings.HasPrefix(s.Section, sendersKey+".") }

func (v *validator) sender(s *Sender) {
	section := s.Section + "."
	needed := func(key, value string) {
		by := "enabled"
		if s.named() {
			by = "channel"
		}
		v.require(value != "", section+key, "is empty, but %s requires it", section+by)
	}
	switch channel, _ := message.ParseChannel(s.Channel); channel {
	case message.ChannelEmail:
		if s.named() {
			v.email(section, &s.Email)
		}
		needed("host", s.Email.Host)
		needed("from", s.Email.From)
	case message.ChannelWhatsApp:
		w := &s.WhatsApp
		if s.named() {
			v.whatsApp(section, w)
		}
		v.require(strings.Trim(w.PhoneNumberID, "0123456789") == "", section+"phone_number_id",
			"%s is not an id; write the one that Meta gave the phone number, digits only",
			excerpt(w.PhoneNumberID))
		needed("api_version", w.APIVersion)
		needed("phone_number_id", w.PhoneNumberID)
		needed("access_token_file", w.AccessTokenFile)
	case message.ChannelHTTP:
		for _, m := range s.HTTP.Mistakes() {
			p := Problem{Key: section + m.Key, Line: m.Line, Message: m.Text}
			v.problems = append(v.problems, p)
		}
	default:
		// No sender goes unchecked. A new channel needs a case: see TestEveryChannelChecksItsSenders.
		v.problems.add("", section+"channel", "%s is not a channel with senders; %s",
			excerpt(s.Channel), writeChannel)
	}
}

var writeChannel = "write " + strings.Join(message.ChannelNames(message.Channel.HasProviders), " or ")
