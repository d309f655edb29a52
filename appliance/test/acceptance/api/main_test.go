// Package api tests what applications and their customers do with a node: submitting, finding and
// canceling messages, accounts and keys, the portal, the clients and the outbox.
package api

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
