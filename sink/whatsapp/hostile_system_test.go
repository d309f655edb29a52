//go:build system

package whatsapp

import (
	"testing"

	"forebay/sink/sinktest/hostile"
)

// TestHostileReports: a hook costs time by the length of its body alone.
func TestHostileReports(t *testing.T) {
	t.Parallel()
	hostile.CheckLinearTime(t, nil, func(b []byte) { _, _, _, _ = ParseReports(b, proof) })
}
