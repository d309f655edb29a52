package delivery

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"forebay/httpapi/problem"
	"forebay/sink"
	"forebay/sink/dispatch"
	"forebay/sink/email"
	"forebay/sink/webhook"
	"forebay/sink/whatsapp"
	"forebay/wal/message"
)

// allowedProviders returns the senders by which an account may send over a channel, the default first: its
// own, else those of its plan, else that of the channel. To the dispatcher, each sender is a
// channel of its own.
func (s *Service) allowedProviders(account string, c message.Channel) []string {
	current := s.ActiveChannels.Load()
	acct, plan := s.cfg.Cluster.Access.AccountAndPlan(account)
	lists := [][]string{strings.Split(acct.Providers, ","), nil}
	if plan != nil {
		lists[1] = plan.Providers
	}
	for _, list := range lists {
		matching := slices.DeleteFunc(slices.Clone(list), func(name string) bool {
			return current.providers[name].Channel != c.String()
		})
		if len(matching) > 0 {
			return matching
		}
	}
	if _, configured := current.providers[c.String()]; current.enabled[c.String()] == nil && !configured {
		return nil
	}
	return []string{c.String()}
}

// IsProviderAllowed reports whether the account may send by the sender that the message names. Test messages
// need none.
func (s *Service) IsProviderAllowed(m *message.Message) bool {
	if !m.Channel.HasProviders() {
		return true
	}
	providers := s.allowedProviders(m.Account, m.Channel)
	if m.Parts == nil || m.Parts.Provider == "" {
		return len(providers) > 0 || m.Test
	}
	return slices.Contains(providers, m.Parts.Provider)
}

// providerFor returns the sender by which a message is sent, or its channel if there is none.
func (s *Service) providerFor(m *message.Message) string {
	if m.Parts != nil && m.Parts.Provider != "" {
		return m.Parts.Provider
	}
	return append(s.allowedProviders(m.Account, m.Channel), m.Channel.String())[0]
}

// Destination returns what a message is delivered to: see message.Record. Test messages have
// destinations of their own. An event has none: its deliveries have.
func (s *Service) Destination(m *message.Message) string {
	if m.IsEvent() {
		return ""
	}
	destination := m.Channel.String()
	switch m.Channel {
	case message.ChannelWebhook:
		destination = webhook.Destination(m.To)
	case message.ChannelEmail:
		destination = email.Destination(s.providerFor(m), m.To)
	case message.ChannelWhatsApp:
		destination = whatsapp.Destination(s.providerFor(m), m)
	case message.ChannelHTTP:
		destination = s.providerFor(m) // nothing is known of what its recipients have in common
	}
	if m.Test {
		return "test:" + destination
	}
	return destination
}

// ProviderStatus is the answer to GET /senders/NAME.
type ProviderStatus struct {
	Channel  string `json:"channel"`
	From     string `json:"from"`              // an address, or the ID of a phone number
	Fallback string `json:"fallback,omitzero"` // the sender that takes over while this one is down
	dispatch.ChannelStats
}

func (s *Service) Providers() (list []ProviderStatus) {
	providers, channels := s.ActiveChannels.Load().providers, s.cfg.ChannelStats()
	for _, name := range slices.Sorted(maps.Keys(providers)) {
		p := providers[name]
		from := cmp.Or(p.Email.From, p.WhatsApp.PhoneNumberID, p.HTTP.From, p.HTTP.Origin())
		stats := dispatch.ChannelStats{Name: name}
		i := slices.IndexFunc(channels, func(c dispatch.ChannelStats) bool { return c.Name == name })
		if i >= 0 { // otherwise it is new
			stats = channels[i]
		}
		list = append(list, ProviderStatus{p.Channel, from, p.Fallback, stats})
	}
	return list
}

func (s *Service) Provider(name string) (ProviderStatus, error) {
	for _, p := range s.Providers() {
		if p.Name == name {
			return p, nil
		}
	}
	return ProviderStatus{}, problem.New(problem.NotFound,
		"there is no sender "+name+"; `forebay provider list` shows those there are")
}

type TestProviderRequest struct {
	To string `json:"to"`
}

type TestProviderResponse struct {
	Provider    string `json:"provider"`
	ProviderID  string `json:"provider_id,omitzero"`
	ChannelCode string `json:"channel_code,omitzero"`
}

func (s *Service) TestProvider(
	ctx context.Context, name, to string,
) (resp TestProviderResponse, err error) {
	provider, err := s.Provider(name)
	if err != nil {
		return resp, err
	}
	delivery := &sink.Delivery{Record: message.Record{ID: message.RandomID(time.Now(), s.cfg.Node, message.Normal),
		Message: message.Message{To: message.TrimAddress(to), Subject: "Test of sender " + name,
			Body: "This is a test of the sender " + name + "."}}}
	delivery.Record.Channel, _ = message.ParseChannel(provider.Channel)
	channel := s.ActiveChannels.Load().enabled[name]
	if channel == nil {
		return resp, problem.New(problem.Invalid,
			"the sender can't be used now; `forebay status` says why")
	}
	if f := channel.Validate(&delivery.Record.Message); f != nil {
		return resp, problem.New(problem.Invalid, f.Message)
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.CurrentConfig().CircuitBreaker.Timeout)
	defer cancel()
	sent, err := channel.Send(ctx, delivery)
	if err != nil {
		return resp, problem.New(problem.Invalid, "the message was not sent: "+err.Error())
	}
	return TestProviderResponse{Provider: name, ProviderID: message.BareProviderID(sent.ProviderID),
		ChannelCode: sent.ChannelCode}, nil
}
