package webhook

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

// The stores save the destination of each waiting delivery.
func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Value("destination of a URL", DestinationFor("https://example.org/path?query"))
		g.Value("destination of an endpoint", DestinationFor("ep_abcdefghijklmnop"))
		g.Value("suffix for resends", ResendDestinationSuffix)
		g.Value("destination of a platform", DestinationForPlatform("shop-*"))
	})
}
