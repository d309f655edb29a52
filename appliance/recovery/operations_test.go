package recovery

import (
	"testing"
)

// TestAuditOfALostNode: the node that has its copies counts, whether it answers first or last.
func TestAuditOfALostNode(t *testing.T) {
	holder := Audit{Accepted: 50, Waiting: 50}
	for name, other := range map[string]Audit{
		"no copies":       {},
		"a former holder": {Accepted: 10, Waiting: 10},
		"only the store":  {Accepted: 50, Stored: 40, Missing: 10},
	} {
		for _, audits := range [][]Audit{{other, holder}, {holder, other}} {
			if got := bestAudit(audits); got.Waiting != holder.Waiting {
				t.Errorf("%s: got %+v, want the holder's", name, got)
			}
		}
	}
}
