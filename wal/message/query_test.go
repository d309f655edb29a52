package message

import "testing"

// The search for messages in flight has no other check of their account.
func TestQueryOfAnAccountMatchesOnlyItsMessages(t *testing.T) {
	r := &Record{Message: Message{Account: "acme"}}
	for account, want := range map[string]bool{"acme": true, "": true, "acme2": false, "acme~2": false} {
		if q := (Query{Account: account}); q.Matches(r) != want {
			t.Errorf("account %q: got %v, want %v", account, !want, want)
		}
	}
}
