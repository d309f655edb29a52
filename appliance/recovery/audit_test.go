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

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/anomaly/anomalytest"
	"forebay/wal"
	"forebay/wal/message"
)

// logConfig is for a small WAL on real time, whose commit timeout does not fire on a stalled machine.
func logConfig(t *testing.T) wal.Config {
	return wal.Config{Dir: t.TempDir(), Node: 1, MemTableSize: 1 << 20, CommitTimeout: time.Hour}
}

// countedStore is a store that is asked for audits, and has nothing.
type countedStore struct {
	sink.Store
	sync.Mutex // guards what follows
	health     sink.Health
	asked      []time.Time
	err        error
}

func (s *countedStore) Health() sink.Health {
	s.Lock()
	defer s.Unlock()
	return s.health
}

func (s *countedStore) RetentionCutoff(context.Context) (time.Time, error) {
	s.Lock()
	defer s.Unlock()
	s.asked = append(s.asked, time.Now())
	return time.Time{}, s.err
}

func (s *countedStore) FirstSequenceSince(context.Context, uint16, time.Time) (uint64, error) {
	return 0, nil
}

// TestWhenAuditsAreMade: soon after the start, when another server answers, and once a day. One that fails is
// made again.
func TestWhenAuditsAreMade(t *testing.T) {
	log, err := wal.Open(logConfig(t))
	if err != nil {
		t.Fatal(err)
	}
	defer log.Close()
	synctest.Test(t, func(t *testing.T) {
		s := &countedStore{}
		ctx, cancel := context.WithCancel(t.Context())
		a := &Verifier{node: 1, wal: log, inWAL: log.ContainsSequence, store: s, logger: slog.New(slog.DiscardHandler)}
		ended := make(chan error, 1)
		go func() { ended <- a.Run(ctx) }()
		after := func(what string, d time.Duration, want int, change func()) {
			t.Helper()
			time.Sleep(d)
			synctest.Wait()
			s.Lock()
			defer s.Unlock()
			if len(s.asked) != want {
				t.Errorf("%s: %d audits, want %d", what, len(s.asked), want)
			}
			change()
		}
		after("while the store is down", time.Hour, 0, func() { s.health = sink.Health{Up: true, ServerID: "a"} })
		after("it is up", 10*time.Second, 1, func() {})
		after("for almost a day", 23*time.Hour, 1, func() {})
		after("on the next day", time.Hour, 2, func() { s.health.ServerID, s.err = "b", sink.ErrNotFound })
		after("another server answers", 10*time.Second, 3, func() { s.err = nil })
		after("it had failed", 2*time.Minute, 4, func() {})
		after("at rest", 20*time.Hour, 4, cancel)
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
}

// numbers is a store that has messages of node 1 with these numbers.
type numbers struct {
	countedStore
	has []uint64
}

func (s *numbers) FirstSequenceSince(context.Context, uint16, time.Time) (uint64, error) {
	return s.has[0], nil
}

func (s *numbers) MissingSequences(ctx context.Context, _ uint16, from, to uint64, _ int) (missing []uint64, err error) {
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	for seq := from; seq <= to; seq++ {
		if !slices.Contains(s.has, seq) {
			missing = append(missing, seq)
		}
	}
	return missing, nil
}

func (s *numbers) CountInRange(_ context.Context, _ uint16, from, to uint64) (t sink.MessageCounts, err error) {
	for _, seq := range s.has {
		if seq >= from && seq <= to {
			t.Stored++
		}
	}
	return t, nil
}

// TestTheDailyAuditTellsWhatItCatches: messages that go while the same server runs are a catch,
// once. Those that are missing at a start, or on another server, are none.
func TestTheDailyAuditTellsWhatItCatches(t *testing.T) {
	log := anomalytest.Watch(t)
	log.Expect(anomaly.CheckVerification)
	n := lossDetector{anomalies: anomaly.New(anomaly.CheckVerification, slog.New(log.Handler()), nil)}
	for i, step := range []struct {
		serverID string
		found    Verification
		catches  int // so far
	}{
		{"", Verification{Missing: 1}, 0},
		{"", Verification{}, 0},
		{"", Verification{Missing: 1}, 1},
		{"", Verification{Missing: 1}, 1},
		{"a", Verification{}, 1},
		{"b", Verification{RecoverableFromWAL: 1}, 1},
		{"b", Verification{}, 1},
		{"b", Verification{RecoverableFromWAL: 1}, 2},
	} {
		n.observe(&step.found, step.serverID)
		if lines := log.Anomalies(anomaly.CheckVerification); len(lines) != step.catches {
			t.Fatalf("after audit %d: got %q, want %d catches", i+1, lines, step.catches)
		}
	}
}

// TestAuditOfAnEarlierLog: a machine was replaced while the database was down, so the numbers of its log begin at the time in ns,
// behind those of the last one. The audit covers both, and nothing between them, also if the last one had begun just before.
func TestAuditOfAnEarlierLog(t *testing.T) {
	const begun = 1_700_000_000_000_000_000
	for _, n := range []uint64{0, begun - uint64(30*time.Second)} {
		log, err := wal.Open(logConfig(t))
		if err != nil {
			t.Fatal(err)
		}
		defer log.Close()
		if err := log.AdvanceTo(t.Context(), message.SeqPosition{Seq: begun}); err != nil {
			t.Fatal(err)
		}
		a := &Verifier{node: 1, wal: log, inWAL: log.ContainsSequence, store: &numbers{has: []uint64{n + 3, n + 4, n + 6, n + 9}}, logger: slog.New(slog.DiscardHandler)}
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		got, err := a.Verify(ctx, time.Time{})
		want := Verification{Node: 1, From: n + 3, To: begun, Accepted: 7, Stored: 4, Missing: 3, MissingSeqs: []uint64{n + 5, n + 7, n + 8}}
		if diff := cmp.Diff(want, got, cmpopts.IgnoreUnexported(Verification{})); err != nil || diff != "" {
			t.Errorf("%v\n%s", err, diff)
		}
	}
}
