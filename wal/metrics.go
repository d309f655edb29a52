package wal

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/wal/message"
)

type metrics struct {
	commitDuration prometheus.Histogram
	batchSize      prometheus.Histogram
}

func newMetrics(l *Log) metrics {
	factory := promauto.With(l.cfg.Registerer)
	gauge := func(name, help string, labels prometheus.Labels, value func() float64) {
		opts := prometheus.GaugeOpts{Name: "forebay_wal_" + name, Help: help, ConstLabels: labels}
		factory.NewGaugeFunc(opts, value)
	}
	for priority := range message.Priority(message.NumPriorities) {
		gauge("backlog_messages", "Accepted messages that are not yet in the store.",
			prometheus.Labels{"priority": priority.String()},
			func() float64 { return float64(l.Stats().Backlog[priority]) })
	}
	gauge("oldest_age_seconds", "Age of the oldest message that is not yet in the store.", nil,
		func() float64 { return l.Stats().OldestBacklogAge.Seconds() })
	gauge("disk_bytes", "Disk space allocated to the WAL.", nil,
		func() float64 { return float64(l.spaceMonitor.lastSize().total) })
	gauge("disk_free_bytes", "Free space on the WAL's file system.", nil,
		func() float64 { return float64(l.spaceMonitor.freeBytes.Load()) })
	for kind, bytesOf := range map[string]func(DiskUsage) int64{
		"waiting":  func(u DiskUsage) int64 { return u.PendingBytes },
		"retained": func(u DiskUsage) int64 { return u.RetainedBytes },
		"replicas": func(u DiskUsage) int64 { return u.ReplicaBytes },
		"deleted":  func(u DiskUsage) int64 { return u.ReclaimableBytes },

		"idempotency_keys": func(u DiskUsage) int64 { return u.IdempotencyKeyBytes },
	} {
		gauge("used_bytes", "Disk space used by the WAL, by kind of data.",
			prometheus.Labels{"kind": kind},
			func() float64 {
				return float64(bytesOf(l.contentSummary.diskUsage(l.spaceMonitor.lastSize())))
			})
	}
	return metrics{
		commitDuration: factory.NewHistogram(prometheus.HistogramOpts{
			Name: "forebay_wal_append_duration_seconds",
			Help: "Duration of a group commit, from building the transaction to the end of " +
				"the sync.",
			Buckets: prometheus.ExponentialBuckets(0.0002, 2, 14),

			NativeHistogramBucketFactor:     1.1,
			NativeHistogramMaxBucketNumber:  160,
			NativeHistogramMinResetDuration: time.Hour,
		}),
		batchSize: factory.NewHistogram(prometheus.HistogramOpts{
			Name:    "forebay_wal_batch_messages",
			Help:    "Messages accepted in one group commit.",
			Buckets: prometheus.ExponentialBuckets(1, 2, 14),
		}),
	}
}

// CommitDurationMetric returns the histogram of group commit durations, in seconds.
func (l *Log) CommitDurationMetric() prometheus.Metric { return l.writer.metrics.commitDuration }

// Stats is a snapshot of the WAL's backlog and disk usage.
type Stats struct {
	Backlog          [message.NumPriorities]int // messages not yet in the store, per priority
	OldestBacklogAge time.Duration              // age of the oldest message in the backlog, or 0
	DiskBytes        int64                      // disk space allocated to the WAL
	CountedBytes     int64                      // the part that counts toward Limits.MaxDiskBytes
	DiskUsage        DiskUsage                  // breakdown of DiskBytes
	FreeBytes        int64                      // free space on the file system
	DiskFull         bool                       // appends are rejected for lack of disk space
	LastSeq          uint64                     // highest durable sequence number
}

// Stats returns the current statistics. Call it about once a second, not for every request, because
// its running time is proportional to the number of messages being drained.
func (l *Log) Stats() Stats {
	backlog, oldestAcceptedAt := l.prefetch.backlog()
	size := l.spaceMonitor.lastSize()
	s := Stats{
		Backlog:      backlog,
		DiskBytes:    size.total,
		CountedBytes: size.counted,
		DiskUsage:    l.contentSummary.diskUsage(size),
		FreeBytes:    l.spaceMonitor.freeBytes.Load(),
		DiskFull:     l.IsFull(),
		LastSeq:      l.LastIssuedPosition().Seq,
	}
	if oldest := slices.Min(oldestAcceptedAt[:]); oldest != message.MaxNodeInstant {
		s.OldestBacklogAge = max(l.Now().Node.Sub(oldest), 0)
	}
	return s
}
