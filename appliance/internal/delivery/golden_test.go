package delivery

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// Unsubscribe links and WhatsApp status updates carry this signature for longer than a release
// runs. The release fixtures have a complete link.
func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Value("signature of a message ID", signMessageID("secret", "purpose", message.ID{1}))
	})
	golden.Check(t, compat.V4, func(g *golden.File) { g.Value("RPC", rpcWake) })
}
