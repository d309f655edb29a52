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
	auditStretch = 1 << 20 // sequence numbers checked at a time
	auditNamed   = 1000    // missing numbers that are listed; further ones are only counted
)

const (
	auditLook  = 5 * time.Second // how often Run checks whether an audit is due
	auditEvery = 24 * time.Hour
	auditAgain = time.Minute // after an audit that failed or found messages missing; doubled each time, up to an hour
)

// Audit compares all numbers that a node gave to accepted messages, from From to To, with the log
// and the store. Missing must be 0.
type Audit struct {
	Node     uint16 `json:"node"`
	From     uint64 `json:"from"`
	To       uint64 `json:"to"`
	Accepted uint64 `json:"accepted"`
	Stored   uint64 `json:"stored"`
	Final    uint64 `json:"final"`
	Waiting  uint64 `json:"waiting"` // in the log, and not in the store yet
	// InLog are those that the store has lost. It gets them again from the log.
	InLog          uint64   `json:"in_wal,omitzero"`
	WrittenOff     uint64   `json:"written_off,omitzero"`  // in neither, as an operator knows
	Missing        uint64   `json:"missing"`               // in neither
	MissingNumbers []uint64 `json:"missing_seqs,omitzero"` // at most auditNamed

	lost []span // all of them
}

// Auditor checks that no accepted message is lost: each has a number, and each number must be in
// the log or in the store.
type Auditor struct {
	node   uint16
	log    *wal.Log
	holds  func(seq uint64) bool // reports whether the log has a message, or a copy of another node's
	store  sink.Store
	drain  *drain.Drain // stores again what the store has lost
	former uint64       // see Guard; only later numbers are audited
	logger *slog.Logger
	daily  dailyNet

	mends    atomic.Bool   // an audit stores messages again if the one before found that the store lacks what the log has
	missing  atomic.Uint64 // see Missing
	inLog    atomic.Uint64 // see InLog
	good     atomic.Int64  // see Good; Unix seconds
	writeOff writtenOff
}

// dailyNet tells when one of Run's audits misses messages without a known reason. A start is one,
// and so is another server: these audits report what a crash or a failover has cost.
type dailyNet struct {
	net    *anomaly.Reporter
	server string // of the last audit
	sound  bool   // that has found every message
}

func (n *dailyNet) note(r *Audit, server string) {
	sound := r.Missing+r.InLog == 0
	if !sound && n.sound && server == n.server {
		n.net.Report("the store has lost messages since the last audit, without a restart",
			"missing", r.Missing, "in_wal", r.InLog)
	}
	n.server = server
	n.sound = sound
}

func (g *Guard) NewAuditor(store sink.Store, d *drain.Drain, r prometheus.Registerer) *Auditor {
	a := &Auditor{node: g.cfg.NodeID, log: g.log, holds: g.log.Holds, store: store, drain: d, former: g.former, logger: g.logger,
		writeOff: writtenOff{path: filepath.Join(g.cfg.DataDir, writtenOffFile)}}
	a.daily.net = anomaly.New(anomaly.CheckVerification, g.logger, r)
	a.writeOff.read(g.logger)
	r.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "forebay_verification_missing_messages",
		Help: "Accepted messages that the last whole audit found neither in the log nor in the store. Must be 0. " +
			"Those that were written off do not count.",
	}, func() float64 { return float64(a.Missing()) }), prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "forebay_verification_last_success_timestamp_seconds",
		Help: "When the last whole audit found every accepted message. 0: none has since the start.",
	}, func() float64 { return float64(a.good.Load()) }))
	return a
}

// Missing returns how many messages the last full audit found missing.
func (a *Auditor) Missing() uint64 { return a.missing.Load() }

// InLog returns how many messages the store had lost by the last full audit, and the log still has.
// The next audit gives them to the store again.
func (a *Auditor) InLog() uint64 { return a.inLog.Load() }

// Good returns when the last full audit found every message; zero means that none has since the
// start.
func (a *Auditor) Good() time.Time {
	if at := a.good.Load(); at != 0 {
		return time.Unix(at, 0).UTC()
	}
	return time.Time{}
}

// Run audits once the store is up after a start, as messages may have been lost before; when
// another server has taken over as the database, as that may lack the newest messages; and once a
// day.
func (a *Auditor) Run(ctx context.Context) error {
	var (
		server string
		due    time.Time
		pause  time.Duration // after an audit that was not whole
		lacks  bool          // the store lacks messages that the log has
		whole  bool          // the last audit found that it has them all
	)
	kept := keptBlocks{log: a.log}
	return retry.Repeat(ctx, auditLook, auditLook, func() {
		h := a.store.Health()
		kept.release(ctx, whole && h.Up && h.ServerID == server)
		if !h.Up || h.ServerID == server && time.Now().Before(due) {
			return
		}
		a.mends.Store(lacks)
		r, err := a.Audit(ctx, time.Time{})
		a.mends.Store(false)
		lacks = r.InLog > 0
		whole = err == nil && !lacks
		server, due = h.ServerID, time.Now().Add(auditEvery)
		if !whole || r.Missing > 0 { // another node may still be storing what is missing
			pause = min(max(auditAgain, 2*pause), time.Hour)
			due = time.Now().Add(pause)
		} else {
			pause = 0
		}
		switch {
		case ctx.Err() != nil:
			return
		case err != nil:
			a.logger.Warn("the audit could not be made, and is tried again", "err", err)
			return
		}
		a.daily.note(&r, a.store.Health().ServerID)
		level := slog.LevelInfo
		if r.Missing > 0 {
			level = slog.LevelError
		} else if r.InLog > 0 {
			level = slog.LevelWarn
		}
		a.logger.Log(ctx, level, "audit", "from", r.From, "to", r.To, "accepted", r.Accepted, "stored", r.Stored,
			"final", r.Final, "waiting", r.Waiting, "in_wal", r.InLog,
			"missing", r.Missing, "missing_seqs", r.MissingNumbers)
	})
}

// Audit looks in the log and in the store for every number that this node has issued since the
// given time. A message that is in neither is missing, unless retention has deleted it. The log
// says which numbers were issued, as the store may have lost messages. Only the store knows which
// ones an earlier log of this node has issued.
func (a *Auditor) Audit(ctx context.Context, since time.Time) (Audit, error) {
	out, err := a.find(ctx, since)
	if err == nil && since.IsZero() {
		a.missing.Store(out.Missing)
		a.inLog.Store(out.InLog)
		if out.Missing+out.InLog == 0 {
			a.good.Store(time.Now().Unix())
		}
	}
	return out, err
}

// WriteOff audits all messages, and no longer counts those as missing that it misses now. The
// answer names them once more.
func (a *Auditor) WriteOff(ctx context.Context) (Audit, error) {
	out, err := a.find(ctx, time.Time{})
	if err == nil && len(out.lost) > 0 {
		err = a.writeOff.add(out.lost)
	}
	if err != nil {
		return Audit{}, err
	}
	a.missing.Store(0)
	out.WrittenOff, out.Missing = out.WrittenOff+out.Missing, 0
	return out, nil
}

func (a *Auditor) find(ctx context.Context, since time.Time) (Audit, error) {
	last := a.log.Stats().LastSeq
	kept, err := a.store.RetentionCutoff(ctx)
	if err != nil {
		return Audit{}, fmt.Errorf("find out what retention has deleted: %w", err)
	}
	if since.Before(kept) {
		since = kept
	}
	first := a.log.FirstSince(since)
	stored, err := a.store.FirstSequenceSince(ctx, a.node, since)
	if err != nil {
		return Audit{}, fmt.Errorf("find the first message: %w", err)
	}
	out := Audit{Node: a.node, To: last}
	if begun := a.log.FirstSince(time.Time{}); stored > 0 && stored < begun { // it is a number of an earlier log
		err = a.auditEarlier(ctx, max(stored, a.former+1), begun-1, &out)
	} else if stored > 0 {
		first = min(first, stored)
	}
	first = max(min(first, last+1), a.former+1)
	out.From = cmp.Or(out.From, first)
	for from := first; from <= last && err == nil; from += auditStretch {
		_, err = a.auditStretch(ctx, from, min(last, from+auditStretch-1), true, &out)
	}
	return out, err
}

// again looks for messages that the store lacks in what the log keeps, and returns the numbers of
// those that are not there. If the audit before has found some, too, the store gets them again;
// otherwise inLog says how many there are.
func (a *Auditor) again(
	ctx context.Context, missing []uint64,
) (gone []uint64, inLog uint64, err error) {
	if a.log == nil { // that of another node
		return missing, 0, nil
	}
	mends := a.mends.Load()
	blocks, err := a.log.Blocks()
	back := map[uint64]bool{}
	for _, last := range blocks[a.node] {
		lost, _, e := a.log.Block(last)
		if err = cmp.Or(err, e); err != nil {
			return missing, 0, err
		}
		lost = slices.DeleteFunc(lost, func(e message.Entry) bool { _, is := slices.BinarySearch(missing, e.Seq); return !is })
		if len(lost) > 0 && mends {
			err = a.drain.Store(ctx, lost, true)
		}
		for _, e := range lost {
			back[e.Seq] = err == nil
		}
	}
	gone = slices.DeleteFunc(missing, func(seq uint64) bool { return back[seq] })
	if !mends {
		return gone, uint64(len(back)), err
	}
	a.logger.Warn("the store had lost messages", "lost", len(gone)+len(back), "recovered", len(back))
	return gone, 0, err
}

// auditEarlier audits the numbers of a log that no longer exists, up to last at most. Only the
// store knows how many that has issued: they end before a whole stretch that the store lacks.
func (a *Auditor) auditEarlier(ctx context.Context, from, last uint64, out *Audit) error {
	out.From = from
	for some := true; some && from <= last; from += auditStretch {
		var err error
		to := min(last, from+auditStretch-1)
		if some, err = a.auditStretch(ctx, from, to, to == last, out); err != nil {
			return err
		}
	}
	return nil
}

// AuditOf audits any node. Another node's messages are in the store, or in copies on this one.
func (a *Auditor) AuditOf(
	ctx context.Context, node uint16, since time.Time,
) (out Audit, err error) {
	if node == a.node {
		return a.Audit(ctx, since)
	}
	kept, err := a.store.RetentionCutoff(ctx)
	first, errFirst := a.store.FirstSequenceSince(ctx, node, slices.MaxFunc([]time.Time{since, kept}, time.Time.Compare))
	blocks, errLog := a.log.Blocks()
	err = errors.Join(err, errFirst, errLog)
	var copied []uint64
	for _, last := range blocks[node] {
		entries, _, e := a.log.Block(last)
		for _, m := range entries {
			copied = append(copied, m.Seq)
		}
		err = errors.Join(err, e)
	}
	slices.Sort(copied)
	if len(copied) > 0 && (first == 0 || copied[0] < first) {
		first = copied[0]
	}
	out.Node = node
	if first > 0 && err == nil {
		holds := func(seq uint64) bool { _, is := slices.BinarySearch(copied, seq); return is }
		gone := &Auditor{node: node, store: a.store, holds: holds}
		err = gone.auditEarlier(ctx, first, math.MaxInt64, &out)
		out.To = out.From + out.Accepted - 1
	}
	return out, err
}

// auditStretch audits a range of numbers. Unless all are known to be issued, missing ones at its
// end do not count: they may never have been. It returns false if no number is left that counts.
func (a *Auditor) auditStretch(
	ctx context.Context, from, to uint64, issued bool, out *Audit,
) (some bool, err error) {
	// A message leaves the log only when the store has it. So a message that was first not in the
	// store, and then not in the log, was either stored in between, which a second look at the
	// store shows, or is lost.
	absent, err := a.store.MissingSequences(ctx, a.node, from, to, auditStretch)
	missing := slices.DeleteFunc(slices.Clone(absent), a.holds)
	out.Waiting += uint64(len(absent) - len(missing))
	if err == nil && len(missing) > 0 {
		var still []uint64 // ascending
		still, err = a.store.MissingSequences(ctx, a.node, missing[0], missing[len(missing)-1], auditStretch)
		missing = slices.DeleteFunc(missing, func(seq uint64) bool { _, gone := slices.BinarySearch(still, seq); return !gone })
	}
	for n := len(missing); !issued && n > 0 && missing[n-1] == to; n, to = n-1, to-1 {
		missing = missing[:n-1]
	}
	missing, known := a.writeOff.without(missing)
	inLog := uint64(0)
	if err == nil && len(missing) > 0 {
		missing, inLog, err = a.again(ctx, missing)
	}
	var tally sink.MessageCounts
	if err == nil {
		tally, err = a.store.CountInRange(ctx, a.node, from, to)
	}
	if err != nil {
		return false, fmt.Errorf("audit: %w", err)
	}
	out.Accepted += to - from + 1
	out.Stored += tally.Stored
	out.Final += tally.Final
	out.InLog += inLog
	out.WrittenOff += known
	out.Missing += uint64(len(missing))
	out.lost = addNumbers(out.lost, missing)
	out.MissingNumbers = append(out.MissingNumbers, missing[:min(len(missing), auditNamed-len(out.MissingNumbers))]...)
	return to >= from, nil
}
