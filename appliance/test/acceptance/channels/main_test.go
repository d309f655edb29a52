// Package channels tests delivery by webhook, email, SMS, WhatsApp and push, and what comes back:
// delivery reports, replies and opt-outs.
package channels

import (
	"testing"

	"forebay/appliance/test/acceptance"
)

func TestMain(m *testing.M) { acceptance.Main(m) }

func must(t testing.TB, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}
