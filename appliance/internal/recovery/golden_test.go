package recovery

import (
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/raftstate/account"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Shape(inventoryFile, inventoryContents{})
		g.Shape("written-off messages", new(acknowledgedLosses).ranges)
		g.Value("members of a backup", manifestMember, componentRaft, componentWAL, componentStore)
		g.Shape(manifestMember, backupManifest{})
		g.Shape(backupListFile, []backupManifest{})
		g.Shape(backupListFile+" with the fields that a release may ignore", []backupRecord{})
	})
	golden.Check(t, compat.V2, func(g *golden.File) {
		g.Shape("journaled permissions", account.Permissions{})
	})
	golden.Check(t, compat.V5, func(g *golden.File) {
		g.Shape("journaled permissions", account.Permissions{})
	})
}
