package webhook

import (
	"cmp"
	"testing"
	"time"

	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/fakes"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const (
	oldSecret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"
	newSecret = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oDC2FVsBQIhrs="
)

type staticSecret message.WebhookSecret

func (s staticSecret) WebhookSecret(message.AccountID) (message.WebhookSecret, error) {
	return message.WebhookSecret(s), nil
}

func (staticSecret) PlatformOf(message.AccountID) (account.Platform, bool) {
	return account.Platform{}, false
}

func newTestChannel(t *testing.T, config Config, secrets ...string) *Channel {
	t.Helper()
	config.UserAgent, config.Timeout = "Forebay", cmp.Or(config.Timeout, 15*time.Second)
	if config.Accounts == nil {
		secrets = append(secrets, "", "")
		config.Accounts = staticSecret{
			Secret: secrets[0], Previous: secrets[1], PreviousExpiresAt: time.Now().Add(time.Hour),
		}
	}
	config.Resolver = cmp.Or(config.Resolver, fakes.Resolver(t))
	c := New(config)
	t.Cleanup(func() {
		if err := c.Close(); err != nil {
			t.Error(err)
		}
	})
	return c
}

func newDelivery(to, body string) *sink.Delivery {
	return &sink.Delivery{Attempt: 1,
		Record: message.Record{ID: message.NewID(1_800_000_000_000, 1, 1, message.Normal, 7), Seq: 1,
			Message: message.Message{Account: "acme", Channel: message.ChannelWebhook, To: to, Body: body}}}
}
