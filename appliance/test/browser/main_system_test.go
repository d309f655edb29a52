//go:build system

package browser

import (
	"testing"

	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(browserTestMain{m}) }

// browserTestMain stops the shared Chromium after the last test, before goleak checks for leaks.
type browserTestMain struct{ *testing.M }

func (c browserTestMain) Run() int {
	code := c.M.Run()
	if chromium.close != nil {
		chromium.close()
	}
	return code
}
