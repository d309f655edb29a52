package recovery

import (
	"testing"
)

// TestAuditOfALostNode: the node that has its copies counts, whether it answers first or last.
func TestAuditOfALostNode(t *testing.T) {
	holder := Verification{Accepted: 50, Pending: 50}
	for name, other := range map[string]Verification{
		"no copies":       {},
		"a former holder": {Accepted: 10, Pending: 10},
		"only the store":  {Accepted: 50, Stored: 40, Missing: 10},
	} {
		for _, audits := range [][]Verification{{other, holder}, {holder, other}} {
			if got := bestVerification(audits); got.Pending != holder.Pending {
				t.Errorf("%s: got %+v, want the holder's", name, got)
			}
		}
	}
}
