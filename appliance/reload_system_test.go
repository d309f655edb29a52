//go:build system

package appliance_test

import "testing"

// TestReloadUnderLoadOnFastPath is TestReloadUnderLoad on real sockets, which the event loop needs
// in order to serve the requests.
func TestReloadUnderLoadOnFastPath(t *testing.T) {
	t.Parallel()
	reloadUnderLoad(t, 100)
}
