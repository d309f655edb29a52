package roster

import (
	"strings"
	"testing"
)

// Before removing a lost node, an operator must be able to see which node will send the lost node's
// pending messages, and which messages exist only on the lost node's disk.
func TestDescribePendingMessages(t *testing.T) {
	for _, test := range []struct {
		member Member
		want   string
	}{
		{Member{Node: 2}, ""},
		{Member{Node: 2, Summary: &NodeSummary{Backlog: 7}},
			"Its WAL held 7 more messages, which may exist only on its disk."},
		{Member{Node: 2, Summary: &NodeSummary{Backlog: 7, ReplicaNode: 3}},
			"Its WAL held 7 more messages. Node 3 has replicas of them and will store them within two minutes."},
		{Member{Node: 2, Queues: []DeliveryQueue{{Owner: 2, PendingCount: 5}}},
			"Messages that it had not sent yet: 5. Another node will take them over within a minute."},
		{Member{Node: 2, Queues: []DeliveryQueue{{Owner: 3, PendingCount: 5}, {Owner: 1, PendingCount: 1}}},
			"Messages that it had not sent yet: 5 taken over by node 3, 1 taken over by node 1."},
	} {
		if got := test.member.DescribePendingMessages(); got != test.want {
			t.Errorf("%+v:\ngot  %q\nwant %q", test.member, got, test.want)
		}
	}
}

func TestRemovalIsDescribedOnlyIfMessagesMayBeLost(t *testing.T) {
	for _, tc := range []struct {
		member Member
		want   string // "" means that the description must be empty
	}{
		{Member{Summary: &NodeSummary{Backlog: 7, ReplicaNode: 3}}, ""},
		{Member{Reachable: true, Summary: &NodeSummary{UnsentCount: 5}}, ""},
		{Member{Summary: &NodeSummary{Backlog: 7, UnsentCount: 5}}, "had 7 pending"},
		{Member{Reachable: true, Summary: &NodeSummary{Backlog: 7, UnsentCount: 5}}, "had 7 pending"},
		{Member{Summary: &NodeSummary{}}, "had 0 pending"},
		{Member{}, "cannot be counted"},
	} {
		got := tc.member.DescribeRemoval()
		if !strings.Contains(got, tc.want) || (got == "") != (tc.want == "") {
			t.Errorf("%+v: got %q, want %q", tc, got, tc.want)
		}
	}
}
