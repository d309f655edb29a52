package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"forebay/sink"
	"forebay/sink/anomaly"
	"forebay/sink/drain"
	"forebay/sink/retry"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	verifyChunkSize  = 1 << 20 // sequence numbers checked at a time
	maxListedMissing = 1000    // missing numbers that are listed; further ones are only counted
)

const (
	verifyPollInterval = 5 * time.Second // how often Run checks whether an audit is due
	verifyInterval     = 24 * time.Hour
	minVerifyBackoff   = time.Minute // after an audit that failed or found messages missing; doubled each time, up to an hour
)

// Verification compares all numbers that a node gave to accepted messages, from From to To, with the log
// and the store. Missing must be 0.
type Verification struct {
	Node     uint16 `json:"node"`
	From     uint64 `json:"from"`
	To       uint64 `json:"to"`
	Accepted uint64 `json:"accepted"`
	Stored   uint64 `json:"stored"`
	Final    uint64 `json:"final"`
	Pending  uint64 `json:"waiting"` // in the log, and not in the store yet
	// RecoverableFromWAL are those that the store has lost. It gets them again from the log.
	RecoverableFromWAL uint64   `json:"in_wal,omitzero"`
	WrittenOff         uint64   `json:"written_off,omitzero"`  // in neither, as an operator knows
	Missing            uint64   `json:"missing"`               // in neither
	MissingSeqs        []uint64 `json:"missing_seqs,omitzero"` // at most maxListedMissing

	missingRanges []seqRange // all of them
}

// Verifier checks that no accepted message is lost: each has a number, and each number must be in
// the log or in the store.
type Verifier struct {
	node               uint16
	wal                *wal.Log
	inWAL              func(seq uint64) bool // reports whether the log has a message, or a copy of another node's
	store              sink.Store
	drain              *drain.Drain // stores again what the store has lost
	formerStoreLastSeq uint64       // see Guard; only later numbers are audited
	logger             *slog.Logger
	lossDetector       lossDetector

	repairEnabled atomic.Bool   // an audit stores messages again if the one before found that the store lacks what the log has
	missing       atomic.Uint64 // see Missing
	recoverable   atomic.Uint64 // see RecoverableFromWAL
	lastSuccess   atomic.Int64  // see Good; Unix seconds
	writeOffs     writeOffList
}

// lossDetector tells when one of Run's audits misses messages without a known reason. A start is one,
// and so is another server: these audits report what a crash or a failover has cost.
type lossDetector struct {
	anomalies    *anomaly.Reporter
	lastServerID string // of the last audit
	lastComplete bool   // that has found every message
}

func (d *lossDetector) observe(result *Verification, serverID string) {
	complete := result.Missing+result.RecoverableFromWAL == 0
	if !complete && d.lastComplete && serverID == d.lastServerID {
		d.anomalies.Report("the store has lost messages since the last audit, without a restart",
			"missing", result.Missing, "in_wal", result.RecoverableFromWAL)
	}
	d.lastServerID = serverID
	d.lastComplete = complete
}

func (d *DataDir) NewVerifier(store sink.Store, drainer *drain.Drain, registerer prometheus.Registerer) *Verifier {
	v := &Verifier{node: d.cfg.NodeID, wal: d.wal, inWAL: d.wal.ContainsSequence, store: store, drain: drainer, formerStoreLastSeq: d.formerStoreLastSeq, logger: d.logger,
		writeOffs: writeOffList{path: filepath.Join(d.cfg.DataDir, writtenOffFile)}}
	v.lossDetector.anomalies = anomaly.New(anomaly.CheckVerification, d.logger, registerer)
	v.writeOffs.load(d.logger)
	registerer.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "forebay_verification_missing_messages",
		Help: "Accepted messages that the last whole audit found neither in the log nor in the store. Must be 0. " +
			"Those that were written off do not count.",
	}, func() float64 { return float64(v.Missing()) }), prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "forebay_verification_last_success_timestamp_seconds",
		Help: "When the last whole audit found every accepted message. 0: none has since the start.",
	}, func() float64 { return float64(v.lastSuccess.Load()) }))
	return v
}

// Missing returns how many messages the last full audit found missing.
func (v *Verifier) Missing() uint64 { return v.missing.Load() }

// RecoverableFromWAL returns how many messages the store had lost by the last full audit, and the log still has.
// The next audit gives them to the store again.
func (v *Verifier) RecoverableFromWAL() uint64 { return v.recoverable.Load() }

// LastSuccess returns when the last full audit found every message; zero means that none has since the
// start.
func (v *Verifier) LastSuccess() time.Time {
	if unixSeconds := v.lastSuccess.Load(); unixSeconds != 0 {
		return time.Unix(unixSeconds, 0).UTC()
	}
	return time.Time{}
}

// Run audits once the store is up after a start, as messages may have been lost before; when
// another server has taken over as the database, as that may lack the newest messages; and once a
// day.
func (v *Verifier) Run(ctx context.Context) error {
	var (
		serverID    string
		nextRun     time.Time
		backoff     time.Duration // after an audit that was not whole
		needsRepair bool          // the store lacks messages that the log has
		complete    bool          // the last audit found that it has them all
	)
	retained := retainedBlocks{wal: v.wal}
	return retry.Repeat(ctx, verifyPollInterval, verifyPollInterval, func() {
		health := v.store.Health()
		retained.release(ctx, complete && health.Up && health.ServerID == serverID)
		if !health.Up || health.ServerID == serverID && time.Now().Before(nextRun) {
			return
		}
		v.repairEnabled.Store(needsRepair)
		result, err := v.Verify(ctx, time.Time{})
		v.repairEnabled.Store(false)
		needsRepair = result.RecoverableFromWAL > 0
		complete = err == nil && !needsRepair
		serverID, nextRun = health.ServerID, time.Now().Add(verifyInterval)
		if !complete || result.Missing > 0 { // another node may still be storing what is missing
			backoff = min(max(minVerifyBackoff, 2*backoff), time.Hour)
			nextRun = time.Now().Add(backoff)
		} else {
			backoff = 0
		}
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			v.logger.Warn("the audit could not be made, and is tried again", "err", err)
			return
		}
		v.lossDetector.observe(&result, v.store.Health().ServerID)
		level := slog.LevelInfo
		if result.Missing > 0 {
			level = slog.LevelError
		} else if result.RecoverableFromWAL > 0 {
			level = slog.LevelWarn
		}
		v.logger.Log(ctx, level, "audit", "from", result.From, "to", result.To, "accepted", result.Accepted, "stored", result.Stored,
			"final", result.Final, "waiting", result.Pending, "in_wal", result.RecoverableFromWAL,
			"missing", result.Missing, "missing_seqs", result.MissingSeqs)
	})
}

// Verify looks in the log and in the store for every number that this node has issued since the
// given time. A message that is in neither is missing, unless retention has deleted it. The log
// says which numbers were issued, as the store may have lost messages. Only the store knows which
// ones an earlier log of this node has issued.
func (v *Verifier) Verify(ctx context.Context, since time.Time) (Verification, error) {
	result, err := v.scan(ctx, since)
	if err == nil && since.IsZero() {
		v.missing.Store(result.Missing)
		v.recoverable.Store(result.RecoverableFromWAL)
		if result.Missing+result.RecoverableFromWAL == 0 {
			v.lastSuccess.Store(time.Now().Unix())
		}
	}
	return result, err
}

// WriteOff audits all messages, and no longer counts those as missing that it misses now. The
// answer names them once more.
func (v *Verifier) WriteOff(ctx context.Context) (Verification, error) {
	result, err := v.scan(ctx, time.Time{})
	if err == nil && len(result.missingRanges) > 0 {
		err = v.writeOffs.add(result.missingRanges)
	}
	if err != nil {
		return Verification{}, err
	}
	v.missing.Store(0)
	result.WrittenOff, result.Missing = result.WrittenOff+result.Missing, 0
	return result, nil
}

func (v *Verifier) scan(ctx context.Context, since time.Time) (Verification, error) {
	last := v.wal.Stats().LastSeq
	cutoff, err := v.store.RetentionCutoff(ctx)
	if err != nil {
		return Verification{}, fmt.Errorf("find out what retention has deleted: %w", err)
	}
	if since.Before(cutoff) {
		since = cutoff
	}
	first := v.wal.FirstSequenceSince(since)
	firstStored, err := v.store.FirstSequenceSince(ctx, v.node, since)
	if err != nil {
		return Verification{}, fmt.Errorf("find the first message: %w", err)
	}
	result := Verification{Node: v.node, To: last}
	if firstInWAL := v.wal.FirstSequenceSince(time.Time{}); firstStored > 0 && firstStored < firstInWAL { // it is a number of an earlier log
		err = v.scanPreviousWAL(ctx, max(firstStored, v.formerStoreLastSeq+1), firstInWAL-1, &result)
	} else if firstStored > 0 {
		first = min(first, firstStored)
	}
	first = max(min(first, last+1), v.formerStoreLastSeq+1)
	result.From = cmp.Or(result.From, first)
	for from := first; from <= last && err == nil; from += verifyChunkSize {
		_, err = v.scanRange(ctx, from, min(last, from+verifyChunkSize-1), true, &result)
	}
	return result, err
}

// recoverFromWAL looks for messages that the store lacks in what the log keeps, and returns the numbers of
// those that are not there. If the audit before has found some, too, the store gets them again;
// otherwise inLog says how many there are.
func (v *Verifier) recoverFromWAL(
	ctx context.Context, missing []uint64,
) (lost []uint64, recoverable uint64, err error) {
	if v.wal == nil { // that of another node
		return missing, 0, nil
	}
	repair := v.repairEnabled.Load()
	blocks, err := v.wal.ListBlocks()
	recovered := map[uint64]bool{}
	for _, blockID := range blocks[v.node] {
		entries, _, e := v.wal.ReadBlock(blockID)
		if err = cmp.Or(err, e); err != nil {
			return missing, 0, err
		}
		entries = slices.DeleteFunc(entries, func(e message.Entry) bool { _, found := slices.BinarySearch(missing, e.Seq); return !found })
		if len(entries) > 0 && repair {
			err = v.drain.StoreEntries(ctx, entries, true)
		}
		for _, e := range entries {
			recovered[e.Seq] = err == nil
		}
	}
	lost = slices.DeleteFunc(missing, func(seq uint64) bool { return recovered[seq] })
	if !repair {
		return lost, uint64(len(recovered)), err
	}
	v.logger.Warn("the store had lost messages", "lost", len(lost)+len(recovered), "recovered", len(recovered))
	return lost, 0, err
}

// scanPreviousWAL audits the numbers of a log that no longer exists, up to last at most. Only the
// store knows how many that has issued: they end before a whole stretch that the store lacks.
func (v *Verifier) scanPreviousWAL(ctx context.Context, from, last uint64, result *Verification) error {
	result.From = from
	for more := true; more && from <= last; from += verifyChunkSize {
		var err error
		to := min(last, from+verifyChunkSize-1)
		if more, err = v.scanRange(ctx, from, to, to == last, result); err != nil {
			return err
		}
	}
	return nil
}

// VerifyNode audits any node. Another node's messages are in the store, or in copies on this one.
func (v *Verifier) VerifyNode(
	ctx context.Context, node uint16, since time.Time,
) (result Verification, err error) {
	if node == v.node {
		return v.Verify(ctx, since)
	}
	cutoff, err := v.store.RetentionCutoff(ctx)
	first, firstErr := v.store.FirstSequenceSince(ctx, node, slices.MaxFunc([]time.Time{since, cutoff}, time.Time.Compare))
	blocks, walErr := v.wal.ListBlocks()
	err = errors.Join(err, firstErr, walErr)
	var replicaSeqs []uint64
	for _, blockID := range blocks[node] {
		entries, _, blockErr := v.wal.ReadBlock(blockID)
		for _, m := range entries {
			replicaSeqs = append(replicaSeqs, m.Seq)
		}
		err = errors.Join(err, blockErr)
	}
	slices.Sort(replicaSeqs)
	if len(replicaSeqs) > 0 && (first == 0 || replicaSeqs[0] < first) {
		first = replicaSeqs[0]
	}
	result.Node = node
	if first > 0 && err == nil {
		hasReplica := func(seq uint64) bool { _, found := slices.BinarySearch(replicaSeqs, seq); return found }
		peerVerifier := &Verifier{node: node, store: v.store, inWAL: hasReplica}
		err = peerVerifier.scanPreviousWAL(ctx, first, math.MaxInt64, &result)
		result.To = result.From + result.Accepted - 1
	}
	return result, err
}

// scanRange audits a range of numbers. Unless all are known to be issued, missing ones at its
// end do not count: they may never have been. It returns false if no number is left that counts.
func (v *Verifier) scanRange(
	ctx context.Context, from, to uint64, allIssued bool, result *Verification,
) (nonEmpty bool, err error) {
	// A message leaves the log only when the store has it. So a message that was first not in the
	// store, and then not in the log, was either stored in between, which a second look at the
	// store shows, or is lost.
	absent, err := v.store.MissingSequences(ctx, v.node, from, to, verifyChunkSize)
	missing := slices.DeleteFunc(slices.Clone(absent), v.inWAL)
	result.Pending += uint64(len(absent) - len(missing))
	if err == nil && len(missing) > 0 {
		var stillAbsent []uint64 // ascending
		stillAbsent, err = v.store.MissingSequences(ctx, v.node, missing[0], missing[len(missing)-1], verifyChunkSize)
		missing = slices.DeleteFunc(missing, func(seq uint64) bool { _, found := slices.BinarySearch(stillAbsent, seq); return !found })
	}
	for n := len(missing); !allIssued && n > 0 && missing[n-1] == to; n, to = n-1, to-1 {
		missing = missing[:n-1]
	}
	missing, writtenOffCount := v.writeOffs.exclude(missing)
	recoverable := uint64(0)
	if err == nil && len(missing) > 0 {
		missing, recoverable, err = v.recoverFromWAL(ctx, missing)
	}
	var counts sink.MessageCounts
	if err == nil {
		counts, err = v.store.CountInRange(ctx, v.node, from, to)
	}
	if err != nil {
		return false, fmt.Errorf("audit: %w", err)
	}
	result.Accepted += to - from + 1
	result.Stored += counts.Stored
	result.Final += counts.Final
	result.RecoverableFromWAL += recoverable
	result.WrittenOff += writtenOffCount
	result.Missing += uint64(len(missing))
	result.missingRanges = appendToRanges(result.missingRanges, missing)
	result.MissingSeqs = append(result.MissingSeqs, missing[:min(len(missing), maxListedMissing-len(result.MissingSeqs))]...)
	return to >= from, nil
}
