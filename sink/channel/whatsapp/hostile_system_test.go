//go:build system

package whatsapp

import (
	"testing"

	"forebay/appliance/test/testenv/hostile"
)

// Parsing an untrusted webhook body must take time linear in its size.
func TestReportParsingTakesLinearTime(t *testing.T) {
	t.Parallel()
	hostile.CheckLinearTime(t, nil, func(b []byte) { _, _ = ParseUpdates(b, fakeSignMessageID) })
}
