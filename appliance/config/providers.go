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
	// CaptureOnly accepts messages for channels that have senders although they have none, and keeps them
	// as if they had been delivered.
	CaptureOnly bool `yaml:"capture" change:"live"`
	// EmailHeaders are those that clients may set besides the usual ones.
	EmailHeaders []string `yaml:"email_headers" change:"live"`

	WhatsApp whatsapp.Settings    `yaml:"whatsapp"`
	Email    email.Settings       `yaml:"email"`
	Webhook  webhook.Settings     `yaml:"webhook"`
	Bounces  email.BounceSettings `yaml:"bounces"`
}

func (c *Channels) Proxy() *url.URL {
	u, err := url.Parse(c.ProxyURL.Reveal())
	if err != nil || c.ProxyURL == "" {
		return nil
	}
	return u
}

// Provider is a mail relay, a WhatsApp number or another service, with a name of its own.
//
// Of the fields with the tag channel, it has only that of its own channel, whose keys count as the
// sender's. Keys with the tag sender:"-" are left out: only the section channels has them.
type Provider struct {
	Channel string `yaml:"channel" change:"live"` // see validator.sender

	Email    email.Settings    `channel:"email"`
	WhatsApp whatsapp.Settings `channel:"whatsapp"`
	HTTP     gateway.Settings  `channel:"http"`

	MessagesPerSecond int `yaml:"per_second" range:"0 10000" change:"live"` // 0 means no limit
	// UnknownOutcome overrides that of the section delivery, unless it is empty.
	UnknownOutcome string `yaml:"unknown_outcome" oneof:"retry fail" change:"live"`
	// Fallback is the sender that takes over while this one is down.
	Fallback string `yaml:"fallback" change:"live"`

	Section string `yaml:"-"` // its place in the configuration; AllProviders sets it
}

// AllProviders returns all senders by name. Those in channels.email and channels.whatsapp are called
// email and whatsapp.
func (c *Config) AllProviders() map[string]Provider {
	all := map[string]Provider{}
	if e := c.Channels.Email; e.Enabled {
		all["email"] = Provider{Channel: "email", Section: "channels.email", Email: e,
			MessagesPerSecond: e.MessagesPerSecond, UnknownOutcome: e.UnknownOutcome, Fallback: e.Fallback}
	}
	if w := c.Channels.WhatsApp; w.Enabled {
		all["whatsapp"] = Provider{Channel: "whatsapp", Section: "channels.whatsapp", WhatsApp: w,
			MessagesPerSecond: w.MessagesPerSecond, UnknownOutcome: w.UnknownOutcome, Fallback: w.Fallback}
	}
	for name, p := range c.Providers {
		provider := *p
		provider.Section = providersKey + "." + name
		all[name] = provider
	}
	return all
}

var (
	headerNamePattern = regexp.MustCompile(`^[0-9A-Za-z][-0-9A-Za-z]{0,75}$`)
	// reservedEmailHeaderPattern matches headers that say from whom an e-mail comes, to whom it goes and how it is to
	// be read (RFC 5322 §3.6, RFC 2045). Many relays also send an e-mail to the recipients in its
	// headers.
	reservedEmailHeaderPattern = regexp.MustCompile(`(?i)^(from|sender|to|cc|bcc|reply-to|subject|date|message-id|` +
		`return-path|received|apparently-to|(resent|content|mime|dkim|arc)-.*)$`)
)

func (v *validator) checkChannels(c *Channels) {
	for _, name := range c.EmailHeaders {
		v.require(headerNamePattern.MatchString(name) && !reservedEmailHeaderPattern.MatchString(name),
			"channels.email_headers", "%s is not a header that clients may set; write names such "+
				"as X-Campaign, and none that the e-mail has of its own", quoteExcerpt(name))
	}
	v.checkWhatsApp("channels.whatsapp.", &c.WhatsApp)
	v.checkEmail("channels.email.", &c.Email)
}

func (v *validator) checkWhatsApp(section string, w *whatsapp.Settings) {
	v.checkURL(section+"base_url", w.BaseURL)
	v.require(!strings.Contains(w.BaseURL, "@"), section+"base_url",
		"must not contain a user name or password")
}

func (v *validator) checkEmail(section string, e *email.Settings) {
	isFQDN := strings.ContainsAny(e.HeloName, ".:") && !strings.ContainsAny(e.HeloName, " \t\r\n<>")
	v.require(e.HeloName == "" || isFQDN, section+"helo_name",
		"%s is not a full host name; write for example mail.example.org", quoteExcerpt(e.HeloName))
	if o := &e.OAuth; o.TokenURL == "" {
		v.requireAllOrNone(section, []string{"username", "password_file"}, e.Username, e.PasswordFile)
	} else {
		v.checkURL(section+"oauth.token_url", o.TokenURL)
		v.require(!isCleartextURL(o.TokenURL), section+"oauth.token_url", "is not https, so anybody on "+
			"the way could read the secret that is sent there; write https://host/path")
		v.requireAllOrNone(section, []string{"oauth.token_url", "username", "oauth.client_id"},
			o.TokenURL, e.Username, o.ClientID)
		v.require(e.PasswordFile == "", section+"password_file",
			"is set, and so is oauth.token_url; keep one of them")
	}
	for key, text := range map[string]string{"from": e.From, "reply_to": e.ReplyTo} {
		_, err := message.ParseMailbox(text)
		v.require(text == "" || err == nil, section+key,
			"%s is not an address; write for example Forebay <noreply@example.org>", quoteExcerpt(text))
	}
}

// reservedProviderNames are the names of services, which senders can't have.
var reservedProviderNames = append(message.ChannelNames(message.Channel.Valid), "test", "database")

func (v *validator) checkProviders(c *Config) {
	all := c.AllProviders()
	for _, name := range slices.Sorted(maps.Keys(all)) {
		p := all[name]
		if p.isNamed() {
			v.require(namePattern.MatchString(name) && !slices.Contains(reservedProviderNames, name), p.Section,
				"is not a valid name of a sender; "+nameRule+", and not the name of a channel")
		}
		v.checkProvider(&p)
		validFallback := p.Fallback != name && all[p.Fallback].Channel == p.Channel
		v.require(p.Fallback == "" || validFallback, p.Section+".fallback",
			"%s is not another sender of this channel", quoteExcerpt(p.Fallback))
	}
	for name, plan := range c.RateLimiting.Plans {
		for _, provider := range plan.Providers {
			v.require(all[provider].Channel != "", plansKey+"."+name+".providers",
				"there is no sender %s", quoteExcerpt(provider))
		}
	}
}

// isNamed reports whether the sender stands under senders, and not under channels.
func (p *Provider) isNamed() bool { return strings.HasPrefix(p.Section, providersKey+".") }

func (v *validator) checkProvider(provider *Provider) {
	section := provider.Section + "."
	requireValue := func(key, value string) {
		requiredBy := "enabled"
		if provider.isNamed() {
			requiredBy = "channel"
		}
		v.require(value != "", section+key, "is empty, but %s requires it", section+requiredBy)
	}
	switch channel, _ := message.ParseChannel(provider.Channel); channel {
	case message.ChannelEmail:
		if provider.isNamed() {
			v.checkEmail(section, &provider.Email)
		}
		requireValue("host", provider.Email.Host)
		requireValue("from", provider.Email.From)
	case message.ChannelWhatsApp:
		w := &provider.WhatsApp
		if provider.isNamed() {
			v.checkWhatsApp(section, w)
		}
		v.require(strings.Trim(w.PhoneNumberID, "0123456789") == "", section+"phone_number_id",
			"%s is not an id; write the one that Meta gave the phone number, digits only",
			quoteExcerpt(w.PhoneNumberID))
		requireValue("api_version", w.APIVersion)
		requireValue("phone_number_id", w.PhoneNumberID)
		requireValue("access_token_file", w.AccessTokenFile)
	case message.ChannelHTTP:
		for _, m := range provider.HTTP.Validate() {
			p := Problem{Key: section + m.Key, Line: m.Line, Message: m.Text}
			v.problems = append(v.problems, p)
		}
	default:
		// No sender goes unchecked. A new channel needs a case: see TestEveryChannelChecksItsSenders.
		v.problems.add("", section+"channel", "%s is not a channel with senders; %s",
			quoteExcerpt(provider.Channel), channelHint)
	}
}

var channelHint = "write " + strings.Join(message.ChannelNames(message.Channel.HasProviders), " or ")
