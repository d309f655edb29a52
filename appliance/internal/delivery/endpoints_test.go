package delivery

import (
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv/rafttest"
	"forebay/raftstate/endpoint"
	"forebay/wal/message"
)

// The webhook channel signs a message with its endpoint's secret, whoever has sent it.
func TestAccountCanSendOnlyToItsOwnEndpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := rafttest.StartWithAccounts(t, "ann", "eve")
		created, err := cluster.Endpoints.Apply(t.Context(), endpoint.Change{Create: &endpoint.Endpoint{
			Account: "ann", URL: "https://example.org/", EventTypes: []string{endpoint.Wildcard}}})
		if err != nil {
			t.Fatal(err)
		}

		router := &Router{cfg: RouterConfig{Cluster: cluster}}
		resolve := func(account, to string) (violation string) {
			return router.ResolveRecipient(&message.Message{Account: account, Channel: message.ChannelWebhook, To: to})
		}

		if violation := resolve("ann", created.Endpoint.ID); violation != "" {
			t.Errorf("the owner's message is rejected: %s", violation)
		}
		got, want := resolve("eve", created.Endpoint.ID), resolve("eve", endpoint.NewID())
		if got == "" || got != want {
			t.Errorf("another account's endpoint: got %q, want %q as for an unknown one", got, want)
		}
	})
}
