package embedded

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"

	"forebay/appliance/test/testenv"
	"forebay/sink/store/sinktest"
	"forebay/wal/message"
)

// TestSalvageRecoversMostMessages flips one bit in a file of the store, and checks that Salvage
// recovers most messages with their delivery states, whichever kind of file is hit. Each recovered
// message must be indexed. Messages that still have to be sent must be in the delivery queue, and
// delivery must be paused.
func TestSalvageRecoversMostMessages(t *testing.T) {
	testenv.SkipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const messages = 4000
		f, _ := newCrashedStore(t, messages)
		f.insert(f.newRecord(message.Message{}))
		pending := f.newRecord(message.Message{Priority: message.High})
		pending.Channel, pending.Destination = message.ChannelWebhook, "webhook:x.test:443/x"
		f.insert(pending)
		crashedDir := f.copyDirSimulatingCrash()
		for _, pattern := range slices.Repeat([]string{"*.sst", "*.mem", "MANIFEST"}, testenv.IterationCount(1, 20)) {
			corruptDir, dir := t.TempDir(), filepath.Join(t.TempDir(), "store")
			if err := os.CopyFS(corruptDir, os.DirFS(crashedDir)); err != nil {
				t.Fatal(err)
			}
			path := largestFile(t, corruptDir, pattern)
			info, err := os.Stat(path)
			if err != nil {
				t.Fatal(err)
			}
			offset := rand.Int64N(min(info.Size(), 1<<20))
			flipBit(t, path, offset, int(offset%8))
			if err := Salvage(t.Context(), corruptDir, dir); err != nil {
				t.Fatalf("%s, byte %d: %v", pattern, offset, err)
			}
			salvagedFixture := &fixture{t: t, cfg: f.cfg, log: f.log, seq: f.seq}
			salvagedFixture.cfg.Dir = dir
			salvagedFixture.open()
			lostSeqs := salvagedFixture.missingSeqs()
			if keyCounts := salvagedFixture.countEntriesByKeyPrefix(); keyCounts[keyPrefixMessage] != messages+
				2-len(lostSeqs) || keyCounts[prefixAccountIndex] != keyCounts[keyPrefixMessage] ||
				len(lostSeqs) > messages/4 {
				t.Errorf("%s, byte %d: %d missing, %d stored and %d indexed",
					pattern, offset, len(lostSeqs), keyCounts[keyPrefixMessage], keyCounts[prefixAccountIndex])
			}
			backlogs, _, err := salvagedFixture.Backlog(t.Context())
			if pendingSurvived := len(lostSeqs) == 0 || lostSeqs[len(lostSeqs)-1] != f.seq; err != nil ||
				pendingSurvived && (len(backlogs) != 1 || backlogs[0].ReadyCount != 1) ||
				!salvagedFixture.Ownership().DeliveryPaused {
				t.Errorf("%s, byte %d: backlog %+v, paused: %v (%v)",
					pattern, offset, backlogs, salvagedFixture.Ownership().DeliveryPaused, err)
			}
			t.Logf("%s, byte %d: %d of %d lost", pattern, offset, len(lostSeqs), messages+2)
			salvagedFixture.close()
		}
	})
}

func TestStopAndStartWorkAfterSalvage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil)
		writeSMSAndStop(f)
		salvaged := &fixture{t: t, cfg: f.cfg, log: f.log}
		salvaged.cfg.Dir = filepath.Join(t.TempDir(), "store")
		if err := Salvage(t.Context(), f.copyDirSimulatingCrash(), salvaged.cfg.Dir); err != nil {
			t.Fatal(err)
		}
		salvaged.open()
		defer salvaged.close()
		if senders, err := salvaged.ListSenders(t.Context(), "sms", "+491"); len(senders.Accounts) != 1 {
			t.Errorf("senders: got %v, %v", senders, err)
		}
		for _, want := range []int{1, 0} {
			list, err := salvaged.ListSuppressions(t.Context(), "account", "", 10)
			if err != nil || len(list) != want {
				t.Errorf("got %v, %v; want %d entries", list, err, want)
			}
			if err := salvaged.LiftStop(t.Context(), sinktest.NewOptIn("sms", "+491", "")); err != nil {
				t.Fatal(err)
			}
		}
	})
}
