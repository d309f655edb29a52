package compat_test

import (
	"os"
	"path/filepath"
	"testing"

	"forebay/appliance/test/testenv/golden"
	"forebay/wal/compat"
)

func TestGoldenFormat(t *testing.T) {
	golden.Check(t, compat.V1, func(g *golden.File) {
		dir := t.TempDir()
		if err := compat.WriteVersion(dir, compat.V1); err != nil {
			t.Fatal(err)
		}
		content, err := os.ReadFile(filepath.Join(dir, compat.FileName))
		if err != nil {
			t.Fatal(err)
		}
		g.Bytes(compat.FileName, content)
	})
}
