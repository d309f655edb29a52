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

// sendersOf returns the senders by which an account may send over a channel, the default first: its
// own, else those of its plan, else that of the channel. To the dispatcher, each sender is a
// channel of its own.
func (d *Delivery) sendersOf(account string, c message.Channel) []string {
	now := d.InUse.Load()
	owner, plan := d.cfg.Group.Access.AccountAndPlan(account)
	lists := [][]string{strings.Split(owner.Providers, ","), nil}
	if plan != nil {
		lists[1] = plan.Providers
	}
	for _, list := range lists {
		own := slices.DeleteFunc(slices.Clone(list), func(name string) bool {
			return now.senders[name].Channel != c.String()
		})
		if len(own) > 0 {
			return own
		}
	}
	if _, missing := now.senders[c.String()]; now.on[c.String()] == nil && !missing {
		return nil
	}
	return []string{c.String()}
}

// MaySend reports whether the account may send by the sender that the message names. Test messages
// need none.
func (d *Delivery) MaySend(m *message.Message) bool {
	if !m.Channel.HasProviders() {
		return true
	}
	senders := d.sendersOf(m.Account, m.Channel)
	if m.Parts == nil || m.Parts.Provider == "" {
		return len(senders) > 0 || m.Test
	}
	return slices.Contains(senders, m.Parts.Provider)
}

// senderOf returns the sender by which a message is sent, or its channel if there is none.
func (d *Delivery) senderOf(m *message.Message) string {
	if m.Parts != nil && m.Parts.Provider != "" {
		return m.Parts.Provider
	}
	return append(d.sendersOf(m.Account, m.Channel), m.Channel.String())[0]
}

// Destination returns what a message is delivered to: see message.Record. Test messages have
// destinations of their own. An event has none: its deliveries have.
func (d *Delivery) Destination(m *message.Message) string {
	if m.IsEvent() {
		return ""
	}
	destination := m.Channel.String()
	switch m.Channel {
	case message.ChannelWebhook:
		destination = webhook.Destination(m.To)
	case message.ChannelEmail:
		destination = email.Destination(d.senderOf(m), m.To)
	case message.ChannelWhatsApp:
		destination = whatsapp.Destination(d.senderOf(m), m)
	case message.ChannelHTTP:
		destination = d.senderOf(m) // nothing is known of what its recipients have in common
	}
	if m.Test {
		return "test:" + destination
	}
	return destination
}

// Sender is the answer to GET /senders/NAME.
type Sender struct {
	Channel  string `json:"channel"`
	From     string `json:"from"`              // an address, or the ID of a phone number
	Fallback string `json:"fallback,omitzero"` // the sender that takes over while this one is down
	dispatch.ChannelStats
}

func (d *Delivery) Senders() (list []Sender) {
	senders, channels := d.InUse.Load().senders, d.cfg.Channels()
	for _, name := range slices.Sorted(maps.Keys(senders)) {
		s := senders[name]
		from := cmp.Or(s.Email.From, s.WhatsApp.PhoneNumberID, s.HTTP.From, s.HTTP.Origin())
		stats := dispatch.ChannelStats{Name: name}
		i := slices.IndexFunc(channels, func(c dispatch.ChannelStats) bool { return c.Name == name })
		if i >= 0 { // otherwise it is new
			stats = channels[i]
		}
		list = append(list, Sender{s.Channel, from, s.Fallback, stats})
	}
	return list
}

func (d *Delivery) Sender(name string) (Sender, error) {
	for _, s := range d.Senders() {
		if s.Name == name {
			return s, nil
		}
	}
	return Sender{}, problem.New(problem.NotFound,
		"there is no sender "+name+"; `forebay provider list` shows those there are")
}

type TestSender struct {
	To string `json:"to"`
}

type TestedSender struct {
	Sender      string `json:"provider"`
	ProviderID  string `json:"provider_id,omitzero"`
	ChannelCode string `json:"channel_code,omitzero"`
}

func (d *Delivery) TestSender(
	ctx context.Context, name, to string,
) (answer TestedSender, err error) {
	s, err := d.Sender(name)
	if err != nil {
		return answer, err
	}
	m := &sink.Delivery{Record: message.Record{ID: message.RandomID(time.Now(), d.cfg.Node, message.Normal),
		Message: message.Message{To: message.TrimAddress(to), Subject: "Test of sender " + name,
			Body: "This is a test of the sender " + name + "."}}}
	m.Record.Channel, _ = message.ParseChannel(s.Channel)
	by := d.InUse.Load().on[name]
	if by == nil {
		return answer, problem.New(problem.Invalid,
			"the sender can't be used now; `forebay status` says why")
	}
	if f := by.Validate(&m.Record.Message); f != nil {
		return answer, problem.New(problem.Invalid, f.Message)
	}
	ctx, cancel := context.WithTimeout(ctx, d.cfg.Current().CircuitBreaker.Timeout)
	defer cancel()
	sent, err := by.Send(ctx, m)
	if err != nil {
		return answer, problem.New(problem.Invalid, "the message was not sent: "+err.Error())
	}
	return TestedSender{Sender: name, ProviderID: message.BareProviderID(sent.ProviderID),
		ChannelCode: sent.ChannelCode}, nil
}
