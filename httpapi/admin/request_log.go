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

// loggablePathParams lists the path parameters whose values may be logged. Operation.LoggedFields
// is the corresponding allowlist for request bodies. A value that is on neither list could be a
// secret or a personal address, and is never written to log output or the audit log.
const loggablePathParams = "account key plan message breaker node provider endpoint receiver name"

const redactedPlaceholder = "…" // replaces a value that must not be logged

// redactBody returns the fields of a JSON request body for logging. Only the fields listed in
// loggableFields keep their values; all other values are replaced by a placeholder. A nested object
// is always replaced, even if its field is listed.
//
// isFreeFormBody means that the client chooses the field names, so the names may be sensitive too.
// With isFreeFormBody set, redacted fields are omitted entirely.
func redactBody(body []byte, loggableFields []string, isFreeFormBody bool) map[string]any {
	fields := map[string]any{}
	// The error can be ignored, because decodeBody has already parsed the same body.
	_ = json.Unmarshal(body, &fields)
	for name, value := range fields {
		_, isObject := value.(map[string]any)
		if !isObject && slices.Contains(loggableFields, name) {
			continue
		}
		fields[name] = redactedPlaceholder
		if isFreeFormBody {
			delete(fields, name)
		}
	}
	return fields
}

// redactedRequestLine returns the request's method and path, redacted and truncated for logging.
func (h *Handler) redactedRequestLine(r *http.Request) string {
	method := truncate(r.Method, len(http.MethodOptions))
	for _, path := range h.routePathPatterns {
		if text, ok := httpapi.RedactPath(path, r.URL.Path, loggablePathParams); ok {
			return method + " " + truncate(redactSecrets(text), maxLoggedPathLength)
		}
	}
	return method + " " + redactedPlaceholder
}

// Patterns for API keys and tokens, which users sometimes paste into a path in place of an ID or a
// name. The capture group of apiKeyPattern is the key's ID.
var (
	apiKeyPattern = regexp.MustCompile(
		`fb_(?:live|test)_([a-z2-7]{12})_[a-z2-7]{26}[^/]*`,
	)
	adminOrLinkTokenPattern = regexp.MustCompile(`fb_(?:admin_[A-Z2-7]{26}|link_[^/]{80})[^/]*`)
)

// redactSecrets removes secrets from a URL path or path segment. It replaces each API key with the
// key's ID, and each admin token or portal link token with redactedPlaceholder.
func redactSecrets(text string) string {
	return adminOrLinkTokenPattern.ReplaceAllString(
		apiKeyPattern.ReplaceAllString(text, "$1"), redactedPlaceholder,
	)
}

// truncate shortens caller-supplied text to maxRunes characters, followed by an ellipsis.
func truncate(text string, maxRunes int) string {
	if runes := []rune(text); len(runes) > maxRunes {
		return string(runes[:maxRunes]) + redactedPlaceholder
	}
	return text
}

const (
	maxLoggedPathLength = 200 // in characters
	// maxLoggedValueLength is the maximum number of characters that describeAction shows of each
	// value. The limit does not apply to the request body, which is logged separately.
	maxLoggedValueLength = 80
	// describeAction logs only the length of a list with more items than this.
	maxLoggedListItems = 3
)

// describeAction returns a human-readable description of the request for the audit log, such as
// "change account acme (plan: basic)". It includes only values that may be logged.
func (req *Request) describeAction() string {
	words := strings.Fields(req.op.Summary)
	for i, word := range words {
		name, isPathParam := strings.CutPrefix(word, ":")
		if !isPathParam {
			continue
		}
		words[i] = redactedPlaceholder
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

// formatValue formats a decoded JSON value for human readers.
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

// logRequest logs the request. It also writes an audit log entry for a change, an attempted change,
// a sensitive read or a failed authentication. Successful reads are logged at debug level, and
// server errors are logged at error level.
func (h *Handler) logRequest(req *Request, p *problem.Problem, err error) {
	attrs := []slog.Attr{
		slog.String("request", h.redactedRequestLine(req.HTTP)),
		slog.String("actor", req.caller.auditName),
		slog.String("request_id", req.requestID),
	}
	// Connections to the admin socket have no remote address.
	if remote := req.HTTP.RemoteAddr; remote != "" && remote != "@" {
		attrs = append(attrs, slog.String("remote", remote))
	}
	if p != nil {
		attrs = append(attrs, slog.String("code", string(p.Code)))
	}

	level, msg := slog.LevelDebug, "admin: request"
	needsAuditEntry := req.op.ReturnsSensitiveData || req.revealsSecret || req.isWrite()
	switch {
	case p != nil && p.Code.Status() >= http.StatusInternalServerError:
		level, msg = slog.LevelError, "admin: request failed"
	case p != nil && (p.Code == problem.Unauthenticated || p.Code == problem.Forbidden):
		level, msg = slog.LevelWarn, "admin: access denied"
		needsAuditEntry = req.HTTP.Header.Get("Authorization") != "" &&
			h.cfg.AuditLog.shouldLogRejection(req.caller.auditName)
	// Skip requests from unauthenticated clients, which could otherwise fill the audit log.
	case req.caller.auditName == "":
		needsAuditEntry = false
	case req.isWrite() && p != nil:
		level, msg = slog.LevelInfo, "admin: change rejected"
	case req.isWrite():
		level, msg = slog.LevelInfo, "admin: change"
	}

	attrs = append(attrs, req.logAttrs...)
	if req.op.IsCalledRepeatedly && p == nil {
		needsAuditEntry = h.cfg.AuditLog.isFirstOccurrenceThisMinute(
			req.Actor() + " " + req.HTTP.URL.RequestURI(),
		)
	}

	if needsAuditEntry {
		auditLogger := h.auditLogger.With("action", req.describeAction(), "kind", req.auditKind(p))
		if req.Account != "" {
			auditLogger = auditLogger.With("account", req.Account.Name().String())
		}
		auditLogger.LogAttrs(req.Context(), slog.LevelInfo, msg, attrs...)
	}

	if level == slog.LevelError {
		// Add the error only now, after the audit log entry has been written. The error may contain
		// sensitive details, and the audit log is kept longer than ordinary log output.
		attrs = append(attrs, slog.Any("error", err))
	}
	h.cfg.Logger.LogAttrs(req.Context(), level, msg, attrs...)
}

// auditKind classifies a request for the audit log. p is the error response, or nil. Only a request
// that may have changed something counts as a change, so that reads, logins and rejected requests
// cannot displace changes.
func (req *Request) auditKind(p *problem.Problem) auditKind {
	wasRejected := p != nil && p.Code.Status() < http.StatusInternalServerError
	roleCanChange := req.op.MinRole == RoleOperator || req.op.MinRole == RoleAdmin
	if req.isWrite() && roleCanChange && !req.op.ReturnsSensitiveData && !wasRejected {
		return kindOperatorChange
	}
	return kindOperatorAccess
}
