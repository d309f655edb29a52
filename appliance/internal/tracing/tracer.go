// Package tracing exports a span for each delivery attempt of a sampled message, with the
// OpenTelemetry SDK. The standard OTEL_* environment variables configure it.
//
// A span is recorded after its attempt has ended, as a child of the message's traceparent. It waits
// in a bounded queue, and is dropped if the queue is full, so delivery never waits for a collector.
//
// The global tracer provider must stay unset, because Badger would record its own spans there.
package tracing

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/go-logr/logr/funcr"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"forebay/sink"
	"forebay/wal/message"
)

// flushTimeout is how long Close waits for a collector that is not known to be failing.
const flushTimeout = 250 * time.Millisecond

// Config configures a Tracer.
type Config struct {
	Node    uint16
	Version string
	Logger  *slog.Logger
}

// Tracer implements dispatch.Tracer. It is safe for concurrent use.
type Tracer struct {
	provider *sdktrace.TracerProvider
	tracer   trace.Tracer
	exporter *exporter
}

// New returns a Tracer that the caller must close, or nil if the environment does not ask for one.
// It does not connect to the collector.
func New(cfg Config) (*Tracer, error) {
	c, err := collectorFromEnvironment()
	if c == nil {
		return nil, err
	}
	// The SDK reports the variables that it ignores to this logger. Verbosity 1 means warnings.
	otel.SetLogger(funcr.New(func(_, detail string) {
		cfg.Logger.Warn("check the OTEL_* environment variables", "detail", detail)
	}, funcr.Options{Verbosity: 1}))
	otlp, err := c.newOTLPExporter()
	if err != nil {
		return nil, fmt.Errorf("apply the OTEL_EXPORTER_OTLP_* variables: %w", err)
	}
	cfg.Logger.Info("exporting spans", "collector", c.url.Host, "protocol", c.protocol)
	return newTracer(cfg, newExporter(otlp, c.secrets(), cfg.Logger)), nil
}

func newTracer(cfg Config, e *exporter) *Tracer {
	// Merge fails only for conflicting schemas, and neither resource has one.
	service, _ := resource.Merge(resource.NewSchemaless(
		attribute.String("service.name", "forebay"),
		attribute.String("service.version", cfg.Version),
		attribute.String("service.instance.id", strconv.Itoa(int(cfg.Node))),
	), resource.Environment())
	provider := sdktrace.NewTracerProvider(sdktrace.WithBatcher(e), sdktrace.WithResource(service))
	return &Tracer{provider: provider, tracer: provider.Tracer("forebay"), exporter: e}
}

// TraceAttempt queues a span for an attempt, if the message is sampled. The span has no text from
// the message, the response or the error, any of which can hold content or a recipient.
func (t *Tracer) TraceAttempt(
	r *message.Record, provider string, a message.Attempt, err *sink.DeliveryError,
) {
	parent := propagation.TraceContext{}.Extract(context.Background(),
		propagation.MapCarrier{"traceparent": r.TraceParent})
	name := r.Channel.String()
	if r.IsCallback {
		name = "callback"
	}
	_, span := t.tracer.Start(parent, "send "+name,
		trace.WithSpanKind(trace.SpanKindClient), trace.WithTimestamp(a.At))
	if !span.IsRecording() {
		return
	}

	// A record's strings share their memory with its content, which a queued span must not retain.
	account := strings.Clone(message.AccountID(r.Account).Name().String())
	span.SetAttributes(
		attribute.String("messaging.message.id", r.ID.String()),
		attribute.String("forebay.account", account),
		attribute.String("forebay.provider", provider),
		attribute.Int("forebay.attempt", a.Number),
		attribute.Int64("forebay.wait_ms", max(0, a.At.Sub(waitingSince(r)).Milliseconds())),
		attribute.String("forebay.outcome", a.Outcome),
	)
	if err != nil {
		span.SetAttributes(attribute.String("error.type", err.Code))
		span.SetStatus(codes.Error, "")
	}

	span.End(trace.WithTimestamp(a.At.Add(a.Duration)))
}

// waitingSince returns when the previous attempt ended or, without one, when r became due.
func waitingSince(r *message.Record) time.Time {
	if n := len(r.Attempts); n > 0 {
		return r.Attempts[n-1].At.Add(r.Attempts[n-1].Duration)
	}
	return slices.MaxFunc([]time.Time{r.AcceptedAt(), r.DueAt()}, time.Time.Compare)
}

// Close exports the queued spans. It drops them after flushTimeout, or at once if the last export
// has failed. Lost spans are not an error.
func (t *Tracer) Close() error {
	defer t.exporter.abort()
	if t.exporter.isFailing.Load() {
		t.exporter.abort()
	}
	ctx, cancel := context.WithTimeout(context.Background(), flushTimeout)
	defer cancel()
	_ = t.provider.Shutdown(ctx)
	return nil
}
