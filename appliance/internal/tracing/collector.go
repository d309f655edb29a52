package tracing

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"

	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
)

// collector is the receiver of the spans.
type collector struct {
	url      *url.URL
	protocol string
}

// collectorFromEnvironment returns nil if tracing is off. It covers the variables that the Go SDK
// leaves to its caller, or for which the SDK would silently use a default. See
// https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/.
func collectorFromEnvironment() (*collector, error) {
	exporters := strings.ToLower(getenv("OTEL_TRACES_EXPORTER"))
	endpointVariable, endpoint := otlpVariable("ENDPOINT")
	protocolVariable, protocol := otlpVariable("PROTOCOL")
	_, headers := otlpVariable("HEADERS")
	if strings.EqualFold(getenv("OTEL_SDK_DISABLED"), "true") || exporters == "none" ||
		cmp.Or(exporters, endpoint, protocol, headers) == "" {
		return nil, nil
	}
	protocol = cmp.Or(strings.ToLower(protocol), "http/protobuf")
	u, err := url.Parse(endpoint)
	isURL := err == nil && u.Host != "" && (u.Scheme == "http" || u.Scheme == "https")
	isGRPCTarget := err == nil && endpoint != "" && protocol == "grpc"
	switch {
	case exporters != "" && !slices.Contains(strings.Split(exporters, ","), "otlp"):
		return nil, errors.New("OTEL_TRACES_EXPORTER must be otlp or none")
	case !slices.Contains([]string{"http/protobuf", "http/json", "grpc"}, protocol):
		return nil, fmt.Errorf("%s must be http/protobuf, http/json or grpc", protocolVariable)
	case !isURL && !isGRPCTarget:
		return nil, fmt.Errorf("%s must be a URL such as http://localhost:4318", endpointVariable)
	}
	return &collector{url: u, protocol: protocol}, nil
}

func getenv(name string) string { return strings.TrimSpace(os.Getenv(name)) }

// otlpVariable returns the variable for traces if it is set, and otherwise the one for all signals.
func otlpVariable(suffix string) (name, value string) {
	name = "OTEL_EXPORTER_OTLP_TRACES_" + suffix
	if getenv(name) == "" {
		name = "OTEL_EXPORTER_OTLP_" + suffix
	}
	return name, getenv(name)
}

// newOTLPExporter returns an exporter that reads its settings from the environment.
func (c *collector) newOTLPExporter() (sdktrace.SpanExporter, error) {
	if c.protocol == "grpc" {
		return otlptracegrpc.New(context.Background())
	}
	return otlptracehttp.New(context.Background())
}

// secrets returns the words of the URL's path and of the headers' values, longest first. Errors
// quote the URL and the response, which may echo a token without its scheme, or with escapes.
func (c *collector) secrets() []string {
	text := strings.TrimSuffix(c.url.Path, "/v1/traces")
	_, headers := otlpVariable("HEADERS")
	for header := range strings.SplitSeq(headers, ",") {
		_, value, _ := strings.Cut(header, "=")
		value, _ = url.PathUnescape(value) // the SDK does not send an invalid value
		text += " " + value
	}
	words := regexp.MustCompile(`\w{4,}`).FindAllString(text, -1)
	slices.SortFunc(words, func(a, b string) int { return len(b) - len(a) })
	return words
}
