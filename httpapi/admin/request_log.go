package admin

import (
	"cmp"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"strings"

	"github.com/go-json-experiment/json"

	"forebay/httpapi"
	"forebay/httpapi/problem"
)

// What may be logged of a request is declared: the parts of paths here, by their names in the
// routes, and the members of a body by its operation. Everything else may be a secret or a person's
// address, and never gets into the log or the record.
const loggablePathParams = "account key plan message breaker node sender endpoint receiver name"

const redacted = "…" // stands in the log for what was there, and is not shown

// redactBody returns a body as it may be logged: the values of the others are hidden. If the body is
// free, so that the caller may have made up their names, they are left out.
func redactBody(body []byte, loggableFields []string, freeForm bool) map[string]any {
	fields := map[string]any{}
	_ = json.Unmarshal(body, &fields) // decode has just done it
	for name, value := range fields {
		if _, isObject := value.(map[string]any); !isObject && slices.Contains(loggableFields, name) {
			continue
		}
		fields[name] = redacted
		if freeForm {
			delete(fields, name)
		}
	}
	return fields
}

// redactedRequestLine returns the method and path of a request as they may be logged.
func (h *Handler) redactedRequestLine(r *http.Request) string {
	method := truncate(r.Method, len(http.MethodOptions))
	for _, path := range h.paths {
		if text, ok := httpapi.RedactPath(path, r.URL.Path, loggablePathParams); ok {
			return method + " " + truncate(redactSecrets(text), maxLoggedPathLength)
		}
	}
	return method + " " + redacted
}

// People paste an API key or a token where its name belongs. The first has its id in it.
var (
	apiKeyPattern = regexp.MustCompile(`fb_(?:live|test)_([a-z2-7]{12})_[a-z2-7]{26}[^/]*`)
	tokenPattern  = regexp.MustCompile(`fb_(?:admin_[A-Z2-7]{26}|link_[^/]{80})[^/]*`)
)

// redactSecrets returns a path, or a part of one, with an id in place of each API key, and without
// tokens.
func redactSecrets(text string) string {
	return tokenPattern.ReplaceAllString(apiKeyPattern.ReplaceAllString(text, "$1"), redacted)
}

// truncate shortens a text that a caller has chosen to at most so many characters.
func truncate(text string, maxRunes int) string {
	if runes := []rune(text); len(runes) > maxRunes {
		return string(runes[:maxRunes]) + redacted
	}
	return text
}

const (
	maxLoggedPathLength  = 200 // characters
	maxLoggedValueLength = 80  // characters of a value in words; the record has the whole body beside them
	maxLoggedListItems   = 3   // items; of longer lists the words have only the number
)

// describeAction says in words what a request asks for, such as "change account acme (tier: basic)". It uses
// only what may be logged.
func (req *Request) describeAction() string {
	words := strings.Fields(req.op.Summary)
	for i, word := range words {
		name, inPath := strings.CutPrefix(word, ":")
		if !inPath {
			continue
		}
		words[i] = redacted
		if slices.Contains(strings.Fields(loggablePathParams), name) {
			words[i] = formatValue(req.Param(name))
		}
	}
	var fields []string
	for _, name := range slices.Sorted(maps.Keys(req.redactedBody)) {
		value := formatValue(req.redactedBody[name])
		fields = append(fields, strings.ReplaceAll(name, "_", " ")+": "+value)
	}
	if len(fields) > 0 {
		words = append(words, "("+strings.Join(fields, ", ")+")")
	}
	return strings.Join(words, " ")
}

// formatValue returns a value of JSON as people read it.
func formatValue(value any) string {
	switch v := value.(type) {
	case nil:
		return "none"
	case bool:
		if v {
			return "yes"
		}
		return "no"
	case float64:
		return fmt.Sprintf("%.15g", v)
	case []any:
		if len(v) == 0 || len(v) > maxLoggedListItems {
			return fmt.Sprint(len(v), " items")
		}
		var items []string
		for _, item := range v {
			items = append(items, formatValue(item))
		}
		return strings.Join(items, " ")
	}
	return cmp.Or(truncate(fmt.Sprint(value), maxLoggedValueLength), "none")
}

// logRequest logs each change, each attempt at one, and every fault of the appliance itself.
func (h *Handler) logRequest(req *Request, p *problem.Problem, err error) {
	attrs := []slog.Attr{
		slog.String("request", h.redactedRequestLine(req.HTTP)),
		slog.String("actor", req.caller.actor),
		slog.String("request_id", req.requestID),
	}
	// Callers on the socket have no address.
	if remote := req.HTTP.RemoteAddr; remote != "" && remote != "@" {
		attrs = append(attrs, slog.String("remote", remote))
	}
	if p != nil {
		attrs = append(attrs, slog.String("code", string(p.Code)))
	}
	level, msg := slog.LevelDebug, "admin: request"
	audited := req.op.Sensitive || req.isWrite()
	switch {
	case p != nil && p.Code.Status() >= http.StatusInternalServerError:
		level, msg = slog.LevelError, "admin: request failed"
	case p != nil && (p.Code == problem.Unauthenticated || p.Code == problem.Forbidden):
		level, msg = slog.LevelWarn, "admin: access refused"
		audited = req.HTTP.Header.Get("Authorization") != "" && h.cfg.AuditLog.shouldLogRejection(req.caller.actor)
	case req.caller.actor == "": // anybody can ask for this, as often as they like
		audited = false
	case req.isWrite() && p != nil:
		level, msg = slog.LevelInfo, "admin: change refused"
	case req.isWrite():
		level, msg = slog.LevelInfo, "admin: change"
	}
	attrs = append(attrs, req.logAttrs...)
	if req.op.Polled && p == nil {
		audited = h.cfg.AuditLog.isFirstThisMinute(req.Actor() + " " + req.HTTP.URL.RequestURI())
	}
	if audited {
		h.auditLogger.With("action", req.describeAction()).LogAttrs(req.Context(), slog.LevelInfo, msg, attrs...)
	}
	if level == slog.LevelError {
		attrs = append(attrs, slog.Any("error", err)) // not for the record, which is kept longer
	}
	h.cfg.Logger.LogAttrs(req.Context(), level, msg, attrs...)
}
