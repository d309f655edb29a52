package storage

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		g.Shape(NodeFile, nodeIdentity{})
		g.Shape("log entry", raft.Log{})

		store := &SnapshotStore{path: filepath.Join(t.TempDir(), "snapshot")}
		members := raft.Configuration{Servers: []raft.Server{{ID: "1", Address: "node1:7000"}}}
		snapshot, err := store.Create(raft.SnapshotVersionMax, 2, 3, members, 4, nil)
		if err != nil {
			t.Fatal(err)
		}
		_, writeErr := snapshot.Write([]byte("state"))
		closeErr := snapshot.Close()
		content, err := os.ReadFile(store.path)
		if err = errors.Join(writeErr, closeErr, err); err != nil {
			t.Fatal(err)
		}
		g.Bytes("snapshot file", content)
	})
}
