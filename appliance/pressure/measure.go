package pressure

import (
	"fmt"
	"time"

	"forebay/appliance/config"
	"forebay/httpapi"
	"forebay/sink"
	"forebay/sink/drain"
	"forebay/wal"
	"forebay/wal/message"
)

const (
	ageLimit  = 10              // times alerts.backlog_age is the limit for the age of the backlog
	slowBatch = 3 * time.Second // is the limit for the duration of a batch; the drain makes slow batches smaller long before
)

// Measure reads all signals from the parts of an appliance.
func Measure(
	c config.Config, l *wal.Log, d *drain.Drain, store sink.Store, api *httpapi.API,
) (r Readings) {
	log := l.Stats()
	b := c.Buffer
	backlog := 0
	for _, n := range log.Backlog {
		backlog += n
	}
	of := func(s Signal, have, limit float64, format string, args ...any) {
		if limit > 0 {
			r[s] = Reading{Value: have / limit, Detail: fmt.Sprintf(format, args...)}
		}
	}
	of(Backlog, float64(backlog), float64(b.Capacity), "%d messages wait, buffer.capacity is %d", backlog, b.Capacity)
	r[Backlog].Thresholds.Elevated = float64(b.BackpressureThreshold) / float64(b.Capacity)
	of(Log, float64(log.DiskBytes), float64(b.MaxDiskBytes),
		"%s of %s (buffer.max_disk_bytes)", rough(log.DiskBytes), b.MaxDiskBytes)
	kept := int64(l.Limits().MinFreeDiskBytes) // may be more than is configured
	of(Disk, float64(kept), float64(max(log.FreeBytes, kept)),
		"%s free, %s are kept free (buffer.min_free_disk_bytes)", rough(log.FreeBytes), rough(kept))
	memory, limit := RuntimeMemory(), uint64(c.Memory.Limit)
	of(Memory, float64(memory), float64(limit), "%s of %s (memory.limit)", rough(memory), rough(limit))
	r[Memory].Thresholds = c.Memory.Thresholds
	r[Memory].Full = memory >= limit && ResidentMemory() >= limit
	of(Age, log.Oldest.Seconds(), ageLimit*c.Alerts.BacklogAge.Seconds(),
		"the oldest message waits for %v", log.Oldest.Round(time.Second))
	batch, cause := d.Stats(), store.Health().Detail
	if !batch.FailingSince.IsZero() {
		batch.Latency = 0 // the store is down, not slow
	}
	of(Store, batch.Latency.Seconds(), slowBatch.Seconds(),
		"a batch takes %v. %s", batch.Latency.Round(10*time.Millisecond), cause)
	// Idle connections do not count: they are closed when others need their place.
	busy := api.Server().BusyConns()
	connections := api.Limits().MaxConnections
	of(Connections, float64(busy), float64(connections), "%d of %d connections have a request in progress", busy, connections)
	return r
}

func rough[N int64 | uint64](bytes N) message.Size {
	return message.Size(bytes) / config.MiB * config.MiB
}
