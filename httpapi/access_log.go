package httpapi

import (
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// logAccess writes the access log record for a request. AccessLogSampleRate is the fraction of
// requests that are logged at info level. All other requests are logged at debug level.
func (rs *responder) logAccess(req *apiRequest, duration time.Duration) {
	limits, ctx := rs.limits.Load(), req.r.Context()
	level := slog.LevelDebug
	if sampled := rand.Float64() < limits.AccessLogSampleRate; sampled {
		level = slog.LevelInfo
	}
	if !rs.logger.Enabled(ctx, level) {
		return
	}

	path, ok := RedactPath(req.route.path, req.r.URL.Path, loggablePathParams)
	if !ok { // the path matches no route
		path = redactedPlaceholder
	}
	attrs := []slog.Attr{
		slog.String("client", limits.clientIPString(req.r)),
		slog.String("method", req.r.Method),
		slog.String("path", path),
		slog.String("route", req.route.metricLabel),
		slog.Int("status", req.status),
		slog.Duration("duration", duration),
		slog.String("request_id", req.requestID),
	}
	for _, optionalAttr := range [...]struct{ key, value string }{
		{"account", req.principal.Account},
		{"code", string(req.problemCode)},
		{"user_agent", req.r.Header.Get("User-Agent")},
		{"trace_id", req.message.TraceID()},
	} {
		if optionalAttr.value != "" {
			attrs = append(attrs, slog.String(optionalAttr.key, optionalAttr.value))
		}
	}

	rs.logger.LogAttrs(ctx, level, "request", attrs...)
}

const redactedPlaceholder = "…" // replaces sensitive path segments in logs

// loggablePathParams is a space-separated list of the public API's path parameters whose values may
// be logged. See RedactPath.
const loggablePathParams = "id"

// RedactPath returns path in a form that is safe to log. route is the httprouter pattern for the
// path, such as /v1/messages/:id. If path does not match route, ok is false.
//
// The values of path parameters are redacted, because they may be personal addresses or secrets.
// loggableParams is a space-separated list of the parameters to leave unredacted.
func RedactPath(route, path, loggableParams string) (text string, ok bool) {
	// Count before splitting, because a hostile path can have thousands of segments.
	if strings.Count(route, "/") != strings.Count(path, "/") {
		return "", false
	}
	routeSegments, pathSegments := strings.Split(route, "/"), strings.Split(path, "/")
	for i, name := range routeSegments {
		name, isParam := strings.CutPrefix(name, ":")
		if !isParam && name != pathSegments[i] {
			return "", false
		}
		if isParam && !slices.Contains(strings.Fields(loggableParams), name) {
			pathSegments[i] = redactedPlaceholder
		}
	}
	return strings.Join(pathSegments, "/"), true
}
