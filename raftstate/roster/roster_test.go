package roster

import "testing"

// TestInherited: before a lost node is removed, an operator reads who sends what it leaves, and what only its disk has.
func TestInherited(t *testing.T) {
	for _, test := range []struct {
		member Member
		want   string
	}{
		{Member{Node: 2}, ""},
		{Member{Node: 2, Summary: &Summary{Backlog: 7}}, "Its log had 7 more, which may be only on its disk."},
		{Member{Node: 2, Summary: &Summary{Backlog: 7, ReplicaNode: 3}},
			"Its log had 7 more. Node 3 has copies of them, and stores them within two minutes."},
		{Member{Node: 2, Queues: []Queue{{Owner: 2, Waiting: 5}}},
			"Messages that it still had to send: 5. Another node takes them over within a minute."},
		{Member{Node: 2, Queues: []Queue{{Owner: 3, Waiting: 5}, {Owner: 1, Waiting: 1}}},
			"Messages that it still had to send: 5 taken over by node 3, 1 taken over by node 1."},
	} {
		if got := test.member.DescribePendingMessages(); got != test.want {
			t.Errorf("%+v:\ngot  %q\nwant %q", test.member, got, test.want)
		}
	}
}
