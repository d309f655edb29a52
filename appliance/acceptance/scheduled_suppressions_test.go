package acceptance

import (
	"net/http"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
	"forebay/httpapi/admin"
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
	simulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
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

// The previous release would send a due message without checking it.
func TestScheduledMessageIsSuppressedAtOnceUntilUpgradeIsFinalized(t *testing.T) {
	simulateWithEachStore(t, func(t *testing.T, options ...appliancetest.Option) {
		f := newRecipientsFixture(t, append(options, withFormatVersion1(t))...)
		ann, bob := f.schedule("ann", 20*time.Second), f.schedule("bob", 20*time.Second)
		f.suppress("ann")
		f.check(ann, 0, "suppressed |  |")
		f.check(f.send("ann", map[string]any{"send_at": time.Now().Add(time.Hour)}), time.Second,
			"suppressed |  |")
		_, err := admin.Call[any](t.Context(), f.Admin.Client,
			"POST /upgrade/finalize?confirm=true", nil)
		must(t, "finalize the upgrade", err)
		f.suppress("bob")
		f.check(bob, time.Second, "scheduled |  |")
		f.check(bob, 20*time.Second, "suppressed |  |")
	})
}
