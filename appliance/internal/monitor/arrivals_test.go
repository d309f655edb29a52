package monitor

import (
	"slices"
	"testing"

	"forebay/sink/dispatch"
)

func TestDatabaseOutageDoesNotResolveRejections(t *testing.T) {
	c := newAlertCluster(t)
	c.nodes[0].status.Channels = []dispatch.ChannelStats{
		{Name: "sms", Failure: dispatch.ProviderFailure{Text: "3 have failed"}}}
	c.run(100)
	c.setSeverity(SeverityCritical, 1)
	c.run(200)
	want := []string{"60 s: node 1 firing critical", "160 s: node 1 firing critical"}
	if !slices.Equal(c.sent, want) {
		t.Errorf("got %q, want %q", c.sent, want)
	}
}
