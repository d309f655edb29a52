package wal

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"forebay/wal/message"
)

type metrics struct {
	append prometheus.Histogram
	batch  prometheus.Histogram
}

func newMetrics(l *Log) metrics {
	auto := promauto.With(l.cfg.Registerer)
	gauge := func(name, help string, labels prometheus.Labels, value func() float64) {
		opts := prometheus.GaugeOpts{Name: "forebay_wal_" + name, Help: help, ConstLabels: labels}
		auto.NewGaugeFunc(opts, value)
	}
	for lane := range message.Priority(message.NumPriorities) {
		gauge("backlog_messages", "Messages accepted that the store does not have yet.",
			prometheus.Labels{"priority": lane.String()},
			func() float64 { return float64(l.Stats().Backlog[lane]) })
	}
	gauge("oldest_age_seconds", "Age of the oldest message that waits or is being stored.", nil,
		func() float64 { return l.Stats().Oldest.Seconds() })
	gauge("disk_bytes", "Allocated size of the log on disk.", nil,
		func() float64 { return float64(l.space.used.Load()) })
	gauge("disk_free_bytes", "Free space of the log's file system.", nil,
		func() float64 { return float64(l.space.free.Load()) })
	for use, of := range map[string]func(Uses) int64{
		"waiting":  func(u Uses) int64 { return u.Waiting },
		"retained": func(u Uses) int64 { return u.Kept },
		"replicas": func(u Uses) int64 { return u.Copies },
		"deleted":  func(u Uses) int64 { return u.Deleted },
	} {
		gauge("used_bytes", "What the log's bytes on disk are used for.",
			prometheus.Labels{"kind": use},
			func() float64 { return float64(of(l.contents.uses(l.space.used.Load()))) })
	}
	return metrics{
		append: auto.NewHistogram(prometheus.HistogramOpts{
			Name:    "forebay_wal_append_duration_seconds",
			Help:    "Time of one group commit, from gathering to synced.",
			Buckets: prometheus.ExponentialBuckets(0.0002, 2, 14),

			NativeHistogramBucketFactor:     1.1,
			NativeHistogramMaxBucketNumber:  160,
			NativeHistogramMinResetDuration: time.Hour,
		}),
		batch: auto.NewHistogram(prometheus.HistogramOpts{
			Name:    "forebay_wal_batch_messages",
			Help:    "Messages accepted in one group commit.",
			Buckets: prometheus.ExponentialBuckets(1, 2, 14),
		}),
	}
}

// AppendDuration is the histogram of the time of one group commit, in seconds.
func (l *Log) AppendDuration() prometheus.Metric { return l.writer.metrics.append }

type Stats struct {
	Backlog   [message.NumPriorities]int // how many messages of each lane are not complete
	Oldest    time.Duration              // age of the oldest of them; 0 if there are none
	DiskBytes int64                      // what the log takes of its disk
	Uses      Uses                       // what that is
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
		DiskBytes: l.space.used.Load(),
		FreeBytes: l.space.free.Load(),
		Full:      l.Full(),
		LastSeq:   l.Issued().Seq,
	}
	s.Uses = l.contents.uses(s.DiskBytes)
	if oldest != message.Never {
		s.Oldest = max(l.Now().Node.Sub(oldest), 0)
	}
	return s
}
