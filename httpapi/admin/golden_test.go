package admin

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Shape("audit log entry", auditLine{})
		g.Value("kinds",
			kindOperatorChange, kindOperatorAccess, kindAccountChange, kindAccountAccess)
	})
}
