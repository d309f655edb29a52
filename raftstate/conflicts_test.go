package raftstate

import (
	"testing"
	"time"

	"forebay/appliance/test/testenv/sim"
	"forebay/raftstate/account"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/fence"
)

// Reporting a conflict repeats the removal, which must not hit a later owner of the same ID.
func TestJournaledRemovalDoesNotApplyToSuccessor(t *testing.T) {
	t.Parallel()
	sim.Run(t, func(t *testing.T) {
		must := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		node := startNode(t, t.TempDir()).waitUntilReady(t)
		must(node.CreateAccount(t.Context(), accountToCreate{ID: "deleted", Plan: "basic"}))
		must(nil, node.DeleteAccount(t.Context(), account.DeleteAccount{ID: "deleted"}))

		before := time.Now().Add(-time.Second)
		must(node.CreateAccount(t.Context(), accountToCreate{ID: "live", Plan: "basic"}))
		key, _, err := node.CreateKey(t.Context(), account.Key{Account: "live"})
		must(nil, err)
		created, err := node.Endpoints.Apply(t.Context(), endpoint.Change{Create: &endpoint.Endpoint{
			Account: "live", URL: "https://example.org/", EventTypes: []string{endpoint.Wildcard}}})
		must(nil, err)

		for _, c := range []struct {
			kind, object, account string
			at                    time.Time
			wantConflict          bool
		}{
			{fence.KindAccount, "live", "live", time.Now(), true},
			{fence.KindAccount, "live", "live", before, false},
			{fence.KindKey, key.ID, "live", time.Now(), true},
			{fence.KindKey, key.ID, "live", before, false},
			{fence.KindEndpoint, created.Endpoint.ID, "live", time.Now(), true},
			{fence.KindEndpoint, created.Endpoint.ID, "deleted", before, false},
		} {
			removal := fence.AccessChange{Kind: c.kind, Object: c.object, Account: c.account, Removed: true, At: c.at}
			if got := node.Conflicts.FilterUnapplied([]fence.AccessChange{removal}); (len(got) > 0) != c.wantConflict {
				t.Errorf("%+v: got %d conflicts", c, len(got))
			}
		}
	})
}
