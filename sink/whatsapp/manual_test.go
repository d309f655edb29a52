package whatsapp

import (
	"testing"

	"forebay/sink/sinktest"
)

// TestManual: the manual has the channel's table of answers.
func TestManual(t *testing.T) { sinktest.CheckManualTable(t, "whatsapp", ResponseRules()) }
