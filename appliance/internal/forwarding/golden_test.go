package forwarding

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/sink"
	"forebay/wal/compat"
	"forebay/wal/message"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.RPC(rpcInsert, []message.Record{}, []sink.InsertResult{})
		g.RPC(rpcSaveDeliveryChanges, []forwardedStateChange{}, struct{}{})
		g.RPC(rpcGet, getMessageRequest{}, message.Record{})
		g.RPC(rpcList, message.Query{}, message.Page{})
		g.Value("insert outcomes", sink.InsertStored, sink.InsertAlreadyStored,
			sink.InsertDuplicateKey, sink.InsertQuarantined, sink.InsertRejected)
		g.Value("error codes", codeStoreDown, codeOutcomeUnknown, codeNotFound)
	})
}
