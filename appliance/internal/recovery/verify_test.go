package recovery

import (
	"context"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"forebay/appliance/test/testenv"
	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
	"forebay/wal"
	"forebay/wal/message"
)

// testWALConfig configures a small WAL. The WAL runs on the real clock, so a stall of the test
// machine could make a commit time out. The very long commit timeout prevents that.
func testWALConfig(t *testing.T) wal.Config {
	return wal.Config{Dir: t.TempDir(), Node: 1, MemTableSize: 1 << 20, CommitTimeout: time.Hour}
}

// verificationRecordingStore is an empty store that records when each verification starts.
type verificationRecordingStore struct {
	sink.Store
	sync.Mutex        // guards the fields below
	health            sink.Health
	verificationTimes []time.Time
	err               error
}

func (s *verificationRecordingStore) Health() sink.Health {
	s.Lock()
	defer s.Unlock()
	return s.health
}

func (s *verificationRecordingStore) RetentionCutoff(context.Context) (time.Time, error) {
	s.Lock()
	defer s.Unlock()
	s.verificationTimes = append(s.verificationTimes, time.Now())
	return time.Time{}, s.err
}

func (s *verificationRecordingStore) FirstSequenceSince(context.Context, uint16, time.Time) (uint64, error) {
	return 0, nil
}

// TestVerificationRunsAtStartupAfterFailoverAndDaily checks that verification runs soon after
// startup, after a database failover and once a day, and that a failed verification is retried.
func TestVerificationRunsAtStartupAfterFailoverAndDaily(t *testing.T) {
	log, err := wal.Open(testWALConfig(t))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	synctest.Test(t, func(t *testing.T) {
		s := &verificationRecordingStore{}
		ctx, cancel := context.WithCancel(t.Context())
		verifier := &SequenceVerifier{
			node: 1, dataDir: &DataDir{dataDirInventory: &dataDirInventory{}}, wal: log,
			isSeqInWAL: log.ContainsSequence, store: s, logger: slog.New(slog.DiscardHandler),
		}
		runErr := make(chan error, 1)
		go func() { runErr <- verifier.Run(ctx) }()
		checkAfter := func(what string, d time.Duration, want int, change func()) {
			t.Helper()
			time.Sleep(d)
			synctest.Wait()
			s.Lock()
			defer s.Unlock()
			if len(s.verificationTimes) != want {
				t.Errorf("%s: got %d verifications, want %d", what, len(s.verificationTimes), want)
			}
			change()
		}
		checkAfter("while the store is down", time.Hour, 0, func() { s.health = sink.Health{Up: true, ServerID: "a"} })
		checkAfter("after the store is up", 10*time.Second, 1, func() {})
		checkAfter("after almost a day", 23*time.Hour, 1, func() {})
		checkAfter("on the next day", time.Hour, 2, func() { s.health.ServerID, s.err = "b", sink.ErrNotFound })
		checkAfter("after a failover", 10*time.Second, 3, func() { s.err = nil })
		checkAfter("after a failed verification", 2*time.Minute, 4, func() {})
		checkAfter("with no further changes", 20*time.Hour, 4, cancel)
		if err := <-runErr; err != nil {
			t.Error(err)
		}
	})
}

// storeWithGivenSeqs is a store that holds messages from node 1 with the given sequence numbers.
type storeWithGivenSeqs struct {
	verificationRecordingStore
	seqs []uint64
}

func (s *storeWithGivenSeqs) FirstSequenceSince(context.Context, uint16, time.Time) (uint64, error) {
	return s.seqs[0], nil
}

func (s *storeWithGivenSeqs) MissingSequences(
	ctx context.Context, _ uint16, from, to uint64, _ int,
) (missing []uint64, err error) {
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	for seq := from; seq <= to; seq++ {
		if !slices.Contains(s.seqs, seq) {
			missing = append(missing, seq)
		}
	}
	return missing, nil
}

func (s *storeWithGivenSeqs) CountInSequenceRange(
	_ context.Context, _ uint16, from, to uint64,
) (counts sink.MessageCounts, err error) {
	for _, seq := range s.seqs {
		if seq >= from && seq <= to {
			counts.Stored++
		}
	}
	return counts, nil
}

// TestUnexplainedLossIsReportedAsAnomaly checks that exactly one anomaly is reported if messages
// disappear although the database server has not changed. Messages that are found missing right
// after startup or after a failover are not an anomaly.
func TestUnexplainedLossIsReportedAsAnomaly(t *testing.T) {
	watcher := anomalytest.NewLogWatcher(t)
	watcher.AllowAnomalies(anomaly.MessageLossCheck)
	detector := messageLossDetector{
		anomalyReporter: anomaly.New(anomaly.MessageLossCheck, slog.New(watcher.Handler()), nil),
	}
	for i, step := range []struct {
		serverID      string
		result        VerificationResult
		wantAnomalies int // total anomalies reported so far
	}{
		{"", VerificationResult{MissingCount: 1}, 0},
		{"", VerificationResult{}, 0},
		{"", VerificationResult{MissingCount: 1}, 1},
		{"", VerificationResult{MissingCount: 1}, 1},
		{"a", VerificationResult{}, 1},
		{"b", VerificationResult{RecoverableFromWAL: 1}, 1},
		{"b", VerificationResult{}, 1},
		{"b", VerificationResult{RecoverableFromWAL: 1}, 2},
	} {
		detector.observeVerification(&step.result, step.serverID)
		if lines := watcher.Anomalies(anomaly.MessageLossCheck); len(lines) != step.wantAnomalies {
			t.Fatalf("after verification %d: got %q, want %d anomalies", i+1, lines, step.wantAnomalies)
		}
	}
}

// TestVerificationIncludesSequenceNumbersOfPreviousWAL simulates a machine that was replaced while
// the database was down. The new WAL cannot learn the old WAL's last sequence number, so its first
// sequence number is the Unix time in nanoseconds. This leaves a gap between the two WALs' sequence
// numbers.
//
// Verification must cover the sequence numbers of both WALs and skip the gap. It must recognize the
// gap even if the two WALs were created only 30 seconds apart.
func TestVerificationIncludesSequenceNumbersOfPreviousWAL(t *testing.T) {
	testenv.SkipIfShort(t)
	const newWALFirstSeq = 1_700_000_000_000_000_000
	for _, oldWALFirstSeq := range []uint64{0, newWALFirstSeq - uint64(30*time.Second)} {
		log, err := wal.Open(testWALConfig(t))
		if err != nil {
			t.Fatal(err)
		}
		defer log.Close()
		if err := log.AdvanceSequenceTo(t.Context(), message.SeqPosition{Seq: newWALFirstSeq}); err != nil {
			t.Fatal(err)
		}
		verifier := &SequenceVerifier{
			node: 1, dataDir: &DataDir{dataDirInventory: &dataDirInventory{}}, wal: log,
			isSeqInWAL: log.ContainsSequence,
			store: &storeWithGivenSeqs{
				seqs: []uint64{oldWALFirstSeq + 3, oldWALFirstSeq + 4, oldWALFirstSeq + 6, oldWALFirstSeq + 9},
			}, logger: slog.New(slog.DiscardHandler),
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		got, err := verifier.Verify(ctx, time.Time{})
		want := VerificationResult{
			Node: 1, FromSeq: oldWALFirstSeq + 3, ToSeq: newWALFirstSeq, AcceptedCount: 7, StoredCount: 4,
			MissingCount: 3, MissingSeqs: []uint64{oldWALFirstSeq + 5, oldWALFirstSeq + 7, oldWALFirstSeq + 8},
		}
		if diff := cmp.Diff(want, got, cmpopts.IgnoreUnexported(VerificationResult{})); err != nil || diff != "" {
			t.Errorf("%v\n%s", err, diff)
		}
	}
}
