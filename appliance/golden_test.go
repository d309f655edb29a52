package appliance_test

import (
	"slices"
	"strings"
	"testing"

	"forebay/appliance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv/golden"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		golden.Check(t, compat.V1, func(g *golden.File) {
			// The package that registers an RPC records its request and response.
			n := appliancetest.Start(t, appliancetest.WithPostgres(pgtest.StartPostgres(t).URL()))
			for _, path := range n.RPCPaths() {
				g.Value("RPC", path)
			}
			g.Shape("operation", admin.NodeRequest{})
			byRoute := func(a, b admin.Operation) int { return strings.Compare(a.Route, b.Route) }
			for _, op := range slices.SortedFunc(slices.Values(appliance.Operations()), byRoute) {
				if h := op.HandleOnNode; h != nil {
					g.RPC(op.Route, h.Body, h.Result)
				}
			}
		})
	})
}
