package channels

import (
	"net/http"
	"testing"
	"time"

	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

func (f recipientsFixture) schedule(names string, delay time.Duration) (id string) {
	id = f.send(names, map[string]any{"send_at": time.Now().Add(delay)})
	f.WaitForStatus(id, "scheduled")
	return id
}

func (f recipientsFixture) release(name string) {
	f.t.Helper()
	status, text := f.Request(http.MethodDelete, "/v1/suppressions/"+name+"@example.org", "")
	if status != http.StatusNoContent {
		f.t.Fatalf("release %s: got %d %s", name, status, text)
	}
}

// A person who opts out, and opts in again before a reminder is due, gets the reminder.
func TestScheduledMessageIsCheckedWhenDue(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.SimulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, options...)
		ann, bob := f.schedule("ann", 20*time.Second), f.schedule("bob", 20*time.Second)
		f.suppress("ann")
		f.suppress("bob")
		both := f.schedule("ann bob", 20*time.Second)
		f.check(ann, 2*time.Second, "scheduled |  |")
		f.release("ann")
		f.Node = f.Restart()
		f.check(ann, 25*time.Second, "sent | ann |")
		f.check(bob, 0, "suppressed |  |")
		f.check(both, 0, "sent | ann | bob:suppressed:suppressed")
		f.checkUsage("sent:2 suppressed:2")
	})
}
