package email

import (
	"testing"

	"forebay/appliance/test/testenv/manualtest"
)

// The response table in the manual must match ResponseRules.
func TestGeneratedResponseRulesTable(t *testing.T) {
	manualtest.CheckRulesAreDocumented(t, "email.md", "email", ResponseRules())
}
