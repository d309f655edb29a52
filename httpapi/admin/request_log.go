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
const pathShown = "account key plan message breaker node sender endpoint receiver name"

const hidden = "…" // stands in the log for what was there, and is not shown

// shownOf returns a body as it may be logged: the values of the others are hidden. If the body is
// free, so that the caller may have made up their names, they are left out.
func shownOf(body []byte, names []string, free bool) map[string]any {
	said := map[string]any{}
	_ = json.Unmarshal(body, &said) // decode has just done it
	for name, value := range said {
		if _, object := value.(map[string]any); !object && slices.Contains(names, name) {
			continue
		}
		said[name] = hidden
		if free {
			delete(said, name)
		}
	}
	return said
}

// shown returns the method and path of a request as they may be logged.
func (h *Handler) shown(r *http.Request) string {
	method := cut(r.Method, len(http.MethodOptions))
	for _, path := range h.paths {
		if text, ok := httpapi.ShownPath(path, r.URL.Path, pathShown); ok {
			return method + " " + cut(withoutSecrets(text), longestPath)
		}
	}
	return method + " " + hidden
}

// People paste an API key or a token where its name belongs. The first has its id in it.
var (
	pastedKey   = regexp.MustCompile(`fb_(?:live|test)_([a-z2-7]{12})_[a-z2-7]{26}[^/]*`)
	pastedToken = regexp.MustCompile(`fb_(?:admin_[A-Z2-7]{26}|link_[^/]{80})[^/]*`)
)

// withoutSecrets returns a path, or a part of one, with an id in place of each API key, and without
// tokens.
func withoutSecrets(text string) string {
	return pastedToken.ReplaceAllString(pastedKey.ReplaceAllString(text, "$1"), hidden)
}

// cut shortens a text that a caller has chosen to at most so many characters.
func cut(text string, most int) string {
	if runes := []rune(text); len(runes) > most {
		return string(runes[:most]) + hidden
	}
	return text
}

const (
	longestPath  = 200 // characters
	longestValue = 80  // characters of a value in words; the record has the whole body beside them
	longestList  = 3   // items; of longer lists the words have only the number
)

// what says in words what a request asks for, such as "change account acme (tier: basic)". It uses
// only what may be logged.
func (x *Request) what() string {
	words := strings.Fields(x.op.Words)
	for i, word := range words {
		name, inPath := strings.CutPrefix(word, ":")
		if !inPath {
			continue
		}
		words[i] = hidden
		if slices.Contains(strings.Fields(pathShown), name) {
			words[i] = inWords(x.Param(name))
		}
	}
	var members []string
	for _, name := range slices.Sorted(maps.Keys(x.shownBody)) {
		value := inWords(x.shownBody[name])
		members = append(members, strings.ReplaceAll(name, "_", " ")+": "+value)
	}
	if len(members) > 0 {
		words = append(words, "("+strings.Join(members, ", ")+")")
	}
	return strings.Join(words, " ")
}

// inWords returns a value of JSON as people read it.
func inWords(value any) string {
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
		if len(v) == 0 || len(v) > longestList {
			return fmt.Sprint(len(v), " items")
		}
		var items []string
		for _, item := range v {
			items = append(items, inWords(item))
		}
		return strings.Join(items, " ")
	}
	return cmp.Or(cut(fmt.Sprint(value), longestValue), "none")
}

// logged logs each change, each attempt at one, and every fault of the appliance itself.
func (h *Handler) logged(x *Request, p *problem.Problem, err error) {
	attrs := []slog.Attr{
		slog.String("request", h.shown(x.HTTP)),
		slog.String("actor", x.by.actor),
		slog.String("request_id", x.id),
	}
	// Callers on the socket have no address.
	if remote := x.HTTP.RemoteAddr; remote != "" && remote != "@" {
		attrs = append(attrs, slog.String("remote", remote))
	}
	if p != nil {
		attrs = append(attrs, slog.String("code", string(p.Code)))
	}
	level, text := slog.LevelDebug, "admin: request"
	recorded := x.op.Discloses || x.changes()
	switch {
	case p != nil && p.Code.Status() >= http.StatusInternalServerError:
		level, text = slog.LevelError, "admin: request failed"
	case p != nil && (p.Code == problem.Unauthenticated || p.Code == problem.Forbidden):
		level, text = slog.LevelWarn, "admin: access refused"
		recorded = x.HTTP.Header.Get("Authorization") != "" && h.cfg.Record.refusal(x.by.actor)
	case x.by.actor == "": // anybody can ask for this, as often as they like
		recorded = false
	case x.changes() && p != nil:
		level, text = slog.LevelInfo, "admin: change refused"
	case x.changes():
		level, text = slog.LevelInfo, "admin: change"
	}
	attrs = append(attrs, x.notes...)
	if x.op.Followed && p == nil {
		recorded = h.cfg.Record.firstThisMinute(x.Actor() + " " + x.HTTP.URL.RequestURI())
	}
	if recorded {
		h.recorder.With("action", x.what()).LogAttrs(x.Context(), slog.LevelInfo, text, attrs...)
	}
	if level == slog.LevelError {
		attrs = append(attrs, slog.Any("error", err)) // not for the record, which is kept longer
	}
	h.cfg.Logger.LogAttrs(x.Context(), level, text, attrs...)
}
