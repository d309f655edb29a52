package peernet

import (
	"context"
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/wal/compat"
)

func TestFormatVersionSpreadsOnlyBetweenMembers(t *testing.T) {
	t.Parallel()
	// A side of an RPC has a current version, a newest supported one, and a version afterward.
	type side struct{ current, newest, want compat.Version }
	behind, raised, ahead, tooOld := side{1, 2, 1}, side{1, 2, 2}, side{2, 2, 2}, side{1, 1, 1}
	for name, test := range map[string]struct {
		client, server side
		incarnation    string // of the client
		members        bool
		wantCode       string
	}{
		"request":               {ahead, raised, "ours", true, ""},
		"response":              {raised, ahead, "ours", true, ""},
		"mixed releases":        {tooOld, behind, "ours", true, ""},
		"old client":            {tooOld, ahead, "ours", true, CodeIncompatible},
		"old server":            {ahead, tooOld, "ours", true, CodeIncompatible},
		"non-member's request":  {ahead, behind, "ours", false, ""},
		"non-member's response": {behind, ahead, "ours", false, ""},
		"foreign request":       {ahead, behind, "theirs", true, CodeOtherCluster},
		"foreign response":      {behind, ahead, "theirs", true, CodeOtherCluster},
		"empty client, ahead":   {ahead, behind, "", true, CodeIncompatible},
		"empty client, behind":  {behind, ahead, "", true, ""},
	} {
		sim.Run(t, func(t *testing.T) {
			addresses := map[uint16]string{}
			start := func(node uint16, incarnation string, s side) *Net {
				return startNet(t, node, incarnation, TLSFiles{}, addresses, func(cfg *Config) {
					cfg.Format = compat.NewTracker(compat.Range{Oldest: s.current, Newest: s.newest})
					cfg.Peers = fakePeers{addresses, func() bool { return test.members }}
					cfg.NonMemberRPCPaths = []string{"echo"}
				})
			}
			client, server := start(1, test.incarnation, test.client), start(2, "ours", test.server)
			server.Handle("echo", func(context.Context, uint16, []byte) ([]byte, error) {
				if v := server.Versions().Format; test.wantCode != "" || v != test.server.want {
					t.Errorf("%s: the handler ran at version %d", name, v)
				}
				return nil, nil
			})
			err := callEcho(t, client, 2)
			c, s := client.Versions().Format, server.Versions().Format
			if CodeOf(err) != test.wantCode || c != test.client.want || s != test.server.want {
				t.Errorf("%s: client at %d, server at %d, error %v", name, c, s, err)
			}
		})
	}
}

func TestResponseCarriesVersionThatWasRaisedDuringHandler(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		addresses := map[uint16]string{}
		start := func(node uint16, newest compat.Version) *Net {
			return startNet(t, node, "ours", TLSFiles{}, addresses, func(cfg *Config) {
				cfg.Format = compat.NewTracker(compat.Range{Oldest: 1, Newest: newest})
			})
		}
		client, server := start(1, 1), start(2, 2)
		server.Handle("echo", func(context.Context, uint16, []byte) ([]byte, error) {
			return nil, server.cfg.Format.Raise("the cluster", 2)
		})
		if err := callEcho(t, client, 2); CodeOf(err) != CodeIncompatible {
			t.Errorf("got %v, want %s", err, CodeIncompatible)
		}
	})
}
