package tracing

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"
	"weak"

	"github.com/google/go-cmp/cmp"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/codes"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"

	"forebay/sink"
	"forebay/wal/message"
)

const sampled = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

// fakeOTLP keeps the spans that it gets, or hangs while it is dead.
type fakeOTLP struct {
	isDead atomic.Bool
	spans  []sdktrace.ReadOnlySpan
}

func (f *fakeOTLP) ExportSpans(ctx context.Context, spans []sdktrace.ReadOnlySpan) error {
	if f.isDead.Load() {
		<-ctx.Done()
		return ctx.Err()
	}
	f.spans = append(f.spans, spans...)
	return nil
}

func (*fakeOTLP) Shutdown(context.Context) error { return nil }

func newLog() (*slog.Logger, *strings.Builder) {
	log := new(strings.Builder)
	return slog.New(slog.NewTextHandler(log, nil)), log
}

func newFakeTracer() (*Tracer, *fakeOTLP, *strings.Builder) {
	otlp := new(fakeOTLP)
	logger, log := newLog()
	return newTracer(Config{}, newExporter(otlp, nil, logger)), otlp, log
}

func traceAttempts(tracer *Tracer, count int, account string) {
	r := &message.Record{Message: message.Message{Account: account, TraceParent: sampled}}
	for range count {
		tracer.TraceAttempt(r, "webhook", message.Attempt{}, nil)
	}
}

// setEnvironment replaces the OTEL_ variables. In a name, "*" stands for "EXPORTER_OTLP_".
func setEnvironment(t *testing.T, assignments string) {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "OTEL_") {
			t.Setenv(name, "")
		}
	}
	for assignment := range strings.FieldsSeq(assignments) {
		name, value, _ := strings.Cut(assignment, "=")
		t.Setenv("OTEL_"+strings.Replace(name, "*", "EXPORTER_OTLP_", 1), value)
	}
}

func TestSpanDescribesAttemptOfSampledMessage(t *testing.T) {
	setEnvironment(t, "SERVICE_NAME=mailer")
	synctest.Test(t, func(t *testing.T) {
		tracer, otlp, _ := newFakeTracer()
		r := &message.Record{Message: message.Message{Account: "acme", Channel: message.ChannelSMS,
			To: "private", Body: "private", SendAt: time.Now(), TraceParent: sampled}}
		a := message.Attempt{Number: 1, At: r.SendAt.Add(3 * time.Second), Duration: time.Second,
			Outcome: "unknown", Cause: "private", Response: "private"}
		tracer.TraceAttempt(r, "twilio", a, &sink.DeliveryError{
			Classification: sink.Classification{Code: "channel_timeout", Text: "private"}})
		r.Attempts = []message.Attempt{a}
		retry := message.Attempt{Number: 2, At: a.At.Add(time.Minute), Outcome: "sent"}
		tracer.TraceAttempt(r, "backup", retry, nil)
		r.TraceParent = strings.TrimSuffix(sampled, "01") + "00"
		tracer.TraceAttempt(r, "unsampled", retry, nil)
		tracer.Close()

		var got []map[string]any
		for _, span := range otlp.spans {
			attributes := map[string]any{}
			for _, pair := range span.Attributes() {
				attributes[string(pair.Key)] = pair.Value.AsInterface()
			}
			got = append(got, attributes)
		}
		want := []map[string]any{{
			"messaging.message.id": r.ID.String(), "forebay.account": "acme",
			"forebay.provider": "twilio", "forebay.attempt": int64(1), "forebay.outcome": "unknown",
			"forebay.wait_ms": int64(3000), "error.type": "channel_timeout",
		}, {
			"messaging.message.id": r.ID.String(), "forebay.account": "acme",
			"forebay.provider": "backup", "forebay.attempt": int64(2), "forebay.outcome": "sent",
			"forebay.wait_ms": int64(59000),
		}}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Fatalf("attributes (-want +got):\n%s", diff)
		}
		s := otlp.spans[0]
		if fmt.Sprintf("00-%s-%s-01", s.SpanContext().TraceID(), s.Parent().SpanID()) != sampled ||
			s.Name() != "send sms" || s.Status() != (sdktrace.Status{Code: codes.Error}) ||
			!s.StartTime().Equal(a.At) || s.EndTime().Sub(a.At) != a.Duration ||
			!strings.Contains(s.Resource().String(), "service.name=mailer") {
			t.Errorf("got %+v of %s", s, s.Resource())
		}
	})
}

func TestDeadCollectorCostsNoTimeAndLittleMemoryAndLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tracer, otlp, log := newFakeTracer()
		otlp.isDead.Store(true)
		start := time.Now()
		for range 15 {
			traceAttempts(tracer, 3000, "acme")
			time.Sleep(time.Minute)
		}
		if delay := time.Since(start) - 15*time.Minute; delay != 0 {
			t.Errorf("the attempts were delayed by %v", delay)
		}
		otlp.isDead.Store(false)
		time.Sleep(time.Minute)
		tracer.Close()
		if n := len(otlp.spans); n == 0 || n > sdktrace.DefaultMaxQueueSize {
			t.Errorf("%d spans were kept for the collector's return", n)
		}
		if strings.Count(log.String(), "\n") != 2 {
			t.Errorf("want two warnings, got:\n%s", log)
		}
	})
}

func TestCloseGivesUpOnDeadCollector(t *testing.T) {
	for deadFor, want := range map[time.Duration]time.Duration{0: flushTimeout, time.Minute: 0} {
		synctest.Test(t, func(t *testing.T) {
			tracer, otlp, _ := newFakeTracer()
			otlp.isDead.Store(true)
			traceAttempts(tracer, 3000, "acme")
			time.Sleep(deadFor)
			start := time.Now()
			if err := tracer.Close(); err != nil || time.Since(start) != want {
				t.Errorf("Close returned %v after %v, want %v", err, time.Since(start), want)
			}
		})
	}
}

func TestQueuedSpanDoesNotRetainTheMessage(t *testing.T) {
	tracer, _, _ := newFakeTracer()
	defer tracer.Close()
	encoded := strings.Repeat("a", 1<<20)
	content := weak.Make(unsafe.StringData(encoded))
	traceAttempts(tracer, 1, encoded[:4])
	runtime.GC()
	if content.Value() != nil {
		t.Error("the message is still in memory")
	}
}

func TestEnvironmentEnablesTracingOrExplains(t *testing.T) {
	const on = "*ENDPOINT=http://127.0.0.1:1 "
	for _, c := range []struct {
		environment string
		isOn        bool
		want        string // in the error or the log
	}{
		{"SERVICE_NAME=x", false, ""},
		{on + "SDK_DISABLED=TRUE", false, ""},
		{on + "TRACES_EXPORTER=none", false, ""},
		{on + "TRACES_EXPORTER=zipkin", false, "OTEL_TRACES_EXPORTER must"},
		{on + "*PROTOCOL=http", false, "OTLP_PROTOCOL must"},
		{on + "*TRACES_ENDPOINT=collector:4318/hunter2", false, "OTLP_TRACES_ENDPOINT must"},
		{"TRACES_EXPORTER=otlp", false, "OTLP_ENDPOINT must"},
		{on + "SDK_DISABLED=false", true, "protocol=http/protobuf"},
		{on + "*PROTOCOL=http/json *TRACES_PROTOCOL=grpc", true, "protocol=grpc"},
		{"*TRACES_ENDPOINT=localhost:1 *PROTOCOL=grpc", true, "protocol=grpc"},
		{on + "*HEADERS=key:hunter2,key:hunter2=,key=%hunter2", true, "OTLP_HEADERS"},
		{on + "*COMPRESSION=zip", true, "OTLP_COMPRESSION"},
	} {
		setEnvironment(t, c.environment)
		logger, log := newLog()
		tracer, err := New(Config{Logger: logger})
		if err != nil {
			log.WriteString(err.Error())
		}
		if got := log.String(); (tracer != nil) != c.isOn || !strings.Contains(got, c.want) ||
			c.want == "" && got != "" || strings.Contains(got, "hunter2") {
			t.Errorf("%+v: got %v and %q", c, tracer, got)
		}
		if _, span := otel.Tracer("").Start(t.Context(), ""); span.IsRecording() {
			t.Error("the global provider is set")
		}
		if tracer != nil {
			tracer.Close()
		}
	}
}

// The paths and media types are from https://opentelemetry.io/docs/specs/otlp/.
func TestEachProtocolSendsHeadersAndDoesNotLogThem(t *testing.T) {
	for protocol, want := range map[string]string{
		"http/protobuf": "/hunter4/v1/traces application/x-protobuf",
		"http/json":     "/hunter4/v1/traces application/json",
		"grpc": "/opentelemetry.proto.collector.trace.v1.TraceService/Export " +
			"application/grpc",
	} {
		echoToken := func(w http.ResponseWriter, r *http.Request) {
			token, mediaType := r.Header.Get("Authorization"), r.Header.Get("Content-Type")
			if r.URL.Path+" "+mediaType != want || token != "Bearer hunter2/hunter3" {
				t.Errorf("%s: got %s %v", protocol, r.URL, r.Header)
			}
			const reason = `unknown token hunter2\/hunter3`
			if protocol != "grpc" {
				http.Error(w, reason+strings.Repeat("!", 5000), http.StatusUnauthorized)
				return
			}
			w.Header().Set("Content-Type", mediaType)
			w.Header().Set("Grpc-Status", "16")
			w.Header().Set("Grpc-Message", reason)
		}
		server := httptest.NewUnstartedServer(http.HandlerFunc(echoToken))
		server.Config.Protocols = new(http.Protocols)
		server.Config.Protocols.SetHTTP1(true)
		server.Config.Protocols.SetUnencryptedHTTP2(true)
		server.Start()
		t.Cleanup(server.Close)
		setEnvironment(t, "*ENDPOINT="+server.URL+"/hunter4 *PROTOCOL="+protocol+
			" *HEADERS=authorization=Bearer%20hunter2/hunter3")
		logger, log := newLog()
		tracer, err := New(Config{Logger: logger})
		if err != nil {
			t.Fatal(err)
		}
		traceAttempts(tracer, 1, "acme")
		tracer.provider.Shutdown(t.Context()) // unlike Close, it has no time limit
		if got := log.String(); !strings.Contains(got, "unknown token") ||
			strings.Contains(got, "hunter") || len(got) > 1000 {
			t.Errorf("%s: got the log:\n%s", protocol, got)
		}
	}
}
