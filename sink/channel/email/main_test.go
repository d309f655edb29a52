package email

import (
	"testing"

	"go.uber.org/goleak"

	"forebay/appliance/test/testenv/fakes"
	"forebay/sink"
	"forebay/wal/message"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const fromAddress = "Größe & Co <noreply@mail.example.org>"

func configFor(s *fakes.SMTPServer) Config {
	return Config{Settings: Settings{
		Host: s.Host(), Port: s.Port(), Username: fakes.SMTPUser, Password: fakes.SMTPPassword, From: fromAddress,
		TLS: TLSStartTLS,
	},
		TLSConfig: s.ClientTLSConfig()}
}

func newTestChannel(t *testing.T, c Config) *Channel {
	t.Helper()
	c.Resolver = fakes.Resolver(t)
	ch, err := New(c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := ch.Close(); err != nil {
			t.Error(err)
		}
	})
	return ch
}

func newDelivery(n int, to string) *sink.Delivery {
	return &sink.Delivery{Attempt: 1,
		Record: message.Record{ID: message.NewID(uint64(1_800_000_000_000+n), 1, 1, message.Normal, 7), Seq: 1,
			Message: message.Message{
				Account: "acme", Channel: message.ChannelEmail, To: to, Subject: "Hello", Body: "text",
			}}}
}
