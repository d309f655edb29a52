package endpoint

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/raftstate/rejection"
	"forebay/raftstate/secret"
	"forebay/wal/message"
)

// newRotation returns a request to rotate the secret of the endpoint "one". As on a real node, each
// call generates a different secret.
func newRotation(owner message.AccountID, key string, at time.Time) Change {
	c := Change{RotateSecret: &RotateSecret{ID: "one", Account: owner}}.WithIdempotencyKey(owner, key, at)
	c.RotateSecret.Secret, c.RotateSecret.At = secret.GenerateSigningSecret(), at
	return c
}

func TestChangeIsAppliedOncePerUnexpiredIdempotencyKey(t *testing.T) {
	s, start := newStateWithEndpoint(t), testTime(1)
	first := s.Apply(newRotation("a", "key", start), 0)

	snapshot, err := json.Marshal(s.Clone())
	s = NewState()
	if err = errors.Join(err, json.Unmarshal(snapshot, s)); err != nil {
		t.Fatal(err)
	}
	s.Reindex()
	retry := s.Apply(newRotation("a", "key", start.Add(IdempotencyKeyTTL-time.Millisecond)), 0)
	if !retry.Replayed || retry.Endpoint.Secret != first.Endpoint.Secret || retry.Endpoint.Secret.Previous != "first" {
		t.Errorf("the retry returned %+v, want a replay of %+v", retry, first)
	}
	for name, c := range map[string]Change{
		"no key":        newRotation("a", "", start),
		"another key":   newRotation("a", "other", start),
		"another owner": newRotation("", "key", start),
		"expired key":   newRotation("a", "key", start.Add(IdempotencyKeyTTL)),
	} {
		if r, found := s.FindPriorResult(c); found {
			t.Errorf("%s: got the replay %+v", name, r)
		}
	}
}

func TestRejectedChangeDoesNotConsumeIdempotencyKey(t *testing.T) {
	s := newStateWithEndpoint(t)
	c := Change{Create: new(newTestEndpoint("two", "a"))}.WithIdempotencyKey("a", "key", testTime(1))
	if r := s.Apply(c, 1); r.Err == nil {
		t.Fatal("the account got more endpoints than its plan allows")
	}
	if r := s.Apply(c, 2); r.Err != nil || r.Replayed {
		t.Errorf("got %+v, want a new endpoint", r)
	}
}

// A late retry of a request must not undo changes that were made after the original request.
func TestReplayDoesNotUndoLaterChanges(t *testing.T) {
	s := newStateWithEndpoint(t)
	apply := func(c Change, key string) Result { return s.Apply(c.WithIdempotencyKey("a", key, testTime(1)), 2) }
	disable := Change{SetDisabled: &SetDisabled{ID: "one", Account: "a", Disabled: true, At: testTime(1)}}
	apply(disable, "disable")
	apply(Change{SetDisabled: &SetDisabled{ID: "one", Account: "a"}}, "enable")
	if r := apply(disable, "disable"); !r.Replayed || r.RoutingChanged || r.Endpoint.IsDisabled() {
		t.Errorf("got %+v, want a replay that leaves the endpoint enabled", r)
	}
	create := Change{Create: new(newTestEndpoint("two", "a"))}
	apply(create, "create")
	apply(Change{Delete: &Delete{ID: "two", Account: "a"}}, "delete")
	if r := apply(create, "create"); r.Err == nil || r.Err.Kind != rejection.NotFound || s.ByID.Get("two") != nil {
		t.Errorf("got %+v, want the endpoint to stay deleted", r)
	}
}

func TestIdempotencyKeysAreBoundedPerOwner(t *testing.T) {
	s, start := newStateWithEndpoint(t), testTime(1)
	s.Apply(newRotation("", "operator's key", start), 0)
	for i := range MaxIdempotencyKeysPerOwner + 1 {
		s.Apply(newRotation("a", fmt.Sprint(i), start), 0)
	}
	_, hasOldest := s.FindPriorResult(newRotation("a", "0", start))
	_, hasSecond := s.FindPriorResult(newRotation("a", "1", start))
	if n := len(s.AppliedChangesByOwner.Get("a")); n != MaxIdempotencyKeysPerOwner || hasOldest || !hasSecond {
		t.Errorf("got %d keys (oldest: %v, second: %v), want the newest %d",
			n, hasOldest, hasSecond, MaxIdempotencyKeysPerOwner)
	}
	s.Apply(newRotation("a", "next day", start.Add(IdempotencyKeyTTL)), 0)
	if n := len(s.AppliedChangesByOwner.Get("a")); n != 1 {
		t.Errorf("got %d keys after the others have expired, want 1", n)
	}
	s.DeleteForAccount("a", start)
	if s.AppliedChangesByOwner.Len() != 1 || len(s.AppliedChangesByOwner.Get("")) != 1 {
		t.Errorf("after deleting the account: got the keys %v, want only the operator's key", s.AppliedChangesByOwner)
	}
}

// A restore keeps the endpoint changes that were made after the backup. It must also keep the
// idempotency keys of those changes, so that a retry does not apply a change twice.
func TestRestoreKeepsIdempotencyKeysOfPreservedEndpointChanges(t *testing.T) {
	backup, newer, at := newStateWithEndpoint(t), newStateWithEndpoint(t), testTime(1)
	newCreation := func(id string, owner message.AccountID) Change {
		return Change{Create: new(newTestEndpoint(id, string(owner)))}.WithIdempotencyKey(owner, id, at)
	}
	for _, s := range []*State{backup, newer} {
		s.Apply(newRotation("a", "before", at), 0)
		s.Apply(newCreation("of deleted account", "b"), 9)
	}
	backup.Apply(newCreation("only in backup", "a"), 9)
	newer.Apply(newRotation("a", "after", at), 0)
	newer.Apply(newCreation("not in backup", "a"), 9)
	newer.DeleteForAccount("b", at)

	backup.ApplyChangesFrom(newer)
	for name, c := range map[string]Change{
		"rotation before the backup": newRotation("a", "before", at),
		"rotation after the backup":  newRotation("a", "after", at),
		"endpoint only in backup":    newCreation("only in backup", "a"),
	} {
		if r := backup.Apply(c, 9); !r.Replayed {
			t.Errorf("%s: got %+v, want a replay", name, r)
		}
	}
	if r := backup.Apply(newCreation("not in backup", "a"), 9); r.Err != nil || r.Replayed {
		t.Errorf("got %+v, want the retry to create the lost endpoint again", r)
	}
	if keys := backup.AppliedChangesByOwner.Get("b"); keys != nil {
		t.Errorf("the deleted account has the keys %v", keys)
	}
}

func TestLinkKeysDoNotDisplaceAccountKeys(t *testing.T) {
	s, at := newStateWithEndpoint(t), testTime(1)
	newLinkRotation := func(i int) Change {
		c := newRotation("a", fmt.Sprint(i), at)
		c.Key.ViaPortalLink = true
		return c
	}
	s.Apply(newRotation("a", "0", at), 0)
	for i := range MaxIdempotencyKeysPerOwner + 1 {
		if r := s.Apply(newLinkRotation(i), 0); r.Err != nil || r.Replayed {
			t.Fatalf("change %d by a link: got %+v", i, r)
		}
	}
	_, hasAccountKey := s.FindPriorResult(newRotation("a", "0", at))
	_, hasOldestLinkKey := s.FindPriorResult(newLinkRotation(0))
	if !hasAccountKey || hasOldestLinkKey {
		t.Errorf("the account's key is kept: %v; the link's oldest key is kept: %v", hasAccountKey, hasOldestLinkKey)
	}
}
