package appliance

import (
	"context"
	"errors"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/internal/delivery"
	"forebay/appliance/internal/pressure"
	"forebay/appliance/internal/recovery"
	"forebay/httpapi/admin"
	"forebay/raftstate/endpoint"
	"forebay/raftstate/peernet"
	"forebay/sink/store/embedded"
	"forebay/sink/store/postgres"
)

// AdminConfig returns the configuration of the node's admin API.
func (a *Appliance) AdminConfig() admin.Config { return a.adminConfig() }

// FinalizeUnreportedMessages stops waiting for the delivery reports of all messages that were sent
// before t.
func (a *Appliance) FinalizeUnreportedMessages(ctx context.Context, t time.Time) int {
	return a.reports.FinalizeUnreportedMessages(ctx, t)
}

// SetEndpointHealth records an endpoint's health in the cluster, as if this node had observed it.
func (a *Appliance) SetEndpointHealth(ctx context.Context, id string, state endpoint.Health) error {
	e, _ := a.cluster.Endpoints.Get(id)
	if e == nil {
		return fmt.Errorf("no such endpoint: %s", id)
	}
	_, err := a.cluster.Endpoints.ReportHealth(ctx,
		endpoint.ReportHealth{ID: id, EndpointVersion: e.Version, Health: state})
	return err
}

// AppliedConfigValue returns the value that the node's components are actually using for a
// configuration key. That value may differ from the configured value. If the components use
// different values, AppliedConfigValue returns all of the values joined by " and ". ok is false if
// no component exposes the key.
func (a *Appliance) AppliedConfigValue(key string) (text string, ok bool) {
	values := appliedConfigValues{}
	a.addAppliedBufferSettings(values)
	a.addAppliedStoreSettings(values)
	a.collectRateLimitSettings(values)
	a.collectDeliverySettings(values)
	apiLimits, c := a.api.Limits(), a.currentConfig()
	values.add("http.max_body_bytes", int64(apiLimits.MaxBodyBytes))
	values.add("http.max_connections", apiLimits.MaxConnections)
	values.add("http.read_timeout", apiLimits.ReadTimeout)
	values.add("http.idle_timeout", apiLimits.IdleTimeout)
	thresholds, alerts := a.measurePressure()[pressure.SignalMemory].Thresholds, c.Alerts
	values.add("memory.limit", int64(c.Memory.Limit))
	a.addMemoryBudgetMismatches(values, c)
	values.add("memory.elevated", thresholds.Elevated)
	values.add("memory.high", thresholds.High)
	values.add("memory.critical", thresholds.Critical)
	values.add("channels.capture", a.router.ActiveChannels.Load().Config.CaptureOnly)
	values.add("channels.email_headers", apiLimits.ExtraEmailHeaders)
	values.add("channels.bounces.ses_topic", c.Channels.Bounces.SESTopic)
	values.add("http.public_url", c.HTTP.PublicURL)
	values.add("alerts.webhook_url", alerts.WebhookURL.Reveal())
	values.add("alerts.format", alerts.Format)
	values.add("alerts.email", alerts.Email)
	values.add("alerts.p99_latency", alerts.P99LatencyThreshold)
	values.add("alerts.error_rate", alerts.ErrorRateThreshold)
	values.add("alerts.backlog_age", alerts.BacklogAgeThreshold)
	values.add("alerts.transaction_age", alerts.TransactionAge)
	values.add("alerts.silenced", alerts.Silenced)
	reportedValues, ok := values[key]
	return strings.Join(reportedValues, " and "), ok
}

// appliedConfigValues maps each configuration key to the distinct values that the components report
// for it.
type appliedConfigValues map[string][]string

func (values appliedConfigValues) add(key string, newValues ...any) {
	for _, v := range newValues {
		if text := fmt.Sprint(v); !slices.Contains(values[key], text) {
			values[key] = append(values[key], text)
		}
	}
}

func (a *Appliance) addAppliedBufferSettings(values appliedConfigValues) {
	limits, drain := a.wal.Limits(), a.drain.Settings()
	values.add("buffer.capacity", limits.PrefetchCapacity)
	values.add("buffer.backpressure_threshold",
		math.Round(a.measurePressure()[pressure.SignalBacklog].Thresholds.Elevated*float64(limits.PrefetchCapacity)))
	values.add("buffer.max_disk_bytes", int64(limits.MaxDiskBytes))
	values.add("buffer.min_free_disk_bytes", int64(limits.MinFreeDiskBytes))
	values.add("buffer.idempotency_ttl", limits.IdempotencyTTL)
	values.add("buffer.batch_size", drain.BatchSize)
	values.add("buffer.batch_timeout", drain.BatchTimeout)
	values.add("http.shutdown_timeout", a.delivery.Dispatcher.Settings().ShutdownGrace*4)
}

// addMemoryBudgetMismatches compares each component's actual memory budget with the budget derived
// from c. It adds each mismatch to applied as an extra value for the setting memory.limit. The
// extra value makes the caller's comparison fail.
func (a *Appliance) addMemoryBudgetMismatches(applied appliedConfigValues, c config.Config) {
	want, drain := c.MemoryBudget(), a.drain.Settings()
	for component, sizes := range map[string][2]int64{
		"bodies":   {int64(want.RequestBodyMemory), a.api.Limits().MaxBufferedBytes},
		"prefetch": {int64(want.WALPrefetch), a.wal.Limits().PrefetchBytes},
		"batch":    {int64(want.MaxInsertBatchBytes), int64(drain.MaxBatchBytes)},
		"queue":    {int64(want.DeliveryCache), int64(a.delivery.Dispatcher.Settings().CacheBytes)},
	} {
		if sizes[0] != sizes[1] {
			applied.add("memory.limit", fmt.Sprintf("%s: %d instead of %d", component, sizes[1], sizes[0]))
		}
	}
}

func (a *Appliance) addAppliedStoreSettings(values appliedConfigValues) {
	switch s := a.store.(type) {
	case *postgres.Store:
		t := s.Settings()
		values.add("database.max_pool_size", t.MaxPoolSize)
		values.add("database.min_pool_size", t.MinPoolSize)
		values.add("database.connection_timeout", t.ConnectionTimeout)
		values.add("database.slow_query", t.SlowQueryThreshold)
		values.add("database.retention", t.Retention)
		values.add("buffer.idempotency_ttl", t.IdempotencyTTL)
	case *embedded.Store:
		t := s.Settings()
		values.add("database.slow_query", t.SlowQueryThreshold)
		values.add("database.retention", t.Retention)
		values.add("buffer.idempotency_ttl", t.IdempotencyTTL)
	}
}

func (a *Appliance) collectRateLimitSettings(values appliedConfigValues) {
	settings, _ := a.cluster.Plans.Settings()
	for _, p := range a.cluster.Plans.AllPlans() {
		prefix := "rate_limiting.plans." + p.Name + "."
		values.add(prefix+"requests_per_minute", p.RequestsPerMinute)
		values.add(prefix+"burst", p.Burst)
		values.add(prefix+"concurrent", p.MaxConcurrent)
		values.add(prefix+"per_day", p.MessagesPerDay)
		values.add(prefix+"per_month", p.MessagesPerMonth)
		values.add(prefix+"bytes_per_day", int64(p.BytesPerDay))
		values.add(prefix+"state_bytes", int64(p.StateBytes))
		values.add(prefix+"endpoints", p.MaxEndpoints)
		values.add(prefix+"mode", p.Mode)
		values.add(prefix+"channels", p.Channels)
		values.add(prefix+"providers", p.Providers)
		values.add(prefix+"highest_priority", p.HighestPriority)
		values.add(prefix+"text_retention", time.Duration(p.MessageTextRetention))
	}
	values.add("rate_limiting.state_bytes", int64(settings.RateLimiting.StateBytes))
	values.add("rate_limiting.window", a.cluster.Limits.RateLimitWindow())
	values.add("rate_limiting.distributed", !a.cluster.Limits.IsEnforcedPerNode())
	values.add("rate_limiting.enabled", a.limiter.Enabled.Load())
	values.add("rate_limiting.without_quorum",
		map[bool]string{true: "reject", false: "share"}[a.limiter.RejectWithoutQuorum.Load()])
	b := settings.CircuitBreaker
	values.add("circuit_breaker.failure_threshold", b.FailureThreshold)
	values.add("circuit_breaker.timeout", b.Timeout, a.delivery.Dispatcher.Settings().AttemptTimeout)
	values.add("circuit_breaker.recovery_time", b.RecoveryTime)
	values.add("circuit_breaker.critical_probe_interval", b.CriticalProbeInterval)
}

func (a *Appliance) collectDeliverySettings(values appliedConfigValues) {
	d, webhookConfig := a.delivery.Dispatcher.Settings(), a.router.ActiveChannels.Load().Config.Webhook
	values.add("delivery.max_attempts", d.MaxAttempts)
	values.add("delivery.base_delay", d.BaseDelay)
	values.add("delivery.max_delay", d.MaxDelay)
	values.add("delivery.default_ttl", a.api.Limits().DefaultTTL)
	values.add("delivery.unknown_outcome", d.UnknownOutcomePolicy)
	values.add("channels.webhook.timeout", webhookConfig.Timeout)
	values.add("channels.webhook.default_ttl", a.api.Limits().WebhookTTL)
	values.add("channels.webhook.allow_cidrs", webhookConfig.AllowCIDRs)
	values.add("channels.webhook.deny_cidrs", webhookConfig.DenyCIDRs)
	values.add("channels.webhook.allow_http", webhookConfig.AllowHTTP)
	values.add("channels.webhook.allow_legacy_tls", webhookConfig.LegacyTLSHosts)
	values.add("channels.webhook.svix_headers", webhookConfig.SvixHeaders)
	values.add("channels.webhook.signature_headers",
		fmt.Sprintf("{X-Id: '%s'}", webhookConfig.SignatureHeaders["X-Id"]))
	values.add("channels.proxy_url", a.router.ActiveChannels.Load().Config.ProxyURL.Reveal())
	if c, on := d.Channels["whatsapp"]; on {
		values.add("channels.whatsapp.messages_per_second", c.MaxPerSecond)
		values.add("channels.whatsapp.unknown_outcome", c.UnknownOutcomePolicy)
		values.add("channels.whatsapp.fallback", c.Fallback)
	}
	if c, on := d.Channels["email"]; on {
		values.add("channels.email.messages_per_second", c.MaxPerSecond)
		values.add("channels.email.unknown_outcome", c.UnknownOutcomePolicy)
		values.add("channels.email.fallback", c.Fallback)
	}
}

// RPCErrorCodesDuringStartup returns the error code that a partly started node returns for each
// RPC, keyed by RPC name. The function opens only the node's Raft component, because other nodes
// can connect as soon as that component is open. The node then sends each RPC to itself.
func RPCErrorCodesDuringStartup(ctx context.Context, o Options) (codes map[string]string, err error) {
	a := newAppliance(o)
	if a.dataDir, err = recovery.Open(a.cfg, a.logger); err != nil {
		return nil, err
	}
	if err := a.openCluster(); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, a.Close()) }()
	codes = map[string]string{}
	for _, rpc := range []string{rpcAdminOperation} {
		_, err := a.cluster.Net.Call(ctx, o.Config.NodeID, rpc, []byte("null"))
		rpcErr, _ := errors.AsType[*peernet.Error](err)
		codes[rpc] = "succeeded"
		if rpcErr != nil {
			codes[rpc] = rpcErr.Code
		}
	}
	return codes, nil
}

// RecoveredState summarizes the data that a node found in its data directory at startup.
type RecoveredState struct {
	AccountCount        int
	LastSeq             uint64 // the last issued sequence number
	FoundMessageCount   uint64 // number of messages found in the WAL or the store
	MissingMessageCount uint64
}

// WaitForRecoveredState returns the data that the node found at startup. It has to wait for two
// things:
//
//   - Raft applies its log only once it has a leader, so the method waits until the given
//     number of accounts is loaded.
//   - A store with a slow corruption check finishes opening only in its Run method, so
//     WaitForRecoveredState starts Run and waits until the store responds.
func (a *Appliance) WaitForRecoveredState(ctx context.Context, accountCount int) (state RecoveredState, err error) {
	runCtx, stop := context.WithCancel(ctx)
	runErr := make(chan error, 1)
	go func() { defer stop(); runErr <- a.store.Run(runCtx) }()
	defer func() { stop(); err = errors.Join(err, <-runErr) }()
	for state.AccountCount = len(a.cluster.Access.Accounts()); state.AccountCount < accountCount &&
		ctx.Err() == nil; state.AccountCount = len(a.cluster.Access.Accounts()) {
		time.Sleep(10 * time.Millisecond)
	}
	result, err := a.verifier.Verify(context.WithoutCancel(ctx), time.Time{})
	for ; err != nil && runCtx.Err() == nil; result, err = a.verifier.Verify(context.WithoutCancel(ctx), time.Time{}) {
		time.Sleep(10 * time.Millisecond)
	}
	state.LastSeq, state.FoundMessageCount, state.MissingMessageCount = a.wal.LastIssuedPosition().Seq,
		result.AcceptedCount-result.MissingCount, result.MissingCount
	return state, err
}

// RPCPaths returns the sorted paths of all RPCs that the node serves.
func (a *Appliance) RPCPaths() (paths []string) {
	for _, path := range reflect.ValueOf(a.cluster.Net).Elem().FieldByName("handlers").MapKeys() {
		paths = append(paths, path.String())
	}
	slices.Sort(paths)
	return paths
}

// NotifierWAL returns the WAL to which the node appends its notifications for accounts.
func (a *Appliance) NotifierWAL() delivery.Appender { return a.notifier.WAL }

// LastSeq returns the highest sequence number that the node's WAL has issued.
func (a *Appliance) LastSeq() uint64 { return a.wal.LastIssuedPosition().Seq }
