package tracing

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"golang.org/x/time/rate"
)

// warningInterval is the shortest time between two warnings about failed exports.
const warningInterval = 10 * time.Minute

// exporter wraps the SDK's exporter, so that exports can be aborted and failures are rarely logged.
type exporter struct {
	sdktrace.SpanExporter
	secrets   []string
	logger    *slog.Logger
	warnings  rate.Sometimes
	isFailing atomic.Bool // the last export has failed
	aborted   context.Context
	abort     context.CancelFunc // ends the current export and all later ones
}

func newExporter(otlp sdktrace.SpanExporter, secrets []string, logger *slog.Logger) *exporter {
	e := &exporter{SpanExporter: otlp, secrets: secrets, logger: logger}
	e.warnings.Interval = warningInterval
	e.aborted, e.abort = context.WithCancel(context.Background())
	return e
}

// ExportSpans always returns nil, because the SDK would log every error in full.
func (e *exporter) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(e.aborted, cancel)()
	err := e.SpanExporter.ExportSpans(ctx, spans)
	e.isFailing.Store(err != nil)
	if err != nil && e.aborted.Err() == nil {
		e.warnings.Do(func() { e.warn(err) })
	}
	return nil
}

func (e *exporter) warn(err error) {
	text := err.Error()
	for _, secret := range e.secrets {
		text = strings.ReplaceAll(text, secret, "…")
	}
	e.logger.Warn("cannot export spans, so they are dropped; check the collector and the "+
		"OTEL_EXPORTER_OTLP_* variables. Messages are not affected",
		"err", fmt.Sprintf("%.500s", text))
}
