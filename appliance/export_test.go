package appliance

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/pressure"
	"forebay/httpapi/admin"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/peernet"
	"forebay/sink/embedded"
	"forebay/sink/postgres"
)

// AdminConfig is what the appliance serves to operators.
func (a *Appliance) AdminConfig() admin.Config { return a.adminConfig() }

// GiveUp gives up on reports of messages that were sent before t.
func (a *Appliance) GiveUp(ctx context.Context, t time.Time) int {
	return a.delivery.FinalizeUnreported(ctx, t)
}

// KeepHealth tells the group how an endpoint is doing, as if that had been seen.
func (a *Appliance) KeepHealth(ctx context.Context, id string, h endpoint.Health) error {
	e, _ := a.cluster.Endpoints.Get(id)
	if e == nil {
		return fmt.Errorf("no endpoint: %s", id)
	}
	_, err := a.cluster.Endpoints.ReportHealth(ctx, endpoint.ReportHealth{ID: id, Version: e.Version, Health: h})
	return err
}

// InForce is what the parts that a key configures work with, not what the
// configuration says: one text where all of them agree, else all that they say.
// ok is false for keys that have no such figure.
func (a *Appliance) InForce(key string) (text string, ok bool) {
	f := figures{}
	a.logFigures(f)
	a.storeFigures(f)
	a.limitFigures(f)
	a.deliveryFigures(f)
	api, c := a.api.Limits(), a.currentConfig()
	f.add("http.max_body_bytes", int64(api.MaxBodyBytes))
	f.add("http.max_connections", api.MaxConnections)
	f.add("http.read_timeout", api.ReadTimeout)
	f.add("http.idle_timeout", api.IdleTimeout)
	thresholds, alerts := a.measurePressure()[pressure.SignalMemory].Thresholds, c.Alerts
	f.add("memory.limit", int64(c.Memory.Limit))
	a.shareFigures(f, c)
	f.add("memory.elevated", thresholds.Elevated)
	f.add("memory.high", thresholds.High)
	f.add("memory.critical", thresholds.Critical)
	f.add("channels.capture", a.delivery.ActiveChannels.Load().Config.CaptureOnly)
	f.add("channels.email_headers", api.ExtraEmailHeaders)
	f.add("channels.bounces.ses_topic", c.Channels.Bounces.SESTopic)
	f.add("http.public_url", c.HTTP.PublicURL)
	f.add("alerts.webhook_url", alerts.WebhookURL.Reveal())
	f.add("alerts.format", alerts.Format)
	f.add("alerts.email", alerts.Email)
	f.add("alerts.p99_latency", alerts.P99Latency)
	f.add("alerts.error_rate", alerts.ErrorRate)
	f.add("alerts.backlog_age", alerts.BacklogAge)
	said, ok := f[key]
	return strings.Join(said, " and "), ok
}

// figures are what parts say of keys, each answer once.
type figures map[string][]string

func (f figures) add(key string, values ...any) {
	for _, v := range values {
		if text := fmt.Sprint(v); !slices.Contains(f[key], text) {
			f[key] = append(f[key], text)
		}
	}
}

func (a *Appliance) logFigures(f figures) {
	log, drain := a.wal.Limits(), a.drain.Settings()
	f.add("buffer.capacity", log.Capacity)
	f.add("buffer.backpressure_threshold", math.Round(a.measurePressure()[pressure.SignalBacklog].Thresholds.Elevated*float64(log.Capacity)))
	f.add("buffer.max_disk_bytes", int64(log.MaxDiskBytes))
	f.add("buffer.min_free_disk_bytes", int64(log.MinFreeDiskBytes))
	f.add("buffer.idempotency_ttl", log.IdempotencyTTL)
	f.add("buffer.batch_size", drain.BatchSize)
	f.add("buffer.batch_timeout", drain.BatchTimeout)
	f.add("http.shutdown_timeout", a.delivery.Settings().ShutdownGrace*4)
}

// shareFigures add to memory.limit the parts that have not the share of it that a
// configuration gives them.
func (a *Appliance) shareFigures(f figures, c config.Config) {
	want, drain := c.MemoryBudget(), a.drain.Settings()
	for part, has := range map[string][2]int64{
		"bodies": {int64(want.RequestBodies), a.api.Limits().MaxBufferedBytes}, "prefetch": {int64(want.Prefetch), a.wal.Limits().PrefetchBytes},
		"batch": {int64(want.InsertBatch), int64(drain.MaxBatchBytes)},
		"queue": {int64(want.ChannelQueue), int64(a.delivery.Settings().CacheBytes)},
	} {
		if has[0] != has[1] {
			f.add("memory.limit", fmt.Sprintf("%s: %d in place of %d", part, has[1], has[0]))
		}
	}
}

func (a *Appliance) storeFigures(f figures) {
	switch s := a.store.(type) {
	case *postgres.Store:
		t := s.Settings()
		f.add("database.max_pool_size", t.MaxPoolSize)
		f.add("database.min_pool_size", t.MinPoolSize)
		f.add("database.connection_timeout", t.ConnectionTimeout)
		f.add("database.slow_query", t.SlowQuery)
		f.add("database.retention", t.Retention)
		f.add("buffer.idempotency_ttl", t.IdempotencyTTL)
	case *embedded.Store:
		t := s.Settings()
		f.add("database.slow_query", t.SlowQuery)
		f.add("database.retention", t.Retention)
		f.add("buffer.idempotency_ttl", t.IdempotencyTTL)
	}
}

func (a *Appliance) limitFigures(f figures) {
	agreed, _ := a.cluster.Plans.Settings()
	for _, p := range a.cluster.Plans.All() {
		tier := "rate_limiting.plans." + p.Name + "."
		f.add(tier+"requests_per_minute", p.RequestsPerMinute)
		f.add(tier+"burst", p.Burst)
		f.add(tier+"concurrent", p.Concurrent)
		f.add(tier+"per_day", p.MessagesPerDay)
		f.add(tier+"per_month", p.MessagesPerMonth)
		f.add(tier+"bytes_per_day", int64(p.BytesPerDay))
		f.add(tier+"endpoints", p.MaxEndpoints)
		f.add(tier+"mode", p.Mode)
		f.add(tier+"channels", p.Channels)
		f.add(tier+"providers", p.Providers)
		f.add(tier+"highest_priority", p.HighestPriority)
		f.add(tier+"text_retention", time.Duration(p.TextRetention))
	}
	f.add("rate_limiting.window", a.cluster.Limits.Window())
	f.add("rate_limiting.distributed", !a.cluster.Limits.IsLocalOnly())
	f.add("rate_limiting.enabled", a.limits.Enabled.Load())
	f.add("rate_limiting.without_quorum", map[bool]string{true: "reject", false: "share"}[a.limits.RejectWithoutQuorum.Load()])
	b := agreed.CircuitBreaker
	f.add("circuit_breaker.failure_threshold", b.FailureThreshold)
	f.add("circuit_breaker.timeout", b.Timeout, a.delivery.Settings().AttemptTimeout)
	f.add("circuit_breaker.recovery_time", b.RecoveryTime)
	f.add("circuit_breaker.critical_probe_interval", b.CriticalProbeInterval)
}

func (a *Appliance) deliveryFigures(f figures) {
	d, hooks := a.delivery.Settings(), a.delivery.ActiveChannels.Load().Config.Webhook
	f.add("delivery.max_attempts", d.MaxAttempts)
	f.add("delivery.base_delay", d.BaseDelay)
	f.add("delivery.max_delay", d.MaxDelay)
	f.add("delivery.default_ttl", a.api.Limits().DefaultTTL)
	f.add("delivery.workers_per_channel", d.Workers)
	f.add("delivery.unknown_outcome", d.UnknownOutcome)
	f.add("delivery.slow_workers_per_channel", d.SlowSlots)
	f.add("channels.webhook.timeout", hooks.Timeout)
	f.add("channels.webhook.default_ttl", a.api.Limits().WebhookTTL)
	f.add("channels.webhook.allow_cidrs", hooks.AllowCIDRs)
	f.add("channels.webhook.deny_cidrs", hooks.DenyCIDRs)
	f.add("channels.webhook.allow_http", hooks.AllowHTTP)
	f.add("channels.webhook.allow_legacy_tls", hooks.LegacyTLSHosts)
	f.add("channels.proxy_url", a.delivery.ActiveChannels.Load().Config.ProxyURL.Reveal())
	if c, on := d.Channels["whatsapp"]; on {
		f.add("channels.whatsapp.messages_per_second", c.MaxPerSecond)
		f.add("channels.whatsapp.unknown_outcome", c.UnknownOutcome)
		f.add("channels.whatsapp.fallback", c.Fallback)
	}
	if c, on := d.Channels["email"]; on {
		f.add("channels.email.messages_per_second", c.MaxPerSecond)
		f.add("channels.email.unknown_outcome", c.UnknownOutcome)
		f.add("channels.email.fallback", c.Fallback)
	}
}

// CallsAtStart are the codes of this node's answers to what others may ask of it, at
// the moment at which its group is open and nothing else: that is when they begin.
func CallsAtStart(ctx context.Context, o Options) (codes map[string]string, err error) {
	a := newAppliance(o)
	if err := a.openCluster(); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, a.Close()) }()
	codes = map[string]string{}
	for _, path := range []string{rpcOperation} {
		_, err := a.cluster.Net.Call(ctx, o.Config.NodeID, path, []byte("null"))
		refusal, _ := errors.AsType[*peernet.Error](err)
		codes[path] = "answered"
		if refusal != nil {
			codes[path] = refusal.Code
		}
	}
	return codes, nil
}

// Holding is what an appliance has that was accepted before it was started.
type Holding struct {
	Accounts  int
	Last      uint64 // number of a message
	Accounted uint64 // messages in the log or the store
	Missing   uint64
}

// Holding waits for so many accounts, as raft applies its log when it has a leader, and
// for the store, which is opened by its Run where looking for damage takes long.
func (a *Appliance) Holding(ctx context.Context, accounts int) (h Holding, err error) {
	running, stop := context.WithCancel(ctx)
	ran := make(chan error, 1)
	go func() { defer stop(); ran <- a.store.Run(running) }()
	defer func() { stop(); err = errors.Join(err, <-ran) }()
	for h.Accounts = len(a.cluster.Access.Accounts()); h.Accounts < accounts && ctx.Err() == nil; h.Accounts = len(a.cluster.Access.Accounts()) {
		time.Sleep(10 * time.Millisecond)
	}
	audit, err := a.verifier.Verify(context.WithoutCancel(ctx), time.Time{})
	for ; err != nil && running.Err() == nil; audit, err = a.verifier.Verify(context.WithoutCancel(ctx), time.Time{}) {
		time.Sleep(10 * time.Millisecond)
	}
	h.Last, h.Accounted, h.Missing = a.wal.LastIssued().Seq, audit.Accepted-audit.Missing, audit.Missing
	return h, err
}
