package httpapi

import (
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// logAccess writes a line about a request. AccessLogSampleRate says how many requests have one; at debug level, all
// have.
func (rs *responder) logAccess(req *apiRequest, took time.Duration) {
	limits, ctx := rs.limits.Load(), req.r.Context()
	level := slog.LevelDebug
	if sampled := rand.Float64() < limits.AccessLogSampleRate; sampled {
		level = slog.LevelInfo
	}
	if !rs.logger.Enabled(ctx, level) {
		return
	}
	path, ok := RedactPath(req.route.path, req.r.URL.Path, loggablePathParams)
	if !ok { // there is no such route
		path = redacted
	}
	attrs := []slog.Attr{
		slog.String("client", limits.clientIPString(req.r)),
		slog.String("method", req.r.Method),
		slog.String("path", path),
		slog.String("route", req.route.label),
		slog.Int("status", req.status),
		slog.Duration("duration", took),
		slog.String("request_id", req.requestID),
	}
	for _, optional := range [...]struct{ key, value string }{
		{"account", req.principal.Account},
		{"code", string(req.problemCode)},
		{"user_agent", req.r.Header.Get("User-Agent")},
	} {
		if optional.value != "" {
			attrs = append(attrs, slog.String(optional.key, optional.value))
		}
	}
	if req.message.TraceParent != "" {
		attrs = append(attrs, slog.String("trace_id", req.message.TraceParent[3:35]))
	}
	rs.logger.LogAttrs(ctx, level, "request", attrs...)
}

const redacted = "…" // stands in logs for what was there, and is not shown

// loggablePathParams names the parts of the paths below that may be logged. See RedactPath.
const loggablePathParams = "id"

// RedactPath returns a path as it may be logged: without the parts that have no name in shown. Those
// may be addresses of people, or secrets. ok reports whether the path belongs to the route.
func RedactPath(route, path, loggableParams string) (text string, ok bool) {
	routeSegments, pathSegments := strings.Split(route, "/"), strings.Split(path, "/")
	if len(routeSegments) != len(pathSegments) {
		return "", false
	}
	for i, name := range routeSegments {
		name, isParam := strings.CutPrefix(name, ":")
		if !isParam && name != pathSegments[i] {
			return "", false
		}
		if isParam && !slices.Contains(strings.Fields(loggableParams), name) {
			pathSegments[i] = redacted
		}
	}
	return strings.Join(pathSegments, "/"), true
}
