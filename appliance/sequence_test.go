package appliance_test

import (
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/sim"
	"forebay/wal/message"
)

// The node has a new WAL, cannot ask the database which sequence numbers it has used before, and does
// not serve its API yet.
func TestEarlyNotificationGetsUnusedSequenceNumber(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		c := appliancetest.DefaultConfig(t.TempDir())
		appliancetest.WithPostgres("postgres://127.0.0.1:1/forebay")(&c)
		a, err := appliance.New(appliance.Options{Config: c, Network: sim.NetworkOf(t).Host(appliancetest.HostName(1))})
		if err != nil {
			t.Fatal(err)
		}
		defer a.Close()

		start := uint64(time.Now().UnixNano())
		notification := &message.Message{
			Account: "acme", Channel: message.ChannelWebhook, Priority: message.High, IsCallback: true, To: "account",
		}
		if _, err := a.NotifierWAL().Append(t.Context(), notification); err != nil {
			t.Fatal(err)
		}

		if got := a.LastSeq(); got <= start {
			t.Errorf("got the sequence number %d, want one above %d", got, start)
		}
	})
}
