package limiter

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"pgregory.net/rapid"
)

// noGroup is for a Client that does not run.
type noGroup struct{}

func (noGroup) Exchange(context.Context, *Request) (*Response, error) {
	return nil, errors.New("not used")
}

// served is the entry of an account, as a look finds it.
func served(s *Client, account string, l Limits, now time.Duration) *accountState {
	e := s.accounts.lockOrCreate(account, l)
	defer e.mu.Unlock()
	e.demand.lastUsed = now
	return e
}

// TestALookForgetsTheIdleAlone: of any accounts, those that nobody has used for
// long are forgotten, and each of the others stays.
func TestALookForgetsTheIdleAlone(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := NewClient(Config{Node: 1, Cluster: noGroup{}}, 1)
		idle := rapid.SliceOfN(rapid.Bool(), 1, 400).Draw(t, "idle")
		now := idleTimeout + time.Hour
		left := map[*accountState]bool{}
		for i, is := range idle {
			if is {
				served(s, fmt.Sprint(i), generous, now-idleTimeout)
			} else {
				left[served(s, fmt.Sprint(i), generous, now-idleTimeout+1)] = true
			}
		}
		s.maintainAccounts(now)
		if len(s.accounts.list) != len(s.accounts.byName) {
			t.Fatalf("%d entries for %d accounts", len(s.accounts.list), len(s.accounts.byName))
		}
		for _, e := range s.accounts.list {
			if !left[e] || s.accounts.byName[e.account] != e {
				t.Fatalf("account %s is still there", e.account)
			}
			delete(left, e)
		}
		if len(left) > 0 {
			t.Fatalf("%d accounts that are in use are not there any more", len(left))
		}
	})
}

// TestWhatIsForgottenAsksForNothing: who held on to an entry while it was forgotten,
// to give back what it holds or to void it, must not report that it holds nothing:
// that would be taken as said of the account's new entry, and be lent a second time.
func TestWhatIsForgottenAsksForNothing(t *testing.T) {
	l := Limits{Rate: 1000, Burst: 1000, Concurrent: 10}
	group := NewLocalServer(LocalConfig{Window: always(time.Minute), NodeCount: whole,
		Limits: func(string) (Limits, bool) { return l, true }})
	s := NewClient(Config{Node: 1, Cluster: group}, 1)
	forgotten := served(s, "a", l, -idleTimeout)
	s.maintainAccounts(0)
	ask := func(e *accountState) (left int64) {
		e.mu.Lock()
		s.queue.push(e)
		e.mu.Unlock()
		s.exchangeQueued(t.Context())
		e.mu.Lock()
		defer e.mu.Unlock()
		return e.lease.tokens.free
	}
	fresh := served(s, "a", l, 0)
	left := ask(fresh)
	if fresh == forgotten || left == 0 {
		t.Fatalf("the account has %d tokens in its old entry: nothing is proved", left)
	}
	left += ask(forgotten)
	if held := group.Usage("a", l).Held; held != left {
		t.Errorf("the node holds %d tokens, and the group knows of %d", left, held)
	}
}

// TestWhoIsBeingAskedForIsNotForgotten: what the answer brings must find its entry.
func TestWhoIsBeingAskedForIsNotForgotten(t *testing.T) {
	s := NewClient(Config{Node: 1, Cluster: noGroup{}}, 1)
	e := served(s, "a", generous, -idleTimeout)
	for i, under := range []bool{true, false} {
		e.mu.Lock()
		e.pending.active = under
		e.mu.Unlock()
		s.maintainAccounts(time.Duration(i) * time.Second)
		if e.evictable == under {
			t.Errorf("a request under way: %v; forgotten: %v", under, e.evictable)
		}
	}
}
