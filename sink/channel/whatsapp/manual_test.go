package whatsapp

import (
	"testing"

	"forebay/appliance/test/testenv/manualtest"
)

// The response table in the manual must match ResponseRules.
func TestGeneratedResponseRulesTable(t *testing.T) {
	manualtest.CheckRulesAreDocumented(t, "whatsapp.md", "whatsapp", ResponseRules())
}
