package wal

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"

	"forebay/wal/message"
)

// TestEmptyBadgerFilesAreTolerated checks that Open and Verify succeed despite a zero-length Badger
// file. A process that is killed while creating a file can leave such a file behind.
func TestEmptyBadgerFilesAreTolerated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cfg := testConfig(t)
		l := mustOpen(t, cfg)
		if _, err := l.Append(context.Background(),
			&message.Message{Account: "a", Channel: message.ChannelArchive, Body: "b"}); err != nil {
			t.Fatal(err)
		}
		for _, name := range []string{"000099.vlog", "00099.mem"} {
			if err := l.Close(); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(filepath.Join(dbDir(cfg.Dir), name), nil, 0o600); err != nil {
				t.Fatal(err)
			}
			s, err := Verify(cfg.Dir)
			if err != nil || s.PendingCount != 1 {
				t.Fatalf("verify: %+v %v", s, err)
			}
			if l = mustOpen(t, cfg); l.QueuedCount() != 1 {
				t.Fatalf("got %d queued messages, want 1", l.QueuedCount())
			}
		}
	})
}
