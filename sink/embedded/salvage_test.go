package embedded

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"

	"forebay/appliance/testenv"
	"forebay/wal/message"
)

// TestSalvage: after one flipped bit anywhere, a salvage saves nearly all messages, with what became of them.
// Each is in the lists, and what has to be sent is in the queue, held until an operator releases it.
func TestSalvage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const messages = 4000
		w, _ := killed(t, messages)
		w.insert(w.accept(message.Message{}))
		waits := w.accept(message.Message{Priority: message.High})
		waits.Channel, waits.Destination = message.ChannelWebhook, "webhook:x.test:443/x"
		w.insert(waits)
		image := w.crashImage()
		for _, pattern := range slices.Repeat([]string{"*.sst", "*.mem", "MANIFEST"}, testenv.Rounds(1, 20)) {
			damaged, dir := t.TempDir(), filepath.Join(t.TempDir(), "store")
			if err := os.CopyFS(damaged, os.DirFS(image)); err != nil {
				t.Fatal(err)
			}
			path := largest(t, damaged, pattern)
			info, err := os.Stat(path)
			if err != nil {
				t.Fatal(err)
			}
			at := rand.Int64N(min(info.Size(), 1<<20))
			turnBit(t, path, at, int(at%8))
			if err := Salvage(t.Context(), damaged, dir); err != nil {
				t.Fatalf("%s, byte %d: %v", pattern, at, err)
			}
			other := &world{t: t, cfg: w.cfg, log: w.log, seq: w.seq}
			other.cfg.Dir = dir
			other.open()
			lost := other.missing()
			if keys := other.keys(); keys[prefixMessage] != messages+2-len(lost) || keys[prefixAccount] != keys[prefixMessage] || len(lost) > messages/4 {
				t.Errorf("%s, byte %d: %d are missing, %d there and %d listed", pattern, at, len(lost), keys[prefixMessage], keys[prefixAccount])
			}
			counts, err := other.Backlog(t.Context())
			if there := len(lost) == 0 || lost[len(lost)-1] != w.seq; err != nil || there && (len(counts) != 1 || counts[0].Ready != 1) || !other.Ownership().Paused {
				t.Errorf("%s, byte %d: %+v waits, held: %v (%v)", pattern, at, counts, other.Ownership().Paused, err)
			}
			t.Logf("%s, byte %d: %d of %d lost", pattern, at, len(lost), messages+2)
			other.close()
		}
	})
}
