package delivery

import (
	"net"
	"net/http"
	"net/netip"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/testenv/rafttest"
	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate"
	"forebay/raftstate/account"
	"forebay/sink"
	"forebay/sink/channel/gateway"
	"forebay/sink/channel/whatsapp"
	"forebay/sink/outbound"
	"forebay/wal/message"
)

func TestProvidersShareOneConnectionLimit(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		var opened, closed atomic.Int32
		server := sim.NewUnstartedServer(t, http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
		server.Config.ConnState = func(_ net.Conn, state http.ConnState) {
			switch state {
			case http.StateNew:
				opened.Add(1)
			case http.StateClosed:
				closed.Add(1)
			}
		}
		server.Start()
		resolver := &outbound.Resolver{Network: sim.NetworkOf(t).Host("node")}
		cluster := rafttest.Start(t, raftstate.RateLimitSettings{Window: account.Duration(time.Minute)})
		router := &Router{cfg: RouterConfig{Cluster: cluster}, resolver: resolver}
		router.connections.SetLimit(1)
		for _, provider := range []config.Provider{
			{Channel: "whatsapp", WhatsApp: whatsapp.Settings{BaseURL: server.URL}},
			{Channel: "http", HTTP: gateway.Settings{URL: message.Secret(server.URL), Method: http.MethodPost,
				Body:       `{"to": {{json .To}}, "text": {{json .Body}}}`,
				Rules:      []gateway.Rule{{Status: "2xx", Outcome: "sent"}},
				AllowCIDRs: []netip.Prefix{netip.MustParsePrefix("127.0.0.0/8")}}},
		} {
			channel, err := router.newChannelForProvider(&ChannelSet{}, provider.Channel, provider)
			if err != nil {
				t.Fatal(err)
			}
			defer channel.Close()
			_, _ = channel.Send(t.Context(), &sink.Delivery{Record: message.Record{
				Message: message.Message{To: "+4915112345678", Body: "text"}}})
		}
		synctest.Wait()
		if opened.Load() != 2 || closed.Load() != 1 {
			t.Errorf("%d connections were opened and %d closed, want 2 and 1", opened.Load(), closed.Load())
		}
	})
}
