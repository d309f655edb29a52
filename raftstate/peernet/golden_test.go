package peernet

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Value("headers", headerFromNode, headerToNode, headerIncarnationID)
		g.Value("version headers", headerFormatVersion, headerOldestFormat, headerNewestFormat)
		g.Shape("error", Error{})
		g.Value("error codes", CodeInternal, CodeUnknownRPC, CodeNoRaftState, CodeOtherCluster,
			CodeIncompatible, codeWrongNode, codeNotMember)
	})
}
