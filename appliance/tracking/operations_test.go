package tracking

import (
	"testing"

	"forebay/httpapi/admin"
)

// TestAuditOfALostNode: the node that has its copies counts, whether it answers first or last.
func TestAuditOfALostNode(t *testing.T) {
	holder := admin.Audit{Accepted: 50, Waiting: 50}
	for name, other := range map[string]admin.Audit{
		"no copies":       {},
		"a former holder": {Accepted: 10, Waiting: 10},
		"only the store":  {Accepted: 50, Stored: 40, Missing: 10},
	} {
		for _, audits := range [][]admin.Audit{{other, holder}, {holder, other}} {
			if got := bestAudit(audits); got.Waiting != holder.Waiting {
				t.Errorf("%s: got %+v, want the holder's", name, got)
			}
		}
	}
}
