package recovery

import (
	"fmt"
	"testing"

	"forebay/raftstate/fence"
)

// While the database is down, an account that keeps creating and deleting endpoints displaces only
// its own oldest deletions.
func TestUnwrittenRemovalsAreLimitedPerAccount(t *testing.T) {
	var changes unwrittenChanges
	changes.add(fence.AccessChange{Kind: fence.KindEndpoint, Object: "neighbor", Account: "b", Removed: true})
	for i := range fence.MaxRemovalsPerAccount + 2 {
		c := fence.AccessChange{Kind: fence.KindEndpoint, Object: fmt.Sprint(i), Account: "a"}
		changes.add(c)
		c.Removed = true
		changes.add(c)
		changes.add(c) // a repeated removal counts once
	}
	if got, want := len(changes.byID), fence.MaxRemovalsPerAccount+1; got != want {
		t.Errorf("got %d changes, want %d", got, want)
	}
	for object, want := range map[string]bool{"neighbor": true, "1": false, "2": true} {
		if _, kept := changes.byID["endpoint:"+object]; kept != want {
			t.Errorf("endpoint %s: got kept %v, want %v", object, kept, want)
		}
	}
}
