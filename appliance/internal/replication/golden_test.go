package replication

import (
	"encoding/binary"
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
	"forebay/wal/message"
)

// The golden test of package wal records the changes that follow the header.
func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		header, err := binary.Append(nil, binary.BigEndian, replicateRequestHeader{
			LastIssuedID: message.ID{1}, StoredBeforeID: message.ID{2}, Now: 3, IsFirstContact: true,
		})
		if err != nil {
			t.Fatal(err)
		}
		g.Bytes(rpcReplicate+" header", header)
	})
}
