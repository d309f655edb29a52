package wal

import (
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
		gauge("backlog_messages", "Messages accepted that the store does not have yet.",
			prometheus.Labels{"priority": priority.String()},
			func() float64 { return float64(l.Stats().Backlog[priority]) })
	}
	gauge("oldest_age_seconds", "Age of the oldest message that waits or is being stored.", nil,
		func() float64 { return l.Stats().OldestAge.Seconds() })
	gauge("disk_bytes", "Allocated size of the log on disk.", nil,
		func() float64 { return float64(l.space.usedBytes.Load()) })
	gauge("disk_free_bytes", "Free space of the log's file system.", nil,
		func() float64 { return float64(l.space.freeBytes.Load()) })
	for use, bytesOf := range map[string]func(DiskUsage) int64{
		"waiting":  func(u DiskUsage) int64 { return u.Pending },
		"retained": func(u DiskUsage) int64 { return u.Retained },
		"replicas": func(u DiskUsage) int64 { return u.Replicas },
		"deleted":  func(u DiskUsage) int64 { return u.Reclaimable },
	} {
		gauge("used_bytes", "What the log's bytes on disk are used for.",
			prometheus.Labels{"kind": use},
			func() float64 { return float64(bytesOf(l.contents.diskUsage(l.space.usedBytes.Load()))) })
	}
	return metrics{
		commitDuration: factory.NewHistogram(prometheus.HistogramOpts{
			Name:    "forebay_wal_append_duration_seconds",
			Help:    "Time of one group commit, from gathering to synced.",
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

// AppendDuration is the histogram of the time of one group commit, in seconds.
func (l *Log) AppendDuration() prometheus.Metric { return l.writer.metrics.commitDuration }

type Stats struct {
	Backlog   [message.NumPriorities]int // how many messages of each lane are not complete
	OldestAge time.Duration              // age of the oldest of them; 0 if there are none
	DiskBytes int64                      // what the log takes of its disk
	DiskUsage DiskUsage                  // what that is
	FreeBytes int64                      // what is left on the file system
	Full      bool                       // appends are refused for want of disk space
	LastSeq   uint64                     // highest durable sequence number
}

// Stats takes longer the more messages are handed out and not complete: call it once a second, not
// with each request.
func (l *Log) Stats() Stats {
	backlog, oldest := l.prefetch.backlog()
	s := Stats{
		Backlog:   backlog,
		DiskBytes: l.space.usedBytes.Load(),
		FreeBytes: l.space.freeBytes.Load(),
		Full:      l.IsFull(),
		LastSeq:   l.LastIssued().Seq,
	}
	s.DiskUsage = l.contents.diskUsage(s.DiskBytes)
	if oldest != message.Never {
		s.OldestAge = max(l.Now().Node.Sub(oldest), 0)
	}
	return s
}
