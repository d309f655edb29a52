package sink_test

import (
	"testing"

	"forebay/sink"
)

func TestParseRoute(t *testing.T) {
	const shared, own, endpoint = sink.RouteSharedProvider, sink.RouteOwnAccount, sink.RouteEndpoint
	for _, c := range []struct {
		destination                              string
		kind                                     sink.RouteKind
		channel, service, provider, target, path string
	}{
		{"sms", shared, "sms", "sms", "sms", "", ""},
		{"email/[IPv6:::1]", shared, "email", "email", "email", "", "[IPv6:::1]"},
		{"whatsapp/+49/a:b/c", shared, "whatsapp", "whatsapp", "whatsapp", "", "+49/a:b/c"},
		{"testing/x", shared, "testing", "testing", "testing", "", "x"},
		{"sms:acme", own, "sms", "sms:acme", "sms", "acme", ""},
		{"webhook", endpoint, "webhook", "webhook", "webhook", "", ""},
		{"webhook:ep_1/resend", endpoint, "webhook", "webhook:ep_1", "webhook", "ep_1", "resend"},
		{"webhook:https:[::1]:80/hash/test", endpoint, "webhook", "webhook:https:[::1]:80", "webhook", "https:[::1]:80",
			"hash/test"},
		{"test:email/example.org", endpoint, "test", "test:email", "email", "", "example.org"},
		{"test:sms:acme", endpoint, "test", "test:sms:acme", "sms", "acme", ""},
	} {
		want := sink.Route{Destination: c.destination, Kind: c.kind, IsTest: c.channel == "test",
			Service: c.service, Provider: c.provider, Target: c.target, Path: c.path}
		if got := sink.ParseRoute(c.destination); got != want || got.ChannelName() != c.channel {
			t.Errorf("got %+v on the channel %q, want %+v on %q", got, got.ChannelName(), want, c.channel)
		}
	}
}

func TestMessageKeepsItsPathAtAnotherProvider(t *testing.T) {
	for _, c := range []struct{ from, provider, want string }{
		{"email/example.org", "backup", "backup/example.org"},
		{"sms", "backup", "backup/"},
		{"sms:acme", "sms", "sms:acme"},
		{"sms:acme", "backup", "backup/"},
	} {
		if got := sink.ParseRoute(c.from).DestinationAt(c.provider); got != c.want {
			t.Errorf("%s at %s: got %q, want %q", c.from, c.provider, got, c.want)
		}
	}
}

func TestOnlyWebhooksToURLHaveHost(t *testing.T) {
	for destination, want := range map[string]bool{
		"webhook:example.org:443/hash": true, "webhook:https:[::1]:80/hash": true, "webhook": false,
		"webhook:ep_1/resend": false, "webhook:platform:shop*": false, "test:webhook:example.org:443/hash": false,
		"whatsapp/+49/a:b": false,
	} {
		if got := sink.ParseRoute(destination).IsURL(); got != want {
			t.Errorf("%s: got %v, want %v", destination, got, want)
		}
	}
}
