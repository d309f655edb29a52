package httpapi

import (
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// log writes a line about a request. AccessLog says how many requests have one; at debug level, all
// have.
func (a *adapter) log(x *exchange, took time.Duration) {
	limits, ctx := a.inForce.Load(), x.r.Context()
	level := slog.LevelDebug
	if chosen := rand.Float64() < limits.AccessLog; chosen {
		level = slog.LevelInfo
	}
	if !a.logger.Enabled(ctx, level) {
		return
	}
	path, ok := ShownPath(x.route.path, x.r.URL.Path, pathShown)
	if !ok { // there is no such route
		path = hidden
	}
	attrs := []slog.Attr{
		slog.String("client", limits.client(x.r)),
		slog.String("method", x.r.Method),
		slog.String("path", path),
		slog.String("route", x.route.label),
		slog.Int("status", x.status),
		slog.Duration("duration", took),
		slog.String("request_id", x.requestID),
	}
	for _, more := range [...]struct{ key, value string }{
		{"account", x.who.Account},
		{"code", string(x.code)},
		{"user_agent", x.r.Header.Get("User-Agent")},
	} {
		if more.value != "" {
			attrs = append(attrs, slog.String(more.key, more.value))
		}
	}
	if x.message.TraceParent != "" {
		attrs = append(attrs, slog.String("trace_id", x.message.TraceParent[3:35]))
	}
	a.logger.LogAttrs(ctx, level, "request", attrs...)
}

const hidden = "…" // stands in logs for what was there, and is not shown

// pathShown names the parts of the paths below that may be logged. See ShownPath.
const pathShown = "id"

// ShownPath returns a path as it may be logged: without the parts that have no name in shown. Those
// may be addresses of people, or secrets. ok reports whether the path belongs to the route.
func ShownPath(route, path, shown string) (text string, ok bool) {
	names, parts := strings.Split(route, "/"), strings.Split(path, "/")
	if len(names) != len(parts) {
		return "", false
	}
	for i, name := range names {
		name, chosen := strings.CutPrefix(name, ":")
		if !chosen && name != parts[i] {
			return "", false
		}
		if chosen && !slices.Contains(strings.Fields(shown), name) {
			parts[i] = hidden
		}
	}
	return strings.Join(parts, "/"), true
}
