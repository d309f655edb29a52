package recovery

import (
	"context"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/appliance/config"
	"forebay/sink"
	"forebay/wal"
	"forebay/wal/message"
)

// checkpointFixture is a data directory, a WAL and the store of one node. The node has accepted,
// stored and verified the messages 1 to 6, two at a time, and the WAL has sampled 1, 3 and 5.
type checkpointFixture struct {
	storeWithGivenSeqs
	t          *testing.T
	cfg        config.Config
	wal        *wal.Log
	dataDir    *DataDir
	verifier   *SequenceVerifier
	acceptedAt map[uint64]time.Time
	onCount    func() // optional; called once, when a verification has looked for missing messages
}

func newCheckpointFixture(t *testing.T) *checkpointFixture {
	f := &checkpointFixture{
		t: t, cfg: config.Config{NodeID: 1, DataDir: t.TempDir()},
		acceptedAt: map[uint64]time.Time{},
	}
	f.health = sink.Health{Up: true, ServerID: "a"}
	walConfig := testWALConfig(t)
	for range 3 {
		if f.wal != nil {
			requireNoError(t, f.wal.Close()) // an open WAL makes virtual time slow
		}
		time.Sleep(time.Hour)
		var err error
		f.wal, err = wal.Open(walConfig)
		requireNoError(t, err)
		f.store(f.accept())
		f.store(f.accept())
	}
	f.open()
	// Let the directory look as it does after a first start, or Open would drop the checkpoint.
	for _, file := range []string{"raft/raft.db", "wal/db/000001.sst", "store/000001.sst"} {
		path := filepath.Join(f.cfg.DataDir, file)
		requireNoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		requireNoError(t, os.WriteFile(path, []byte("data"), 0o600))
	}
	f.dataDir.watermarkByComponent = map[string]positionWatermark{
		componentRaft: {}, componentWAL: {}, componentStore: {},
	}
	t.Cleanup(func() { f.wal.Close(); f.dataDir.Close() })
	f.expectVerification(1, 0)
	return f
}

func (f *checkpointFixture) open() {
	var err error
	f.dataDir, err = Open(f.cfg, slog.New(slog.DiscardHandler))
	requireNoError(f.t, err)
	f.dataDir.wal = f.wal
	f.verifier = f.dataDir.NewVerifier(f, nil, nil, prometheus.NewRegistry())
}

func (f *checkpointFixture) save() { requireNoError(f.t, f.dataDir.saveWatermarks(nil)) }

// crash restarts the node without saving anything.
func (f *checkpointFixture) crash(whileStopped func()) {
	requireNoError(f.t, f.dataDir.Close())
	whileStopped()
	f.open()
}

func (f *checkpointFixture) accept() []message.Entry {
	_, err := f.wal.Append(f.t.Context(), &message.Message{Account: "a"})
	requireNoError(f.t, err)
	entries, err := f.wal.NextBatch(f.t.Context(), 1, 0)
	requireNoError(f.t, err)
	f.acceptedAt[entries[0].Seq] = time.Now()
	return entries
}

func (f *checkpointFixture) store(entries []message.Entry) {
	f.seqs = append(f.seqs, entries[0].Seq)
	requireNoError(f.t, f.wal.Complete(f.t.Context(), entries))
}

func (f *checkpointFixture) lose(seqs ...uint64) {
	f.seqs = slices.DeleteFunc(f.seqs, func(seq uint64) bool { return slices.Contains(seqs, seq) })
}

func (f *checkpointFixture) expectVerification(from, missing uint64) {
	f.t.Helper()
	result, err := f.verifier.verifyFromCheckpoint(f.t.Context(), f.health.ServerID)
	requireNoError(f.t, err)
	if result.FromSeq != from || result.MissingCount != missing {
		f.t.Errorf("got %+v, want a verification from %d with %d missing", result, from, missing)
	}
}

func (f *checkpointFixture) runCommand() {
	_, err := f.verifier.Verify(f.t.Context(), time.Time{})
	requireNoError(f.t, err)
}

func (f *checkpointFixture) FirstSequenceSince(
	_ context.Context, _ uint16, t time.Time,
) (uint64, error) {
	for _, seq := range slices.Sorted(slices.Values(f.seqs)) {
		if !f.acceptedAt[seq].Before(t) {
			return seq, nil
		}
	}
	return 0, nil
}

func (f *checkpointFixture) CountInSequenceRange(
	context.Context, uint16, uint64, uint64,
) (sink.MessageCounts, error) {
	if onCount := f.onCount; onCount != nil {
		f.onCount = nil
		onCount()
	}
	return sink.MessageCounts{}, nil
}

// pausedStore is a store whose delivery is paused after a restore.
type pausedStore struct {
	*checkpointFixture
	sink.Queue
}

func (pausedStore) Ownership() *sink.QueueOwnership {
	return &sink.QueueOwnership{DeliveryPaused: true}
}

func TestAutomaticVerificationSkipsOnlyWhatIsKnownToBeStored(t *testing.T) {
	for name, test := range map[string]func(*checkpointFixture){
		"nothing has changed": func(f *checkpointFixture) {
			f.expectVerification(5, 0)
			f.save()
			f.crash(func() {})
			f.expectVerification(5, 0)
			if f.verifier.LastSuccess().IsZero() {
				f.t.Error("the verification does not count as a success")
			}
		},
		"failover while the node is stopped": func(f *checkpointFixture) {
			f.save()
			f.crash(func() { f.health.ServerID = "b" })
			f.lose(2)
			f.expectVerification(1, 1)
		},
		"restore that keeps the server ID": func(f *checkpointFixture) {
			f.lose(4, 5, 6)
			f.expectVerification(1, 3)
		},
		"restore of the data directory": func(f *checkpointFixture) {
			f.save()
			f.crash(func() {
				opts := RestoreOptions{Component: componentStore, Reinitialize: true}
				_, err := Restore(f.t.Context(), f.cfg, opts)
				requireNoError(f.t, err)
			})
			f.expectVerification(1, 0)
		},
		"delivery is paused": func(f *checkpointFixture) {
			f.verifier.store = pausedStore{checkpointFixture: f}
			f.lose(2)
			ctx, cancel := context.WithTimeout(f.t.Context(), 3*verifyPollInterval/2)
			defer cancel()
			requireNoError(f.t, f.verifier.Run(ctx))
			if got := f.verifier.MissingCount(); got != 1 {
				f.t.Errorf("got %d missing messages, want 1", got)
			}
		},
		"copy of the data directory": func(f *checkpointFixture) {
			f.save()
			f.crash(func() {
				original := os.DirFS(f.cfg.DataDir)
				f.cfg.DataDir = f.t.TempDir()
				requireNoError(f.t, os.CopyFS(f.cfg.DataDir, original))
			})
			f.expectVerification(1, 0)
		},
		"command finds a loss before a crash": func(f *checkpointFixture) {
			f.save()
			f.lose(2)
			f.runCommand()
			f.crash(func() {})
			f.expectVerification(1, 1)
			f.expectVerification(1, 1)
			confirm := func(string) error { return nil }
			_, err := f.verifier.AcknowledgeLostMessages(f.t.Context(), confirm)
			requireNoError(f.t, err)
			f.expectVerification(1, 0)
			f.expectVerification(5, 0)
		},
		"command finds a loss during a verification": func(f *checkpointFixture) {
			f.health.ServerID = "b"
			f.onCount = func() { f.lose(2); f.runCommand() }
			f.expectVerification(1, 0)
			f.expectVerification(1, 1)
		},
		"message is lost that was only in the WAL": func(f *checkpointFixture) {
			pending := f.accept()
			time.Sleep(10 * time.Minute)
			f.store(f.accept())
			f.expectVerification(5, 0)
			f.store(pending)
			f.lose(7)
			f.expectVerification(1, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(newCheckpointFixture(t)) })
		})
	}
}

func TestEmbeddedStoreIsFullyVerifiedDaily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		embedded := verificationCheckpoint{Seq: 1, FullyVerifiedAt: time.Now()}
		database := verificationCheckpoint{Seq: 1, FullyVerifiedAt: time.Now(), ServerID: "a"}
		time.Sleep(verifyInterval - time.Second)
		if !embedded.appliesTo("") {
			t.Error("the embedded store's checkpoint expired early")
		}
		time.Sleep(time.Second)
		if embedded.appliesTo("") || !database.appliesTo("a") {
			t.Error("only the embedded store's checkpoint must expire after a day")
		}
	})
}
