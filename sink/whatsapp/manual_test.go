package whatsapp

import (
	"testing"

	"forebay/sink/sinktest"
)

// The response table in the manual must match ResponseRules.
func TestManualMatchesResponseRules(t *testing.T) {
	sinktest.CheckManualTable(t, "whatsapp", ResponseRules())
}
